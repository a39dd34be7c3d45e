//! After a majority is lost, salvage builds a cluster from the surviving directories without changing them.

use super::start_empty_cluster;
use crate::files::read_tree;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salvage_combines_data_from_all_surviving_dirs() {
    let mut cluster = start_empty_cluster(3).await;
    for line in [
        "keyspace create visits --mode eventual --conflict counter",
        "incr n 5 --keyspace visits --level eventual:all",
        "incr gone 1 --keyspace visits --level eventual:all",
        "put a old",
        "put gone old",
        "lease grant --ttl 10m --id c7",
        "put lock mine --lease c7",
    ] {
        cluster.expect(0, line).await;
    }
    let [one, two, to] =
        ["node-1", "node-2", "new"].map(|name| cluster.dir().join(name).display().to_string());
    cluster.expect_stderr(2, &format!("salvage {one} --to {to}"), "in use").await;
    // Node 1 misses a split and later writes. Then nodes 2 and 1 each accept writes in isolation.
    cluster.node(1).kill();
    cluster.ready().await;
    for line in [
        "range split m",
        "put a new",
        "put z new",
        "delete gone",
        "delete ready",
        "delete gone --keyspace visits",
        "user create ada",
    ] {
        cluster.expect(0, line).await;
    }
    cluster.node(3).kill();
    for id in [2, 1] {
        if id == 1 {
            cluster.node(1).start();
        }
        let alone = format!("--level eventual:one --endpoints {}", cluster.node(id).listen);
        let get = format!("get n --keyspace visits {alone}");
        cluster.wait_for_success(&get).await;
        cluster.expect(0, &format!("put alone-{id} here {alone}")).await;
        cluster.expect(0, &format!("incr n {id}0 --keyspace visits {alone}")).await;
        cluster.node(id).kill();
    }

    let before = [&one, &two].map(read_tree);
    let report_one =
        cluster.expect(0, &format!("salvage {one} --to {to}-1 --nodes 1")).await.text();
    assert!(report_one.contains("1 of 3") && report_one.contains("writes after"), "{report_one}");
    let report_two = cluster.expect(0, &format!("salvage {one} {two} --to {to}")).await.text();
    assert!(
        report_two.contains("only node 3 had") && !report_two.contains("writes after"),
        "{report_two}"
    );
    assert!(before == [&one, &two].map(read_tree));
    cluster.expect(4, &format!("salvage {one} --to {to}")).await;

    for id in cluster.ids() {
        let node = cluster.node(id);
        std::fs::remove_dir_all(&node.dir).unwrap();
        std::fs::rename(format!("{to}/node-{id}"), &node.dir).unwrap();
        node.start();
    }
    cluster.ready().await;
    assert_eq!(
        cluster.expect(0, "scan").await.text(),
        "a\tnew\nalone-1\there\nalone-2\there\nlock\tmine\nready\t\nz\tnew"
    );
    assert_eq!(cluster.expect(0, "get n --keyspace visits").await.text(), "35");
    cluster.expect(3, "get gone --keyspace visits").await;
    assert!(cluster.expect(0, "user list").await.text().contains("ada"));
    cluster.expect(0, "lease revoke c7").await;
    cluster.expect(3, "get lock").await;
}

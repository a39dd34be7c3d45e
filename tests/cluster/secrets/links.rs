//! Marks that change while a keyspace is linked.

use super::*;

async fn wait_for_marks(cluster: &Cluster, keyspace: &str, expected: &[&str]) {
    let client = cluster.client().keyspace(keyspace).unwrap();
    wait_until(&format!("the marks {expected:?}"), READY_TIMEOUT, async || {
        client.secrets().await.is_ok_and(|marks| marks.prefixes() == expected)
    })
    .await;
}

#[tokio::test]
async fn later_marks_reach_a_linked_cluster_before_plain_values_leave_it() {
    let ((mut west, _west_keys), (mut east, _east_keys)) = (start(1).await, start(1).await);
    for mode in ["strong", "mixed"] {
        west.expect(0, &format!("keyspace create {mode} --mode {mode}")).await;
        east.expect(0, &format!("link create {mode} {} --keyspace {mode}", west.endpoints()[0]))
            .await;
        west.expect(0, &format!("config secret mark a/ --keyspace {mode}")).await;
        wait_for_marks(&east, mode, &["a/"]).await;
    }
    expect_error(&east, "config secret mark own/ --keyspace strong", "from its source").await;

    // A keyspace does not become a copy with a mark that its source lacks.
    for cluster in [&east, &west] {
        cluster.expect(0, "keyspace create both --mode strong").await;
    }
    east.expect(0, "config secret mark p/ --keyspace both").await;
    let overwrite = format!("link create both {} --keyspace both --overwrite", west.endpoints()[0]);
    expect_error(&east, &overwrite, "config secret mark p/").await;
    west.expect(0, "config secret mark p/ --keyspace both").await;
    east.expect(0, &overwrite).await;

    // Each cluster changes while the other is down.
    east.node(1).kill();
    west.expect(0, "config secret mark b/ --keyspace mixed").await;
    west.node(1).kill();
    east.restart(&[1]).await;
    east.client().keyspace("mixed").unwrap().put("b/password", SECRET).await.unwrap();
    east.expect(0, "config secret mark c/ --keyspace mixed").await;
    west.restart(&[1]).await;
    let client = west.client().keyspace("mixed").unwrap();
    wait_until("the secret arrives", READY_TIMEOUT, async || {
        client
            .get("b/password")
            .await
            .is_ok_and(|got| got.entry.is_some_and(|it| it.value == SECRET))
    })
    .await;
    assert_eq!(files_with(west.dir(), SECRET), "");

    for (mode, left) in [("strong", &[][..]), ("mixed", &["b/", "c/"])] {
        west.expect(0, &format!("config secret unmark a/ --keyspace {mode}")).await;
        for cluster in [&east, &west] {
            wait_for_marks(cluster, mode, left).await;
        }
    }
}

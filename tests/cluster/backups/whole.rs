//! Whatever a cluster accepted is restored whole, or the operator learns what is missing.

use quorate_proto::v1;

use super::start_empty_cluster;
use crate::harness::{Cluster, READY_TIMEOUT, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspaces_are_counted_at_the_source_and_restored_with_their_options() {
    let source = start_empty_cluster(1).await;
    let other = source.start_another(1).await;
    let dir = source.dir().join("backups").display().to_string();
    other.run_all(&["upgrade finish", "keyspace create carts"]).await;
    let endpoints = other.endpoints().join(",");
    source
        .run_all(&[
            &format!("link create east {endpoints} --keyspace carts"),
            "keyspace create orders --mode strong --lease-reads 200ms --split auto --history 0",
            "keyspace create seen --mode eventual --partitioning hash(2)",
            "put 1 paid --keyspace orders",
            "put 2 paid --keyspace orders",
            "put a 1 --keyspace seen",
            &format!("backup create {dir}"),
            "delete 1 --keyspace orders",
            "put 3 paid --keyspace orders",
        ])
        .await;
    source.expect_stderr(2, "keyspace alter seen --quota 1GB", "--evict-above").await;
    source.expect_stderr(0, "keyspace alter seen --history 1h", "no effect").await;
    source.expect(0, "keyspace alter orders --quota 1GB").await;
    let saved = source.expect(0, &format!("backup create {dir} -o json")).await.json();
    for (name, keys) in [("default", 0), ("orders", 2), ("seen", 1)] {
        let mut keyspaces = saved["keyspaces"].as_array().unwrap().iter();
        let found = keyspaces.find(|it| it["name"] == name).unwrap();
        assert_eq!(found["keys"], keys, "{name}");
    }
    source.expect(0, &format!("backup verify {dir}")).await;

    other.expect(0, &format!("backup restore {dir} --keyspace orders")).await;
    let scanned = other.expect(0, "scan --keys-only --keyspace orders").await;
    assert_eq!(scanned.text(), "2\n3");
    let options = async |cluster: &Cluster| {
        let mut shown = cluster.expect(0, "keyspace show orders -o json").await.json();
        let fields = shown.as_object_mut().unwrap();
        fields.retain(|name, _| name != "id" && name != "ranges");
        shown
    };
    assert_eq!(options(&other).await, options(&source).await);

    // The location now gets a newer backup from another cluster.
    other.expect(0, &format!("backup create {dir}")).await;
    let (id, restore) = (saved["id"].as_str().unwrap(), format!("backup restore {dir}"));
    other.expect_stderr(2, &format!("{restore} --keyspace orders=again"), id).await;
    other.expect(0, &format!("{restore} {id} --keyspace orders=again")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unique_index_is_enforced_when_the_keyspace_opens() {
    let cluster = start_empty_cluster(1).await;
    let (client, admin) = (cluster.client(), cluster.client().admin());
    let saved = v1::SavedKeyspace {
        name: "users".into(),
        origin: "test".into(),
        options: Some(v1::KeyspaceOptions {
            mode: "strong".into(),
            replication: 1,
            ..Default::default()
        }),
        indexes: vec![v1::Index {
            name: "by-value".into(),
            on: "value".into(),
            unique: true,
            ..Default::default()
        }],
        ..Default::default()
    };
    let begun = admin
        .begin_restore(v1::BeginRestoreRequest { keyspace: Some(saved), ..Default::default() });
    let keyspace = Some(v1::KeyspaceRef {
        name: "users".into(),
        incarnation: begun.await.unwrap().incarnation,
    });
    let row = v1::SavedRow {
        key: "ada".into(),
        revision: 1,
        values: vec![v1::SavedValue {
            payload: "mail".into(),
            written_at: 1,
            ..Default::default()
        }],
        ..Default::default()
    };
    let loaded = admin.load_rows(v1::LoadRowsRequest {
        keyspace: keyspace.clone(),
        number: 1,
        page: Some(v1::SavedPage { rows: vec![row], ..Default::default() }),
    });
    loaded.await.unwrap();
    let ended =
        admin.end_restore(v1::EndRestoreRequest { keyspace, through: 1, ..Default::default() });
    ended.await.unwrap();
    let users = client.keyspace("users").unwrap();
    let refused = users.put("eve", "mail").await.unwrap_err().to_string();
    assert!(refused.contains("is unique"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_reports_that_an_unreachable_node_may_have_eventual_writes() {
    let mut cluster = start_empty_cluster(3).await;
    let dir = cluster.dir().join("backups").display().to_string();
    cluster.expect(0, "keyspace create seen --mode eventual").await;
    let create = format!("backup create {dir} --keyspace seen");
    cluster.wait_for_success(&create).await;
    cluster.node(3).kill();
    wait_until("an incomplete backup", READY_TIMEOUT, async || {
        let ran = cluster.run(&create).await;
        assert_ne!(ran.code, 0);
        ran.code == 6 && ran.stderr.contains("eventual writes")
    })
    .await;
    cluster.expect_stderr(0, &format!("{create} --allow-incomplete"), "eventual writes").await;
}

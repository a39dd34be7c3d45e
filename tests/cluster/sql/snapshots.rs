//! A query reads one snapshot if its receipt says so, and sees all writes acknowledged before it started.

use quorate_client::{Operation, Txn, WriteOptions};
use quorate_sql::Cell;
use quorate_types::Level;

use super::{fill, run_query, session};
use crate::harness::{Cluster, READY_TIMEOUT, retry};

const QUERIES: usize = 25;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sums_across_pages_ranges_and_keyspaces_read_one_snapshot() {
    let cluster = Cluster::start(3).await;
    cluster.expect(0, "keyspace create bank --mode strong").await;
    cluster.expect(0, "range split 200 --keyspace bank").await;
    let client = cluster.client();
    let bank = client.keyspace("bank").unwrap();
    fill(&bank, (100..400).map(|key| (key.to_string(), "0"))).await;
    client.put("step", "0").await.unwrap();
    // The first and last accounts sum to zero, and `step` trails the last account.
    let writer = async {
        for step in 1.. {
            let then = vec![
                Operation::put("100", format!("-{step}")),
                Operation::put("399", format!("{step}")),
            ];
            let transfer = Txn { then, ..Txn::default() };
            bank.txn(transfer, WriteOptions::default()).await.unwrap();
            client.put("step", step.to_string()).await.unwrap();
        }
    };
    let reader = async {
        let mut session = session(&client);
        let mut revisions = Vec::new();
        while revisions.len() < QUERIES {
            for query in [
                "SELECT sum(value) = 0 FROM bank",
                "SELECT /*+ level(stale) */ sum(value) = 0 FROM bank",
                "SELECT a.value + b.value = 0 FROM bank a, bank b WHERE a.key = '100' AND b.key = '399'",
                "SELECT (SELECT value FROM bank WHERE key = '399') - \
                        (SELECT value FROM default WHERE key = 'step') IN (0, 1)",
            ] {
                let (rows, receipt) = run_query(&mut session, query).await.unwrap();
                assert_eq!(rows, [[Cell::Integer(1)]], "{query}: {receipt}");
                revisions.push(receipt.revision().unwrap());
                revisions.dedup();
            }
        }
    };
    tokio::select! {
        () = writer => {}
        () = reader => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_sees_later_writes_in_another_range_or_keyspace() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "keyspace create links --mode strong --replication 1").await;
    cluster.expect(0, "range split m --keyspace links").await;
    let client = cluster.client();
    let links = client.keyspace("links").unwrap();
    let before = links.put("a", "z").await.unwrap().revision;
    let mut session = session(&client);
    for (target, table) in [(&links, "links"), (&client, "default")] {
        target.put("z", "late").await.unwrap();
        let join = format!(
            "SELECT b.value FROM links a JOIN {table} b ON b.key = a.value WHERE a.key = 'a'"
        );
        assert_eq!(run_query(&mut session, &join).await.unwrap().0, [[Cell::from("late")]]);
        let (rows, receipt) =
            run_query(&mut session, &format!("/*+ at({}) */ {join}", before.0)).await.unwrap();
        assert_eq!((rows.len(), receipt.revision()), (0, Some(before)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_without_majority_fails_or_reports_fallback_level() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    fill(&client, (0..300).map(|key| (format!("k{key}"), "v"))).await;
    let count = "SELECT count(*) FROM default WHERE key LIKE 'k%'";
    let survivor = cluster.leader().await;
    let mut session = session(&client);
    for id in cluster.ids().into_iter().filter(|id| *id != survivor) {
        cluster.node(id).kill();
    }
    cluster.expect(5, &["sql", count, "--timeout", "1s"]).await;
    for (ladder, level, is_snapshot) in [
        ("linearizable@100ms > stale", "stale", true),
        ("linearizable@100ms > eventual:one", "eventual:one", false),
    ] {
        run_query(&mut session, &format!("SET level = '{ladder}'")).await.unwrap();
        let query = async || run_query(&mut session, count).await;
        let (rows, receipt) = retry("the remaining node", READY_TIMEOUT, query).await;
        assert_eq!(rows, [[Cell::Integer(300)]]);
        let read = &receipt.reads[0];
        assert_eq!((read.level, read.rung), (level.parse::<Level>().ok(), 1));
        assert_eq!(receipt.revision().is_some(), is_snapshot, "{receipt}");
    }
}

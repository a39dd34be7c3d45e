//! A read contains every write up to the revision in its receipt, so a watch can continue from there. These tests need
//! multi-threaded nodes: the simulator never applies an entry during a read.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::{Entry, Operation, Receipt, WriteOptions};

use crate::harness::{Cluster, wait_until};

/// Gets in a batch, or elements of a set: enough that entries are applied during a read.
const SIZE: usize = 2_000;
const CHANGES_TO_OBSERVE: usize = 20;
const CHANGES_TIMEOUT: Duration = Duration::from_secs(120);

/// Writes and reads one key concurrently.
async fn check(write: impl AsyncFn(u64) -> Receipt, read: impl AsyncFn() -> (Entry, Receipt)) {
    let mut written = BTreeSet::from([write(0).await.revision]);
    let writes = async {
        for number in 1.. {
            written.insert(write(number).await.revision);
        }
    };
    let mut seen = BTreeSet::new();
    let reads = wait_until("changes", CHANGES_TIMEOUT, async || {
        let (entry, receipt) = read().await;
        seen.insert((entry.revision, receipt.revision));
        seen.len() >= CHANGES_TO_OBSERVE
    });
    tokio::select! {
        () = writes => {}
        () = reads => {}
    }
    for (returned, reported) in seen {
        assert!(returned <= reported, "{returned} is above the receipt's {reported}");
        let missing = written.range(returned..=reported).find(|it| **it != returned);
        assert_eq!(missing, None, "a read at {reported} returned {returned}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_contains_the_writes_up_to_its_revision() {
    let cluster = Cluster::start(1).await;
    let (writer, reader) = (cluster.client(), cluster.client());
    let write = async |number: u64| writer.put("a", number.to_string()).await.unwrap().receipt;
    let read = async || {
        let mut got = reader.batch(vec![Operation::get("a"); SIZE]).await.unwrap();
        (got.results.remove(0).unwrap().entry.unwrap(), got.receipt)
    };
    check(write, read).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_get_contains_the_writes_up_to_its_revision() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "keyspace create sets --mode mixed --conflict set").await;
    let [writer, reader] = [(); 2].map(|()| cluster.client().keyspace("sets").unwrap());
    let add = async |elements: Vec<String>| {
        writer.set_add("a", elements, WriteOptions::default()).await.unwrap().receipt
    };
    for part in 0..SIZE / 500 {
        add((0..500).map(|number| format!("{part}-{number}")).collect()).await;
    }
    let read = async || {
        let got = reader.get("a").await.unwrap();
        (got.entry.unwrap(), got.receipt)
    };
    check(async |number| add(vec![number.to_string()]).await, read).await;
}

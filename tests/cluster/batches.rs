//! Concurrent batches on multi-threaded nodes. The simulator never applies an entry while a batch is read.

use std::time::Duration;

use quorate_client::Operation;

use crate::harness::{Cluster, wait_until};

/// Gets per batch: enough that entries are applied while the batch runs.
const GETS: usize = 2_000;
const CHANGES_TO_OBSERVE: usize = 30;
const CHANGES_TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_batch_sees_concurrent_batch_atomically() {
    let cluster = Cluster::start(1).await;
    let (writer, reader) = (cluster.client(), cluster.client());
    let writes = async {
        for number in 0_u64.. {
            let both = ["a", "b"].map(|key| Operation::put(key, number.to_string()));
            writer.batch(both.to_vec()).await.unwrap();
        }
    };
    let mut seen = Vec::new();
    let reads = wait_until("changes", CHANGES_TIMEOUT, async || {
        let gets = ["a", "b"].into_iter().cycle().take(GETS);
        let got = reader.batch(gets.map(Operation::get).collect()).await;
        let results = got.unwrap().results.into_iter();
        let mut values: Vec<_> =
            results.map(|result| result.unwrap().entry.map(|entry| entry.value)).collect();
        values.dedup();
        assert_eq!(values.len(), 1, "{values:?}");
        seen.extend(values);
        seen.dedup();
        seen.len() >= CHANGES_TO_OBSERVE
    });
    tokio::select! {
        () = writes => {}
        () = reads => {}
    }
}

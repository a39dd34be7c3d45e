//! The workload of values near the maximum size, which are too slow for the model workload.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::future::join_all;
use quorate_jepsen::liveness::ClusterState;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::Reason;

use super::Client;
use crate::request::{Level, put_request};
use crate::situations::Situation;

/// Bounds the total size of a run's large values after the first key, and with it the run's CPU time.
const LARGE_VALUES_MAX_BYTES: u64 = 4 << 20;
const LARGE_VALUES_MAX: u64 = 60;
const WRITES_PER_LARGE_KEY: u64 = 6;

/// A put of `value`, padded with spaces to `bytes`.
fn padded_put(keyspace: &str, key: i64, value: i64, bytes: u64, level: Level) -> v1::PutRequest {
    let put = put_request(keyspace, key, value, level);
    let mut padded = vec![b' '; put.value.len().max(bytes as usize)];
    padded[..put.value.len()].copy_from_slice(&put.value);
    v1::PutRequest { value: padded.into(), ..put }
}

impl Client {
    /// Concurrently adds siblings of about the maximum size to a key. Once the run has written enough of them,
    /// writes small values, which the large ones must not hold up.
    pub(super) async fn put_large(&mut self) {
        let (key, max_bytes) =
            (self.shared.keys.newest(), self.world.plan.settings.value_max_bytes);
        let budget = LARGE_VALUES_MAX.min(LARGE_VALUES_MAX_BYTES / max_bytes);
        // Half of them wait for a fault, because a healthy range takes each sibling through its log on its own.
        let is_healthy = self.world.cluster_state() == ClusterState::healthy(self.world.len());
        let sent = &self.shared.large_values;
        let sizes: Vec<u64> =
            if sent.load(Ordering::Relaxed) <= budget / (1 + u64::from(is_healthy)) {
                sent.fetch_add(WRITES_PER_LARGE_KEY, Ordering::Relaxed);
                (0..WRITES_PER_LARGE_KEY).map(|less| max_bytes + 1 - less).collect()
            } else {
                vec![0]
            };
        let puts = sizes.iter().map(|bytes| {
            let put = self.sibling_put(key, *bytes);
            self.send(put)
        });
        for (result, bytes) in join_all(puts).await.into_iter().zip(sizes) {
            match result {
                Ok(_) if bytes > max_bytes => {
                    self.report(format!("accepted a value of {bytes} bytes"))
                }
                Ok(_) => self.world.reach_if(bytes == max_bytes, Situation::LargestValueWritten),
                Err(failure)
                    if failure.reason == Some(Reason::ValueTooLong) && bytes <= max_bytes =>
                {
                    self.report(format!("refused a value of {bytes} bytes"));
                }
                Err(_) => {}
            }
        }
    }

    /// A put of a value of `bytes` that has seen no other value.
    fn sibling_put(&mut self, key: i64, bytes: u64) -> Request {
        let level = if self.rng.percent(15) { Level::Linearizable } else { self.eventual() };
        Request::Put(v1::PutRequest {
            context: Some(Bytes::new()),
            ..padded_put(self.keyspace(), key, self.value(), bytes, level)
        })
    }
}

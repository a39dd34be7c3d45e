//! Many watchers on one prefix each receive every event once and in order. Measures the delay from
//! acknowledgement to delivery, with and without a stalled watcher.
//!
//! `QUORATE_WATCHERS=1000 QUORATE_EVENTS=60000 QUORATE_RATE=1000 cargo test --test cluster
//! many_watch_one_prefix -- --nocapture` is the long run.

#[path = "../../clients/rust/examples/watchers/measure.rs"]
mod measure;

use std::time::Duration;

use quorate_client::{Client, ClientOptions};

use self::measure::{BoxError, measure, start_watches};
use crate::harness::{Cluster, client_options, count_from_env};

/// Maximum time to wait beyond the expected duration of the writes.
const TIMEOUT: Duration = Duration::from_secs(120);
const DEFAULT_WATCHERS: usize = 50;
const DEFAULT_EVENTS: usize = 400;
const DEFAULT_RATE: usize = 200;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: real time"]
async fn many_watch_one_prefix() -> Result<(), BoxError> {
    let watchers = count_from_env("QUORATE_WATCHERS", DEFAULT_WATCHERS);
    let events = u32::try_from(count_from_env("QUORATE_EVENTS", DEFAULT_EVENTS))?;
    let rate = u32::try_from(count_from_env("QUORATE_RATE", DEFAULT_RATE))?;
    let cluster = Cluster::start(3).await;
    let connect = |connection: usize| {
        let mut endpoints = cluster.endpoints();
        endpoints.rotate_left(connection % 3);
        endpoints.truncate(1);
        Client::connect(ClientOptions { endpoints, ..client_options() })
    };
    for stalled in [0, 1] {
        let stalled = start_watches(connect, stalled).await?;
        let watches = start_watches(connect, watchers).await?;
        let writer = cluster.client();
        let measured = measure(&writer, watches, (rate, events));
        let time_limit = TIMEOUT + Duration::from_secs(u64::from(events / rate));
        let delays = tokio::time::timeout(time_limit, measured).await??;
        eprintln!(
            "{watchers} watchers and {} stalled, {events} events in {:.1?}, all delivered in \
             {:.1?}: the delay from acknowledgement to delivery is {:.1?} at p50, {:.1?} at p99, {:.1?} \
             at most",
            stalled.len(),
            delays.written,
            delays.delivered,
            delays.percentile(0.5),
            delays.percentile(0.99),
            delays.percentile(1.0)
        );
    }
    Ok(())
}

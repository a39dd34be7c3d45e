//! The watches of the etcd model. They run concurrently with the clients' other calls.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use quorate_proto::etcd::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcd::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use quorate_storage::disk::sim::SeededRng;
use tokio::time::timeout;

use super::history::{WatchCall, row_of};
use super::store::Keys;
use super::{EtcdModel, Route};
use crate::situations::Situation;

/// Maximum number of watches at a time.
const WATCHES_MAX: usize = 3;
/// The keys from this one on include the registers.
const FIRST_KEY: Bytes = Bytes::from_static(&[0]);

fn all_keys() -> Keys {
    Keys { key: FIRST_KEY, range_end: Bytes::from_static(&[0xff]) }
}

impl EtcdModel {
    /// Starts a watch that continues the log, or one of some keys from now or from a nearby revision.
    pub(super) fn start_watch(self: &Arc<Self>, route: Route, rng: &mut SeededRng) {
        let mut tasks = self.watch_tasks.lock();
        if tasks.iter().filter(|task| !task.is_finished()).count() >= WATCHES_MAX {
            return;
        }
        let history = self.history.lock();
        let (keys, start) = match rng.below(4) {
            0 => (Keys::random(rng), 0),
            1 => (Keys::random(rng), (history.revision + 4 - rng.below(20) as i64).max(1)),
            _ => (all_keys(), history.log_end()),
        };
        let (model, requests_progress) = (self.clone(), rng.percent(40));
        // Long enough to outlast some faults.
        let route = Route { timeout: route.timeout * 3, ..route };
        tasks.push(tokio::spawn(async move {
            model.watch(route, keys, start, requests_progress).await;
        }));
    }

    /// Briefly watches all keys from the end of the log.
    pub(super) async fn collect_log(&self, route: Route) {
        let start = self.history.lock().log_end();
        let route = Route { timeout: self.world.scaled(Duration::from_millis(500)), ..route };
        self.watch(route, all_keys(), start, false).await;
    }

    /// Watches for the route's timeout, and records what arrives.
    async fn watch(&self, route: Route, keys: Keys, start: i64, requests_progress: bool) {
        let create = RequestUnion::CreateRequest(WatchCreateRequest {
            key: keys.key.clone(),
            range_end: keys.range_end.clone(),
            start_revision: start,
            progress_notify: true,
            prev_kv: true,
            ..WatchCreateRequest::default()
        });
        let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
        let requests = [Some(create), requests_progress.then_some(progress)];
        let requests = stream::iter(requests).map(|request_union| WatchRequest { request_union });
        let mut watch = WatchCall { keys, start, through: start - 1, events: Vec::new() };
        let received = &mut watch;
        let call = self.call(route, |services| async move {
            let responses = WatchClient::new(services).watch(route.request(requests)).await?;
            let mut responses = responses.into_inner();
            while let Some(response) = responses.message().await? {
                if response.canceled {
                    self.check_cancellation(received, &response);
                    break;
                }
                self.receive(received, response);
            }
            Ok(())
        });
        // `call` has checked the error, if any.
        let _ = timeout(route.timeout, call).await;
        self.history.lock().watches.push(watch);
    }

    fn receive(&self, watch: &mut WatchCall, response: WatchResponse) {
        let revision = response.header.unwrap_or_default().revision;
        let Some((first, last)) = response.events.first().zip(response.events.last()) else {
            if !response.created {
                watch.through = watch.through.max(revision);
            } else if watch.start == 0 {
                (watch.start, watch.through) = (revision + 1, revision);
            }
            return;
        };
        if row_of(first).mod_revision <= watch.through {
            self.report(format!("a watch delivered {first:?} after revision {}", watch.through));
        }
        watch.through = row_of(last).mod_revision;
        let mut history = self.history.lock();
        history.revision = history.revision.max(watch.through);
        if watch.keys.key == FIRST_KEY {
            history.extend_log(&response.events);
        }
        watch.events.extend(response.events);
    }

    fn check_cancellation(&self, watch: &WatchCall, response: &WatchResponse) {
        self.world.reach(Situation::EtcdWatchCompacted);
        let possible = watch.through + 1..=self.history.lock().compacted_max;
        if !possible.contains(&response.compact_revision) {
            self.report(format!("a watch ended after revision {}: {response:?}", watch.through));
        }
    }
}

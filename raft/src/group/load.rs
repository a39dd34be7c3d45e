//! Load tracking for one replica: the request rate and a sample of requested keys. Load-based splits and hot
//! key reports are decided elsewhere.
//!
//! Counting a request costs one atomic addition. One request in 16 also records its key, unless the sample is
//! locked at that moment.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::{EtcdCommand, etcd_command};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use super::Group;
use crate::machine::footprint::{Access, Footprint, Lookup, Role};

/// One request in `2^SAMPLED_BITS` is sampled.
const SAMPLED_BITS: u32 = 4;
const SAMPLE_KEYS: usize = 128;
/// Samples older than this are stale.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(30);
/// Time constant of the rate's exponential moving average, in seconds.
const RATE_SECONDS: f64 = 5.0;
/// Minimum requests per second for a range to report a hot key.
const HOT_REQUESTS_MIN: f64 = 200.0;
/// Minimum share of the sample for a key to be hot, in percent.
const HOT_PERCENT: usize = 40;
/// Minimum share of the load on the smaller side of a split, in percent. Below it, a split helps little.
const HALF_PERCENT_MIN: usize = 25;

/// The request load of one replica.
#[derive(Debug, Default)]
pub(crate) struct Load {
    requests: AtomicU64,
    rate: Mutex<Rate>,
    /// Sampled keys with their request times, oldest first.
    sample: Mutex<VecDeque<(Bytes, Instant)>>,
}

#[derive(Debug, Default)]
struct Rate {
    per_second: f64,
    /// Time and request count at the last update.
    last_update: Option<(Instant, u64)>,
    /// When the rate rose above the limit.
    busy_since: Option<Instant>,
}

/// A key that receives a large share of its range's requests.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HotKey {
    /// The encoded key.
    pub(crate) key: Bytes,
    /// Share of the range's requests, from 0 to 1.
    pub(crate) share: f64,
}

impl Load {
    /// Counts a request without sampling a key.
    fn count(&self) -> u64 {
        self.requests.fetch_add(1, Ordering::Relaxed)
    }

    /// Counts a request for a key. `key` is called only if the request is sampled.
    fn count_key(&self, key: impl FnOnce() -> Bytes) {
        // Hash the counter, so that clients cycling through a few keys do not always get the same one
        // sampled.
        let hash = self.count().wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let hash = (hash ^ (hash >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
        if hash >> (u64::BITS - SAMPLED_BITS) != 0 {
            return;
        }
        let Some(mut sample) = self.sample.try_lock() else {
            return;
        };
        if sample.len() >= SAMPLE_KEYS {
            sample.pop_front();
        }
        sample.push_back((key(), Instant::now()));
    }

    /// Updates the rate. The range is busy above `max` requests per second.
    pub(crate) fn update_rate(&self, max: u64) {
        let (now, requests) = (Instant::now(), self.requests.load(Ordering::Relaxed));
        let mut rate = self.rate.lock();
        let (before, counted) = rate.last_update.unwrap_or((now, requests));
        let seconds = (now - before).as_secs_f64();
        rate.last_update = Some((now, requests));
        if seconds > 0.0 {
            let latest = requests.saturating_sub(counted) as f64 / seconds;
            rate.per_second += (latest - rate.per_second) * seconds / (seconds + RATE_SECONDS);
        }
        if rate.per_second <= max as f64 {
            rate.busy_since = None;
        } else if rate.busy_since.is_none() {
            rate.busy_since = Some(now);
        }
        drop(rate);
        let mut sample = self.sample.lock();
        let is_old = |(_, at): &(Bytes, Instant)| now.duration_since(*at) > SAMPLE_AGE_MAX;
        if sample.back().is_some_and(is_old) {
            // The range is idle: free the sample.
            *sample = VecDeque::new();
        }
    }

    /// Requests per second, as of the last update.
    pub(crate) fn rate(&self) -> f64 {
        self.rate.lock().per_second
    }

    /// How long the rate has been above the limit.
    pub(crate) fn busy_for(&self) -> Duration {
        let busy = self.rate.lock().busy_since;
        busy.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Clears the sample and the busy timer.
    pub(crate) fn reset(&self) {
        self.sample.lock().clear();
        self.rate.lock().busy_since = None;
    }

    /// The keys of a full and recent sample, oldest first.
    fn sampled(&self) -> Option<Vec<Bytes>> {
        let sample = self.sample.lock();
        let (_, oldest) = sample.front()?;
        let is_recent = oldest.elapsed() <= SAMPLE_AGE_MAX;
        (sample.len() == SAMPLE_KEYS && is_recent)
            .then(|| sample.iter().map(|(key, _)| key.clone()).collect())
    }

    /// Returns the hot key of a busy range, or `None` if there is none or the sample is insufficient.
    pub(crate) fn hot_key(&self) -> Option<HotKey> {
        if self.rate() < HOT_REQUESTS_MIN {
            return None;
        }
        find_hot_key(self.sampled()?)
    }

    /// Returns a split key that divides the load about evenly. Returns `None` if the sample is insufficient,
    /// one key is hot, or access is sequential so that a split would not help.
    pub(crate) fn split_key(&self) -> Option<Bytes> {
        let keys = self.sampled()?;
        if find_hot_key(keys.clone()).is_some() {
            return None;
        }
        find_split_key(keys)
    }

    /// Counts the requests in a command: the keys of its first branch, or else the compared keys. Updates and the
    /// writes of the eventual store are counted where they are served.
    pub(crate) fn count_command(&self, footprint: &Footprint<'_>) {
        if !matches!(footprint.role, Role::Request | Role::Prepare | Role::Decide) {
            return;
        }
        let count = |key: &Bytes| self.count_key(|| copy_key(key));
        match footprint.lookup {
            Some(Lookup::Etcd(command)) => self.count_etcd(command),
            Some(_) => _ = self.count(),
            None if footprint.branch(0).next().is_none() => {
                footprint.conditions().for_each(|(key, _)| count(key));
            }
            None => {
                let counted = footprint.branch(0).filter(|it| !matches!(it.1, Access::Update(_)));
                counted.for_each(|(key, _)| count(key));
            }
        }
    }

    fn count_etcd(&self, command: &EtcdCommand) {
        use etcd_command::Request;
        let stored = |key: &[u8]| [&command.prefix[..], key].concat().into();
        match &command.request {
            Some(Request::Put(put)) => self.count_key(|| stored(&put.key)),
            Some(Request::DeleteRange(delete)) if delete.range_end.is_empty() => {
                self.count_key(|| stored(&delete.key));
            }
            Some(Request::DeleteRange(_) | Request::Txn(_)) => {
                self.count();
            }
            Some(Request::Compact(_)) | None => {}
        }
    }
}

/// Copies a key, so that it does not pin the request's buffer.
fn copy_key(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(key)
}

fn find_hot_key(mut keys: Vec<Bytes>) -> Option<HotKey> {
    let all = keys.len();
    keys.sort_unstable();
    let same = keys.chunk_by(|item, next| item == next);
    let longest_run = same.max_by_key(|same| same.len())?;
    (longest_run.len() * 100 >= all * HOT_PERCENT).then(|| HotKey {
        key: longest_run[0].clone(),
        share: longest_run.len() as f64 / all as f64,
    })
}

/// Finds the key that best halves both the older and the newer half of the sample. With time-prefixed keys,
/// all newer keys sort after the older ones, and no split would divide future load.
fn find_split_key(mut keys: Vec<Bytes>) -> Option<Bytes> {
    let candidates = keys.clone();
    let half = keys.len() / 2;
    let (older, newer) = keys.split_at_mut(half);
    older.sort_unstable();
    newer.sort_unstable();
    let smaller = |part: &[Bytes], at: &Bytes| {
        let left = part.partition_point(|key| key < at);
        left.min(part.len() - left)
    };
    let scores = candidates.into_iter().map(|at| {
        let smaller_side = smaller(older, &at).min(smaller(newer, &at));
        (smaller_side, at)
    });
    let (smaller_side, at) = scores.max()?;
    (smaller_side * 100 >= half * HALF_PERCENT_MIN).then_some(at)
}

impl Group {
    /// Counts a request that this replica served without going through the log. `key` is the encoded key, or
    /// `None` for a multi-key request.
    pub fn count_request(&self, key: Option<&[u8]>) {
        match key {
            Some(key) => self.load.count_key(|| copy_key(key)),
            None => {
                self.load.count();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one second of requests, then updates the rate.
    async fn simulate_second(load: &Load, requests: u64, key: impl Fn(u64) -> String) {
        for turn in 0..requests {
            load.count_key(|| key(turn).into());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        load.update_rate(2_500);
    }

    async fn simulate_load(requests: u64, key: impl Fn(u64) -> String) -> Load {
        let load = Load::default();
        load.update_rate(2_500);
        for second in 0..20 {
            simulate_second(&load, requests, |turn| key(second * requests + turn)).await;
        }
        load
    }

    #[tokio::test(start_paused = true)]
    async fn rate_tracks_requests() {
        let load = simulate_load(3_000, |turn| format!("{:03}", turn % 1_000)).await;
        assert!((2_850.0..=3_000.0).contains(&load.rate()), "{}", load.rate());
        assert!(load.busy_for() > Duration::from_secs(5));
        for _ in 0..40 {
            simulate_second(&load, 0, |_| unreachable!()).await;
        }
        assert!(load.rate() < 10.0, "{}", load.rate());
        assert_eq!(load.busy_for(), Duration::ZERO);
        assert_eq!(load.sample.lock().capacity(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn uniform_load_is_split_evenly() {
        // Includes clients that cycle through as many keys as the sampling period.
        for keys in [16, 100, 1_000] {
            let load = simulate_load(3_000, |turn| format!("{:03}", turn % keys)).await;
            assert_eq!(load.hot_key(), None);
            let find_split_key: u64 =
                std::str::from_utf8(&load.split_key().unwrap()).unwrap().parse().unwrap();
            assert!(
                (keys / 3..=keys * 2 / 3).contains(&find_split_key),
                "{find_split_key} of {keys}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hot_key_is_reported_and_prevents_a_split() {
        let key = |turn: u64| match turn % 10 {
            0..6 => "hot".to_owned(),
            _ => format!("{:03}", turn % 997),
        };
        let load = simulate_load(3_000, key).await;
        let hot = load.hot_key().unwrap();
        assert_eq!(hot.key, "hot");
        assert!((0.45..0.75).contains(&hot.share), "{}", hot.share);
        assert_eq!(load.split_key(), None);
        let calm = simulate_load(100, key).await;
        assert_eq!(calm.hot_key(), None, "the request rate is too low");
    }

    #[tokio::test(start_paused = true)]
    async fn sequential_load_is_not_split() {
        let load = simulate_load(3_000, |turn| format!("{turn:09}")).await;
        assert_eq!((load.hot_key(), load.split_key()), (None, None));
    }

    #[tokio::test(start_paused = true)]
    async fn small_sample_gives_no_split_key() {
        let load = simulate_load(50, |turn| format!("{:03}", turn % 100)).await;
        assert_eq!(load.split_key(), None);
        load.reset();
        assert_eq!(load.sampled(), None);
    }
}

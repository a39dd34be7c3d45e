//! The routing cache: maps a keyspace and key to a range, and a range to its nodes. It only saves
//! a hop. Stale entries cost latency but not correctness, because any node accepts any request.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use quorate_proto::v1;
use quorate_types::{Mode, Partitioning, RangeId};

use crate::key_bounds::KeyBounds;
use crate::limits::{LEARN_AFTER_REQUESTS, LEARN_PAUSE, ROUTES_MAX};
use crate::routing::{RangeRoute, RefreshSchedule};

/// The routes that one client has learned.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    keyspaces: RwLock<HashMap<String, KeyspaceRoute>>,
    ranges: RwLock<HashMap<RangeId, RangeRoute>>,
    /// Keyspaces whose default level is an eventual one.
    eventual: RwLock<HashSet<String>>,
    /// Number of requests whose range was unknown.
    misses: AtomicU64,
    next_refresh_millis: AtomicU64,
    pub(crate) location_refresh: Mutex<RefreshSchedule>,
}

#[derive(Debug)]
struct KeyspaceRoute {
    partitioning: Partitioning,
    /// In the order of buckets, or of keys.
    ranges: Vec<RangeId>,
    /// Learned key bounds, used if an ordered keyspace has several ranges.
    bounds: KeyBounds,
    leader_refresh: Mutex<RefreshSchedule>,
}

impl KeyspaceRoute {
    /// Returns `None` if the key's range is not known yet.
    fn range_of(&self, key: &[u8]) -> Option<RangeId> {
        match self.partitioning.bucket_of(key) {
            Some(bucket) => self.ranges.get(usize::from(bucket)).copied(),
            None if self.ranges.len() == 1 => self.ranges.first().copied(),
            None => self.bounds.range_of(key),
        }
    }

    /// Whether range bounds must be learned from responses.
    fn has_multiple_ordered_ranges(&self) -> bool {
        self.partitioning == Partitioning::Ordered && self.ranges.len() != 1
    }

    /// None if ids and buckets do not match one to one.
    fn from_wire(keyspace: &v1::Keyspace) -> Option<Self> {
        let partitioning = keyspace.options.as_ref()?.partitioning.parse().ok()?;
        let ranges: Vec<_> = keyspace.ranges.iter().copied().map(RangeId).collect();
        match partitioning {
            Partitioning::Hash(buckets) if ranges.len() != usize::from(buckets) => None,
            Partitioning::Hash(_) | Partitioning::Ordered => Some(Self {
                partitioning,
                ranges,
                bounds: KeyBounds::default(),
                leader_refresh: Mutex::default(),
            }),
        }
    }
}

impl Routes {
    /// The range of a key, if known.
    pub(crate) fn range_of(&self, keyspace: &str, key: &[u8]) -> Option<RangeId> {
        self.keyspaces.read().get(keyspace)?.range_of(key)
    }

    /// Records that a range served a key. Returns false unless the keyspace has several ordered
    /// ranges.
    pub(crate) fn record_key(&self, keyspace: &str, key: &[u8], range: RangeId) -> bool {
        let mut keyspaces = self.keyspaces.write();
        let route = keyspaces.get_mut(keyspace);
        let Some(route) = route.filter(|route| route.has_multiple_ordered_ranges()) else {
            return false;
        };
        route.bounds.record(key, range);
        true
    }

    /// The range's last known nodes.
    pub(crate) fn route(&self, range: RangeId) -> RangeRoute {
        self.ranges.read().get(&range).copied().unwrap_or_default()
    }

    /// Changes a range's route. Most responses change nothing, and take only the read lock.
    pub(crate) fn update(&self, range: RangeId, change: impl Fn(&mut RangeRoute)) {
        let known = self.route(range);
        let mut changed = known;
        change(&mut changed);
        if changed != known {
            let mut ranges = self.ranges.write();
            if ranges.len() >= ROUTES_MAX {
                ranges.clear();
            }
            change(ranges.entry(range).or_default());
        }
    }

    /// Counts a request that cannot confirm its leader, and returns whether to fetch the keyspace's leaders.
    pub(crate) fn is_leader_refresh_due(&self, keyspace: &str, now: Duration) -> bool {
        let keyspaces = self.keyspaces.read();
        let route = keyspaces.get(keyspace);
        route.is_some_and(|it| it.leader_refresh.lock().record_miss(now))
            && !self.is_eventual(keyspace)
    }

    /// Records that the user may not fetch the keyspace's leaders.
    pub(crate) fn stop_leader_refresh(&self, keyspace: &str) {
        if let Some(route) = self.keyspaces.read().get(keyspace) {
            route.leader_refresh.lock().stop();
        }
    }

    /// Records a keyspace's layout. Known routes are kept, because range IDs are never reused.
    pub(crate) fn record_keyspace(&self, keyspace: &v1::Keyspace) {
        let options = keyspace.options.as_ref();
        if let Some(mode) = options.and_then(|options| options.mode.parse::<Mode>().ok()) {
            self.record_default_store(&keyspace.name, mode == Mode::Eventual);
        }
        if let Some(mut route) = KeyspaceRoute::from_wire(keyspace) {
            let mut keyspaces = self.keyspaces.write();
            if let Some(known) = keyspaces.remove(&keyspace.name) {
                route.bounds = known.bounds;
                route.leader_refresh = known.leader_refresh;
            }
            keyspaces.insert(keyspace.name.clone(), route);
        }
    }

    /// Whether the keyspace's default level is known to be eventual.
    pub(crate) fn is_eventual(&self, keyspace: &str) -> bool {
        self.eventual.read().contains(keyspace)
    }

    /// Records which store serves requests without a level.
    pub(crate) fn record_default_store(&self, keyspace: &str, eventual: bool) {
        if self.is_eventual(keyspace) == eventual {
            return;
        }
        let mut all = self.eventual.write();
        if eventual {
            all.insert(keyspace.to_owned());
        } else {
            all.remove(keyspace);
        }
    }

    /// Forgets a keyspace's stale routes after a response from an unexpected range.
    pub(crate) fn forget_keyspace(&self, keyspace: &str) {
        self.keyspaces.write().remove(keyspace);
    }

    /// Counts a cache miss and returns whether to refresh routes: there were enough misses, and no
    /// recent refresh. Returns true to only one caller, which must do the refresh.
    pub(crate) fn is_refresh_due(&self, now_millis: u64) -> bool {
        if self.misses.fetch_add(1, Ordering::Relaxed) < LEARN_AFTER_REQUESTS {
            return false;
        }
        self.claim_refresh(now_millis)
    }

    /// Claims the next route refresh, unless one started recently.
    pub(crate) fn claim_refresh(&self, now_millis: u64) -> bool {
        let due = self.next_refresh_millis.load(Ordering::Relaxed);
        let pause = u64::try_from(LEARN_PAUSE.as_millis()).unwrap_or(u64::MAX);
        now_millis >= due
            && self
                .next_refresh_millis
                .compare_exchange(due, now_millis + pause, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use crate::leader_cache::*;

    fn keyspace(name: &str, partitioning: &str, ranges: Vec<u64>) -> v1::Keyspace {
        v1::Keyspace {
            name: name.to_owned(),
            id: 1,
            options: Some(v1::KeyspaceOptions {
                partitioning: partitioning.to_owned(),
                ..v1::KeyspaceOptions::default()
            }),
            ranges,
            ..v1::Keyspace::default()
        }
    }

    #[test]
    fn keys_map_to_known_ranges() {
        let routes = Routes::default();
        routes.record_keyspace(&keyspace("one", "ordered", vec![7]));
        routes.record_keyspace(&keyspace("two", "ordered", vec![8, 9]));
        routes.record_keyspace(&keyspace("four", "hash(4)", vec![20, 21, 22, 23]));
        routes.record_keyspace(&keyspace("odd", "hash(4)", vec![1, 2]));
        routes.record_keyspace(&keyspace("new", "spiral", vec![1]));
        assert_eq!(routes.range_of("one", b"k"), Some(RangeId(7)));
        assert!(!routes.record_key("one", b"k", RangeId(7)));
        for (key, range) in [("a", 8), ("f", 8), ("m", 9)] {
            assert!(routes.record_key("two", key.as_bytes(), RangeId(range)));
        }
        assert_eq!(routes.range_of("two", b"c"), Some(RangeId(8)));
        for unknown in ["two", "odd", "new", "none"] {
            assert_eq!(routes.range_of(unknown, b"k"), None, "{unknown}");
        }
        let bucket = u64::from(Partitioning::Hash(4).bucket_of(b"k").unwrap_or_default());
        assert_eq!(routes.range_of("four", b"k"), Some(RangeId(20 + bucket)));
        routes.forget_keyspace("one");
        assert_eq!(routes.range_of("one", b"k"), None);
    }

    #[test]
    fn route_refreshes_are_rate_limited() {
        let routes = Routes::default();
        let due = (0..100).filter(|_| routes.is_refresh_due(5)).count();
        assert_eq!(due, 1);
        assert!(!routes.is_refresh_due(6));
        assert!(routes.is_refresh_due(5 + 2000));
    }
}

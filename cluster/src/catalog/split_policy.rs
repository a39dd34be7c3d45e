//! Which keyspaces the cluster splits automatically, and how that combines with quotas. No I/O.
//!
//! Before cluster version 10, a quota is enforced by one range's log. A keyspace with policy `auto` is then not
//! split while it has a quota, and is merged back into one range if it gets one later.

use quorate_proto::internal as wire;
use quorate_types::{KeyspaceOptions, Mode, Splitting};

use crate::catalog::splits::{has_quota, unsupported_reason};
use crate::catalog::version::{DEFAULT_SPLITS_VERSION, EVENTUAL_SPLITS_VERSION, ONE_COPY_VERSION};
use crate::catalog::{CatalogView, KeyspaceView};

/// The stored policy of a keyspace that is `auto` by default. Earlier releases read it as `by-hand`.
const DEFAULT_AUTO: &str = "default";
/// Most ranges that are merged for a quota. The result must fit on the nodes of one range.
pub const QUOTA_MERGE_RANGES_MAX: usize = 16;

/// Parses a stored policy. Also returns whether it is `auto` by default.
pub(crate) fn stored_policy(keyspace: &wire::CatalogKeyspace) -> (Splitting, bool) {
    match keyspace.split.as_str() {
        DEFAULT_AUTO => (Splitting::Auto, true),
        chosen => (chosen.parse().unwrap_or_default(), false),
    }
}

/// Gives a new keyspace the default policy: `auto` if it can be split, unless its log keeps no history,
/// without which it could not be scanned across ranges.
pub(crate) fn set_default_policy(next: &mut wire::Catalog, name: &str, options: &KeyspaceOptions) {
    let scans_ranges = options.mode == Mode::Eventual || !options.history.is_zero();
    let is_auto = unsupported_reason(options).is_none() && scans_ranges;
    let keyspace = next.keyspaces.iter_mut().find(|known| known.name == name);
    if let Some(keyspace) = keyspace.filter(|_| is_auto) {
        DEFAULT_AUTO.clone_into(&mut keyspace.split);
    }
}

impl CatalogView {
    /// Whether the cluster splits a keyspace's large ranges now. A cache is not split, because its ranges
    /// could not be merged once eviction has emptied them.
    pub fn splits_by_size(&self, keyspace: &KeyspaceView) -> bool {
        let is_supported = keyspace.options.mode != Mode::Eventual
            || self.cluster_version() >= EVENTUAL_SPLITS_VERSION && keyspace.evict_above_bytes == 0;
        keyspace.splitting == Splitting::Auto
            && is_supported
            && (!has_quota(&keyspace.options) || self.shares_quotas(keyspace))
            && (!keyspace.is_auto_by_default || self.cluster_version() >= DEFAULT_SPLITS_VERSION)
    }

    /// Whether the cluster splits a keyspace's busy ranges now. By default it does not if every node has a
    /// replica of every range: each node would still apply every write, in smaller batches. The leader of an
    /// `eventual` range does not see its load.
    pub fn splits_by_load(&self, keyspace: &KeyspaceView) -> bool {
        let nodes = self.nodes().iter();
        let nodes = nodes.filter(|node| !node.removed && !node.draining).count();
        let has_spare_node = nodes > usize::from(keyspace.options.replication);
        self.splits_by_size(keyspace)
            && keyspace.options.mode != Mode::Eventual
            && (has_spare_node || !keyspace.is_auto_by_default)
    }

    /// Whether a keyspace's quotas limit the sum of all its ranges, however many there are.
    pub fn shares_quotas(&self, keyspace: &KeyspaceView) -> bool {
        keyspace.supports_splits() && self.cluster_version() >= ONE_COPY_VERSION
    }

    /// Whether a keyspace's ranges are being merged into one for its quotas, which are not enforced until then.
    pub fn is_merging_for_quota(&self, keyspace: &KeyspaceView) -> bool {
        if keyspace.splitting != Splitting::Auto
            || !has_quota(&keyspace.options)
            || self.shares_quotas(keyspace)
        {
            return false;
        }
        // The ranges that remain after the splits and merges in progress.
        let remaining =
            keyspace.all_ranges().filter(|range| range.lineage.successors.is_empty()).count();
        (keyspace.ranges.len() > 1 || remaining > 1)
            && remaining <= QUOTA_MERGE_RANGES_MAX
            && unsupported_reason(&keyspace.options).is_none()
            && self.cluster_version() >= DEFAULT_SPLITS_VERSION
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_types::{Mode, Partitioning, encode_key};

    use super::*;
    use crate::catalog::keyspace_rules::{Settings, with_keyspace_altered, with_keyspace_created};
    use crate::catalog::merges::with_merge;
    use crate::catalog::regions::tests::catalog;
    use crate::catalog::splits::{with_split, with_successor_started};
    use crate::catalog::version::SETTING_VERSION;
    use crate::catalog::{KEYSPACE_DEFAULT, with_keyspace};

    const NAME: &str = "n";

    fn at_version(version: u32) -> wire::Catalog {
        let mut base = catalog(3);
        base.settings.insert(SETTING_VERSION.to_owned(), version.to_string());
        base
    }

    fn create(options: &KeyspaceOptions, splitting: Option<Splitting>) -> wire::Catalog {
        let settings = Settings { splitting, ..Settings::default() };
        with_keyspace_created(&at_version(9), NAME, options, settings).unwrap()
    }

    fn views(catalog: &wire::Catalog, name: &str) -> (CatalogView, KeyspaceView) {
        let view = CatalogView::new(catalog.clone()).unwrap();
        let keyspace = view.keyspace(name).unwrap().clone();
        (view, keyspace)
    }

    /// Whether a keyspace splits by size and by load.
    fn splits(catalog: &wire::Catalog, name: &str) -> (bool, bool) {
        let (view, keyspace) = views(catalog, name);
        (view.splits_by_size(&keyspace), view.splits_by_load(&keyspace))
    }

    #[test]
    fn new_keyspaces_split_unless_told_otherwise() {
        let plain = KeyspaceOptions::default();
        assert!(splits(&at_version(9), KEYSPACE_DEFAULT).0);
        assert!(!splits(&at_version(8), KEYSPACE_DEFAULT).0);
        assert!(splits(&create(&plain, None), NAME).0);
        assert!(!splits(&create(&plain, Some(Splitting::ByHand)), NAME).0);
        let stored_earlier = with_keyspace(&at_version(9), NAME, &plain).unwrap();
        assert!(!splits(&stored_earlier, NAME).0);
        let changes: [fn(&mut KeyspaceOptions); 3] = [
            |options| options.partitioning = Partitioning::Hash(4),
            |options| options.history = Duration::ZERO,
            |options| options.quota_bytes = Some(9),
        ];
        for change in changes {
            let mut options = plain.clone();
            change(&mut options);
            assert!(!splits(&create(&options, None), NAME).0, "{options:?}");
        }
    }

    #[test]
    fn eventual_keyspaces_split_by_size_unless_they_are_caches() {
        let options = KeyspaceOptions {
            mode: Mode::Eventual,
            history: Duration::ZERO,
            replication: 1,
            ..KeyspaceOptions::default()
        };
        assert_eq!(splits(&create(&options, None), NAME), (true, false));
        let mut chosen = create(&options, Some(Splitting::Auto));
        let cache = Settings { evict_above_bytes: Some(1 << 30), ..Settings::default() };
        let cache = with_keyspace_altered(&chosen, NAME, &options, cache).unwrap();
        assert_eq!(splits(&cache, NAME), (false, false));
        chosen.settings = at_version(8).settings;
        assert_eq!(splits(&chosen, NAME), (false, false));
    }

    #[test]
    fn default_splits_by_load_need_a_spare_node() {
        let nodes = u8::try_from(catalog(3).nodes.len()).unwrap();
        let on = |replication| KeyspaceOptions { replication, ..KeyspaceOptions::default() };
        assert_eq!(splits(&create(&on(1), None), NAME), (true, true));
        assert_eq!(splits(&create(&on(nodes), None), NAME), (true, false));
        let chosen = create(&on(nodes), Some(Splitting::Auto));
        assert_eq!(splits(&chosen, NAME), (true, true));
    }

    #[test]
    fn a_quota_merges_a_limited_number_of_ranges_in_version_9() {
        let mut base = create(&KeyspaceOptions::default(), None);
        let limited = KeyspaceOptions { quota_bytes: Some(9), ..KeyspaceOptions::default() };
        for ranges in 2..=QUOTA_MERGE_RANGES_MAX + 1 {
            let (_, keyspace) = views(&base, NAME);
            let key = format!("{ranges:02}");
            let at = encode_key(keyspace.id, &Partitioning::Ordered, key.as_bytes());
            base = with_split(&base, keyspace.route_encoded(&at).id, &at).unwrap();
            for successor in views(&base, NAME).1.inactive_ranges {
                base = with_successor_started(&base, successor.id).unwrap();
            }
            match with_keyspace_altered(&base, NAME, &limited, Settings::default()) {
                Ok(altered) => {
                    assert!(ranges <= QUOTA_MERGE_RANGES_MAX);
                    let (view, keyspace) = views(&altered, NAME);
                    assert!(view.is_merging_for_quota(&keyspace));
                    with_merge(&altered, keyspace.id.0, &at).unwrap();
                }
                Err(error) => {
                    assert!(ranges > QUOTA_MERGE_RANGES_MAX, "{error}");
                    assert!(error.to_string().contains("quorate range merge"));
                }
            }
        }
    }
}

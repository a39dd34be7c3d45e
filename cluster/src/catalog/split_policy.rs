//! Which keyspaces the cluster splits automatically. No I/O.

use quorate_proto::internal as wire;
use quorate_types::{KeyspaceOptions, Mode, Splitting};

use crate::catalog::splits::unsupported_reason;
use crate::catalog::{CatalogView, KeyspaceView};

/// The stored policy of a keyspace that is `auto` by default.
const DEFAULT_AUTO: &str = "default";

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
    /// Whether the cluster splits a keyspace's large ranges. A cache is not split, because its ranges
    /// could not be merged once eviction has emptied them.
    pub fn splits_by_size(&self, keyspace: &KeyspaceView) -> bool {
        let is_cache = keyspace.options.mode == Mode::Eventual && keyspace.evict_above_bytes > 0;
        keyspace.splitting == Splitting::Auto && keyspace.supports_splits() && !is_cache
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
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_types::{Mode, Partitioning};

    use super::*;
    use crate::catalog::keyspace_rules::{Settings, with_keyspace_altered, with_keyspace_created};
    use crate::catalog::regions::tests::catalog;
    use crate::catalog::{KEYSPACE_DEFAULT, with_keyspace};

    const NAME: &str = "n";

    fn create(options: &KeyspaceOptions, splitting: Option<Splitting>) -> wire::Catalog {
        let settings = Settings { splitting, ..Settings::default() };
        with_keyspace_created(&catalog(3), NAME, options, settings).unwrap()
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
        assert!(splits(&catalog(3), KEYSPACE_DEFAULT).0);
        assert!(splits(&create(&plain, None), NAME).0);
        assert!(!splits(&create(&plain, Some(Splitting::ByHand)), NAME).0);
        let limited = KeyspaceOptions { quota_bytes: Some(9), ..plain.clone() };
        assert!(splits(&create(&limited, None), NAME).0);
        let stored_earlier = with_keyspace(&catalog(3), NAME, &plain).unwrap();
        assert!(!splits(&stored_earlier, NAME).0);
        let changes: [fn(&mut KeyspaceOptions); 2] = [
            |options| options.partitioning = Partitioning::Hash(4),
            |options| options.history = Duration::ZERO,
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
        let chosen = create(&options, Some(Splitting::Auto));
        let cache = Settings { evict_above_bytes: Some(1 << 30), ..Settings::default() };
        let cache = with_keyspace_altered(&chosen, NAME, &options, cache).unwrap();
        assert_eq!(splits(&cache, NAME), (false, false));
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
}

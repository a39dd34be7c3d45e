//! Creating and altering keyspaces, with one set of rules for which options are compatible.
//!
//! The rules are checked on the resulting keyspace, so the order in which options were set does not
//! matter. Earlier releases stored keyspaces that break them. Such a keyspace still opens, restores
//! and accepts any change that adds no violation. `KeyspaceOptions::validate` has the limits that
//! every stored keyspace satisfies. No I/O.

use quorate_proto::{internal as wire, v1};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{KeyspaceOptions, Mode, Splitting};

use crate::catalog::colocation::set_colocation;
use crate::catalog::eviction::set_eviction;
use crate::catalog::indexes::check_index;
use crate::catalog::regions::{place_new_keyspace, set_geography};
use crate::catalog::replication::{choose_replication, set_automatic};
use crate::catalog::split_policy::set_default_policy;
use crate::catalog::splits::{set_splitting, unsupported_reason};
use crate::catalog::{CatalogError, CatalogView, KeyspaceView, links, with_keyspace, with_options};

/// The options that are not part of [`KeyspaceOptions`]. `None` keeps the current or default value.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings<'a> {
    /// The placement policy.
    pub geography: Option<&'a v1::Geography>,
    /// The split policy.
    pub splitting: Option<Splitting>,
    /// The separator of colocated keys.
    pub together: Option<&'a str>,
    /// The eviction threshold in bytes.
    pub evict_above_bytes: Option<u64>,
    /// Whether the request names a replication factor, which then does not grow with the cluster.
    pub chooses_replication: bool,
}

/// The next catalog, with a keyspace that a client creates.
///
/// # Errors
/// [`CatalogError::Field`] names the option that breaks a rule. See also [`with_keyspace`].
pub fn with_keyspace_created(
    base: &wire::Catalog,
    name: &str,
    options: &KeyspaceOptions,
    settings: Settings<'_>,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = with_keyspace(base, name, options)?;
    set_default_policy(&mut next, name, options);
    set_automatic(&mut next, name, !settings.chooses_replication)?;
    apply_and_check(&mut next, name, settings, &[])?;
    if settings.geography.is_some() {
        place_new_keyspace(&mut next, name, &[])?;
    }
    let view = CatalogView::new(next.clone())?;
    match view.keyspace(name).and_then(|it| view.replication_for_members(it)) {
        Some(replication) if replication > options.replication => {
            let options = KeyspaceOptions { replication, ..options.clone() };
            with_keyspace_created(base, name, &options, settings)
        }
        Some(_) | None => Ok(next),
    }
}

/// The next catalog, with a keyspace that a client alters. The caller must check that immutable
/// options are unchanged.
///
/// # Errors
/// [`CatalogError::Field`] names the option that breaks a rule, or the keyspace does not exist.
pub fn with_keyspace_altered(
    base: &wire::Catalog,
    name: &str,
    options: &KeyspaceOptions,
    settings: Settings<'_>,
) -> Result<wire::Catalog, CatalogError> {
    links::check_options(base, name, options)?;
    let mut next = with_options(base, name, options)?;
    apply_and_check(&mut next, name, settings, &violations_in(base, name)?)?;
    if settings.chooses_replication {
        choose_replication(base, &mut next, name)
            .map_err(CatalogError::for_field("options.replication"))?;
    }
    Ok(next)
}

fn apply_and_check(
    next: &mut wire::Catalog,
    name: &str,
    settings: Settings<'_>,
    tolerated: &[CatalogError],
) -> Result<(), CatalogError> {
    if let Some(geography) = settings.geography {
        set_geography(next, name, geography).map_err(CatalogError::for_field("geography"))?;
    }
    if let Some(splitting) = settings.splitting {
        set_splitting(next, name, splitting).map_err(CatalogError::for_field("split"))?;
    }
    if let Some(separator) = settings.together {
        set_colocation(next, name, separator).map_err(CatalogError::for_field("together"))?;
    }
    if let Some(bytes) = settings.evict_above_bytes {
        set_eviction(next, name, bytes).map_err(CatalogError::for_field("evict_above_bytes"))?;
    }
    let mut found = violations_in(next, name)?.into_iter();
    found.find(|it| !tolerated.contains(it)).map_or(Ok(()), Err)
}

fn violations_in(catalog: &wire::Catalog, name: &str) -> Result<Vec<CatalogError>, CatalogError> {
    let view = CatalogView::new(catalog.clone())?;
    let missing = || CatalogError::KeyspaceMissing(name.to_owned());
    Ok(violations(view.keyspace(name).ok_or_else(missing)?))
}

/// The rules that a keyspace breaks. Each includes the value that has no effect, so that setting
/// another such value is a new violation.
fn violations(keyspace: &KeyspaceView) -> Vec<CatalogError> {
    let KeyspaceView { name, options, .. } = keyspace;
    let mut found = Vec::new();
    let mut add = |field, reason| found.push(CatalogError::Field { field, reason });
    let problem = format!("ranges of keyspace `{name}` cannot be split");
    if let Some(reason) = unsupported_reason(options)
        && keyspace.splitting == Splitting::Auto
        && !is_planted(Bug::AlterBreaksRestore)
    {
        add("split", format!("{problem} automatically: {reason}; use --split by-hand"));
    }
    if let Some(reason) = unsupported_reason(options) {
        let separator = &keyspace.colocation_separator;
        if !separator.is_empty() {
            add(
                "together",
                format!("{problem} at separator `{separator}`: {reason}; use --together ''"),
            );
        }
    }
    if let (Mode::Eventual, Some(bytes)) = (options.mode, options.quota_bytes) {
        add(
            "options.quota_bytes",
            format!(
                "mode eventual has no log to enforce a quota of {bytes} bytes; limit the keyspace's size \
                 with --evict-above"
            ),
        );
    }
    if options.mode != Mode::Eventual && keyspace.evict_above_bytes > 0 {
        add(
            "evict_above_bytes",
            "eviction requires mode eventual; other keyspaces can have a quota, which rejects writes"
                .to_owned(),
        );
    }
    for index in keyspace.usable_indexes() {
        if let Err(error) = check_index(&index.descriptor, options) {
            let index = &index.descriptor.name;
            add(
                "options",
                format!(
                    "index `{index}` would become invalid ({error}); keep the option, or first run \
                     `quorate index drop {index}`"
                ),
            );
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_types::{PrefixQuota, RangeId, encode_key};

    use super::*;
    use crate::catalog::indexes::add_index;
    use crate::catalog::regions::tests::{catalog, geography_with};
    use crate::catalog::restores::with_restore_started;
    use crate::catalog::splits::with_split;
    use crate::etcd_settings::set_compaction;

    const NAME: &str = "n";

    fn in_mode(mode: Mode) -> KeyspaceOptions {
        KeyspaceOptions { mode, ..KeyspaceOptions::default() }
    }

    fn with_quota(options: &KeyspaceOptions, bytes: u64) -> KeyspaceOptions {
        KeyspaceOptions { quota_bytes: Some(bytes), ..options.clone() }
    }

    fn create(options: &KeyspaceOptions, settings: Settings<'_>) -> wire::Catalog {
        with_keyspace_created(&catalog(3), NAME, options, settings).unwrap()
    }

    fn alter(base: &wire::Catalog, options: &KeyspaceOptions) -> Result<(), String> {
        let altered = with_keyspace_altered(base, NAME, options, Settings::default());
        altered.map(drop).map_err(|error| error.to_string())
    }

    fn keyspace(catalog: &wire::Catalog) -> KeyspaceView {
        let view = CatalogView::new(catalog.clone()).unwrap();
        view.keyspace(NAME).unwrap().clone()
    }

    fn add_unique_index(catalog: &mut wire::Catalog) {
        let index = v1::Index {
            name: "mail".to_owned(),
            on: "$.mail".to_owned(),
            prefix: "user/".to_owned(),
            unique: true,
            ..v1::Index::default()
        };
        add_index(catalog, NAME, &index).unwrap();
    }

    #[test]
    fn create_and_alter_agree_in_any_order() {
        let none = Settings::default();
        let all_settings = [
            none,
            Settings { splitting: Some(Splitting::Auto), ..none },
            Settings { together: Some("/"), ..none },
            Settings { evict_above_bytes: Some(9), ..none },
        ];
        let mut accepted = 0;
        for plain in Mode::ALL.iter().copied().map(in_mode) {
            for (options, settings) in [plain.clone(), with_quota(&plain, 9)]
                .iter()
                .flat_map(|options| all_settings.map(|settings| (options, settings)))
            {
                let is_valid = with_keyspace_created(&catalog(3), NAME, options, settings).is_ok();
                for (first, then) in [(&plain, settings), (options, none)] {
                    let altered =
                        with_keyspace_created(&catalog(3), NAME, first, then).and_then(|base| {
                            let rest = if first == options { settings } else { none };
                            with_keyspace_altered(&base, NAME, options, rest)
                        });
                    assert_eq!(altered.is_ok(), is_valid, "{options:?} {settings:?}");
                }
                accepted += u32::from(is_valid);
            }
        }
        // With a log: nothing, split or together, each with or without a quota. Without one: all but a quota.
        assert_eq!(accepted, 6 + 6 + 4);
    }

    #[test]
    fn keyspace_that_is_split_by_hand_can_get_a_quota() {
        let strong = in_mode(Mode::Strong);
        let by_hand = Settings { splitting: Some(Splitting::ByHand), ..Settings::default() };
        let base = create(&strong, by_hand);
        let at = encode_key(keyspace(&base).id, &strong.partitioning, b"m");
        let split = with_split(&base, RangeId(base.next_range - 1), &at).unwrap();
        let one_key = PrefixQuota { max_keys: 1, max_bytes: 0 };
        let prefix_quota =
            KeyspaceOptions { quotas: [("app/".to_owned(), one_key)].into(), ..strong.clone() };
        for options in [with_quota(&strong, 9), prefix_quota] {
            alter(&split, &options).unwrap();
        }
    }

    #[test]
    fn alter_cannot_invalidate_an_index() {
        let strong = in_mode(Mode::Strong);
        let mut base = create(&strong, Settings::default());
        add_unique_index(&mut base);
        let no_history = KeyspaceOptions { history: Duration::ZERO, ..strong.clone() };
        let short_keys = KeyspaceOptions { key_max_bytes: 2, ..strong };
        for options in [no_history, short_keys] {
            assert!(alter(&base, &options).unwrap_err().contains("index drop mail"));
        }
    }

    #[test]
    fn stored_violation_is_tolerated_but_not_renewed() {
        let eventual = in_mode(Mode::Eventual);
        let stored = with_quota(&eventual, 9);
        let base = with_keyspace(&catalog(3), NAME, &stored).unwrap();
        let other_option = KeyspaceOptions { key_max_bytes: 100, ..stored };
        alter(&base, &other_option).unwrap();
        alter(&base, &eventual).unwrap();
        assert!(alter(&base, &with_quota(&eventual, 10)).is_err());
    }

    /// All that a catalog stores about the keyspace, except its identity and its restore. Each field must be set.
    fn stored_settings(catalog: &wire::Catalog) -> Vec<String> {
        let stored = catalog.keyspaces.iter().find(|it| it.name == NAME).unwrap().clone();
        let wire::CatalogKeyspace {
            id,
            name: _,
            incarnation: _,
            link: _,
            options,
            split,
            together,
            indexes,
            evict_above_bytes,
            geography,
        } = stored;
        assert!(!split.is_empty() && !together.is_empty() && evict_above_bytes > 0);
        let index = indexes[0].index.as_ref().map(|it| (&it.name, &it.on, &it.prefix, it.unique));
        let fields =
            (options.unwrap(), split, together, index, evict_above_bytes, geography.unwrap());
        let suffix = format!("/{id}");
        let settings = catalog.settings.iter().filter_map(|(name, value)| {
            let name = name.strip_suffix(&suffix).filter(|name| *name != "restore")?;
            Some(format!("{name}={value}"))
        });
        settings.chain([format!("{fields:?}")]).collect()
    }

    #[test]
    fn restore_keeps_every_stored_option() {
        let geography = v1::Geography { lease_reads_ms: Some(200), ..geography_with("zone", "us") };
        let settings = Settings {
            chooses_replication: true,
            geography: Some(&geography),
            splitting: Some(Splitting::Auto),
            together: Some("/"),
            evict_above_bytes: None,
        };
        let mut source = create(&in_mode(Mode::Strong), settings);
        add_unique_index(&mut source);
        let unchecked = KeyspaceOptions {
            history: Duration::ZERO,
            key_max_bytes: 2,
            ..with_quota(&in_mode(Mode::Strong), 9)
        };
        let mut source = with_options(&source, NAME, &unchecked).unwrap();
        assert_eq!(violations_in(&source, NAME).unwrap().len(), 1);
        let id = keyspace(&source).id.0;
        set_compaction(&mut source, id, true);
        set_automatic(&mut source, NAME, true).unwrap();
        set_eviction(&mut source, NAME, 1 << 30).unwrap();
        let stored = stored_settings(&source);
        let source = keyspace(&source);
        let saved = v1::SavedKeyspace { origin: "backup".to_owned(), ..source.saved() };

        let mut target = catalog(3);
        for node in &mut target.nodes {
            (node.region, node.zone) = (String::new(), String::new());
        }
        let mut target = with_restore_started(&target, &saved, &[], None).unwrap();
        set_splitting(&mut target, NAME, source.splitting).unwrap();
        assert_eq!(stored_settings(&target), stored);
        let restored = keyspace(&target);
        let expected =
            v1::SavedKeyspace { is_closed: true, incarnation: restored.incarnation, ..saved };
        assert_eq!(restored.saved(), expected);
        assert_eq!(restored.geography, source.geography);
        let view = CatalogView::new(target).unwrap();
        assert_eq!(view.placement_problems(&restored).len(), 2);
    }
}

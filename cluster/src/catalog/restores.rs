//! The catalog in backups, and the keyspaces that a restore creates. Each is a new keyspace, so
//! that earlier tokens and contexts are rejected, and is closed to clients until the restore
//! completes.

use bytes::Bytes;
use prost::Message;
use quorate_proto::options::{from_wire, to_wire};
use quorate_proto::{internal as wire, v1};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{
    KeyspaceOptions, Partitioning, Revision, Splitting, position_of, user_interval,
};

use crate::catalog::access::change::add_author;
use crate::catalog::colocation::set_colocation;
use crate::catalog::eviction::set_eviction;
use crate::catalog::history_start::{history_start_in, set_history_start};
use crate::catalog::indexes::{IndexView, add_stored_index};
use crate::catalog::regions::restore_geography;
use crate::catalog::replication::set_automatic;
use crate::catalog::splits::set_splitting;
use crate::catalog::{
    CatalogError, CatalogView, KeyspaceView, next_epoch, remove_keyspace, with_ranges,
};
use crate::etcd_settings::set_compaction;

/// Prefix of the setting that holds a restore's end revision and origin. The keyspace ID follows.
const SETTING: &str = "restore/";

/// The restore of a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restore {
    /// Describes the source of the keys. Empty if the keyspace is closed only to check whether it
    /// has keys.
    pub origin: String,
    /// The revision at which the restore ended, or zero while it runs. Earlier revisions that
    /// clients know may never have existed here.
    pub ended: Revision,
}

impl Restore {
    /// Whether all of the source's keys with this prefix were selected. The origin of a restore from a backup
    /// is `BACKUP/KEYSPACE/PREFIX at TIME`; other sources are always restored in full.
    pub fn includes(&self, prefix: &[u8]) -> bool {
        let selection = self.origin.splitn(3, '/').nth(2);
        selection.and_then(|selection| selection.rsplit_once(" at ")).is_none_or(|(selected, _)| {
            selected.is_empty() || prefix.escape_ascii().to_string().starts_with(selected)
        })
    }
}

pub(crate) fn restore_record(catalog: &wire::Catalog, id: u32) -> Option<Restore> {
    let (ended, origin) = catalog.settings.get(&format!("{SETTING}{id}"))?.split_once(' ')?;
    Some(Restore { origin: origin.to_owned(), ended: ended.parse().ok()? })
}

pub(crate) fn set_restore_record(next: &mut wire::Catalog, id: u32, restore: Option<&Restore>) {
    let name = format!("{SETTING}{id}");
    match restore {
        Some(Restore { origin, ended }) => next.settings.insert(name, format!("{ended} {origin}")),
        None => next.settings.remove(&name),
    };
}

impl KeyspaceView {
    /// Whether a restore has closed the keyspace to clients.
    pub fn is_closed(&self) -> bool {
        self.restore.as_ref().is_some_and(|restore| restore.ended.is_none())
    }

    /// Whether the keyspace contains only data of an unfinished restore.
    pub fn is_being_restored(&self) -> bool {
        self.is_closed() && self.restore != Some(Restore::default())
    }

    /// The keyspace's description in a backup.
    pub fn saved(&self) -> v1::SavedKeyspace {
        // No `..`: a new field must be saved, or be listed here as not needed.
        let KeyspaceView {
            id: _,
            name,
            options,
            incarnation,
            splitting,
            is_auto_by_default: _,
            has_automatic_replication,
            colocation_separator,
            indexes: _,
            evict_above_bytes,
            geography,
            link,
            restore,
            history_start: _,
            compacts_automatically,
            ranges,
            inactive_ranges: _,
        } = self;
        let later = ranges.iter().skip(1);
        v1::SavedKeyspace {
            name: name.clone(),
            incarnation: *incarnation,
            options: Some(to_wire(options)),
            split: splitting.to_string(),
            together: colocation_separator.clone(),
            cuts: later.map(|range| position_of(&range.interval.start)).collect(),
            origin: restore.clone().unwrap_or_default().origin,
            is_closed: self.is_being_restored(),
            indexes: self.usable_indexes().map(IndexView::definition).collect(),
            evict_above_bytes: *evict_above_bytes,
            geography: Some(geography.to_wire()),
            has_automatic_replication: Some(*has_automatic_replication),
            link: link.as_ref().map(|it| it.name.clone()).unwrap_or_default(),
            compacts_automatically: Some(*compacts_automatically),
            recovered_at: self.recovered_at().0,
        }
    }
}

impl CatalogView {
    /// The catalog's description in a backup. It omits the session signing key.
    pub fn saved(&self) -> v1::SavedCatalog {
        let access = self.wire().access.clone().unwrap_or_default();
        let users = wire::CatalogAccess {
            users: access.users,
            roles: access.roles,
            ..wire::CatalogAccess::default()
        };
        v1::SavedCatalog {
            cluster: String::from_utf8_lossy(&self.wire().cluster).into_owned(),
            cluster_id: self.cluster_id(),
            keyspaces: self.keyspaces().iter().map(KeyspaceView::saved).collect(),
            authors: access.authors,
            users: Some(users.encode_to_vec().into()),
            checks_rights: access.enabled,
        }
    }
}

/// The next catalog, with a keyspace's restore record set or removed.
///
/// # Errors
/// The keyspace no longer exists.
pub fn with_restore(
    base: &wire::Catalog,
    keyspace: &KeyspaceView,
    restore: Option<&Restore>,
) -> Result<wire::Catalog, CatalogError> {
    if base.keyspaces.iter().all(|known| known.id != keyspace.id.0) {
        return Err(CatalogError::KeyspaceMissing(keyspace.name.clone()));
    }
    let mut next = next_epoch(base);
    let id = keyspace.id.0;
    set_restore_record(&mut next, id, restore);
    if let Some(restore) = restore {
        set_history_start(&mut next, id, restore.ended.max(history_start_in(base, id)));
    }
    Ok(next)
}

/// The next catalog, with a new closed keyspace that replaces the closed keyspace with ID
/// `replaced`, if any. Its split policy is `never` until it opens.
///
/// The [rules](crate::catalog::keyspace_rules) for new keyspaces do not apply: earlier releases
/// stored options that break them.
///
/// # Errors
/// As [`crate::catalog::with_keyspace`].
pub fn with_restore_started(
    base: &wire::Catalog,
    saved: &v1::SavedKeyspace,
    authors: &[String],
    replaced: Option<u32>,
) -> Result<wire::Catalog, CatalogError> {
    // No `..`: a new field must be restored, or be listed here as not needed.
    let v1::SavedKeyspace {
        name,
        incarnation: _,
        options,
        // Set when the keyspace opens.
        split: _,
        together,
        cuts,
        origin,
        is_closed: _,
        indexes,
        evict_above_bytes,
        geography,
        link: _,
        has_automatic_replication,
        compacts_automatically,
        recovered_at: _,
    } = saved;
    let options = from_wire(&options.clone().unwrap_or_default(), KeyspaceOptions::default())?;
    let open = Bytes::new();
    let starts = || [&open].into_iter().chain(cuts);
    if origin.is_empty() || !starts().is_sorted_by(|left, right| left < right) {
        return Err(CatalogError::Refused(
            "a restore requires an origin and ascending split keys".to_owned(),
        ));
    }
    let mut without = base.clone();
    let is_closed = |id: &u32| restore_record(base, *id).is_some_and(|one| one.ended.is_none());
    if let Some(id) = replaced.filter(is_closed) {
        remove_keyspace(&mut without, id);
    }
    let mut next = with_ranges(&without, name, &options, |id| match options.partitioning {
        Partitioning::Hash(_) => options.partitioning.intervals(id),
        Partitioning::Ordered => {
            let bounds = starts().zip(cuts.iter().chain([&open]));
            bounds.map(|(start, end)| user_interval(id, None, start, end)).collect()
        }
    })?;
    if let Some(geography) = geography
        && !is_planted(Bug::RestoreWithoutGeography)
    {
        restore_geography(&mut next, name, geography)?;
    }
    if let Some(is_automatic) = has_automatic_replication {
        set_automatic(&mut next, name, *is_automatic)?;
    }
    if !together.is_empty() {
        set_colocation(&mut next, name, together)?;
    }
    for index in indexes {
        add_stored_index(&mut next, name, index)?;
    }
    if *evict_above_bytes > 0 {
        set_eviction(&mut next, name, *evict_above_bytes)?;
    }
    set_compaction(&mut next, base.next_keyspace, *compacts_automatically == Some(true));
    set_splitting(&mut next, name, Splitting::Never)?;
    let restore = Restore { origin: origin.clone(), ended: Revision::ZERO };
    set_restore_record(&mut next, base.next_keyspace, Some(&restore));
    for name in authors {
        add_author(next.access.get_or_insert_default(), name)?;
    }
    Ok(next)
}

//! Secondary indexes in the catalog: their definitions and build states.
//!
//! An index is `building` until the reachable nodes have read all keys. A unique index is then
//! `checking` until it is known to have no duplicates, or `failed` if it has some.
//! `gateway/src/background/indexes.rs` drives these transitions.

use bytes::Bytes;
use quorate_proto::internal as wire;
use quorate_proto::options::{OptionsError, from_wire};
use quorate_proto::v1;
pub use quorate_proto::v1::index::State;
use quorate_types::limits::INDEXES_MAX;
use quorate_types::query::{Expression, Index, validate_index_name};
use quorate_types::{Api, FieldError, KeyspaceId, KeyspaceOptions, Mode};

use crate::catalog::{CatalogError, CatalogView, KeyspaceView, keyspace_mut, next_epoch};

/// An index ID is the epoch that created it, followed by a counter of this many bits.
const ID_COUNT_BITS: u32 = 8;

/// An index of a keyspace.
#[derive(Clone, Debug, PartialEq)]
pub struct IndexView {
    /// The index as reported to clients.
    pub descriptor: v1::Index,
    /// The index as nodes maintain it.
    pub engine_index: Index,
    /// The epoch from which writes are checked for uniqueness. 0 if they are not checked.
    pub checked_from: u64,
}

impl IndexView {
    /// The definition given at creation, without ID or state.
    pub fn definition(&self) -> v1::Index {
        definition(&self.descriptor)
    }

    /// Whether the index is still being built or checked.
    pub fn is_unfinished(&self) -> bool {
        matches!(self.descriptor.state(), State::Building | State::Checking)
    }
}

impl KeyspaceView {
    /// An index by name.
    pub fn index(&self, name: &str) -> Option<&IndexView> {
        self.indexes.iter().find(|index| index.descriptor.name == name)
    }

    /// The indexes that have not failed.
    pub fn usable_indexes(&self) -> impl Iterator<Item = &IndexView> {
        let indexes = self.indexes.iter();
        indexes.filter(|index| index.descriptor.state() != State::Failed)
    }

    /// The indexes that enforce uniqueness on writes. A read-only copy has none until it is promoted.
    pub fn unique_indexes(&self) -> impl Iterator<Item = &IndexView> {
        let is_copy = self.copied_by().is_some();
        self.usable_indexes().filter(move |index| index.checked_from > 0 && !is_copy)
    }
}

impl CatalogView {
    /// All indexes that nodes must maintain, with their keyspaces.
    pub fn indexes(&self) -> impl Iterator<Item = (&KeyspaceView, &IndexView)> {
        let keyspaces = self.keyspaces().iter();
        keyspaces.flat_map(|it| it.usable_indexes().map(move |index| (it, index)))
    }
}

fn definition(index: &v1::Index) -> v1::Index {
    v1::Index {
        name: index.name.clone(),
        on: index.on.trim().to_owned(),
        prefix: index.prefix.clone(),
        unique: index.unique,
        ..v1::Index::default()
    }
}

pub(crate) fn index_views(
    keyspace: &wire::CatalogKeyspace,
    options: &KeyspaceOptions,
) -> Result<Vec<IndexView>, OptionsError> {
    let view = |entry: &wire::CatalogIndex| {
        let descriptor = entry.index.clone().unwrap_or_default();
        Ok(IndexView {
            engine_index: Index {
                id: descriptor.id,
                keyspace: KeyspaceId(keyspace.id),
                partitioning: options.partitioning,
                is_eventual: options.mode != Mode::Strong,
                prefix: Bytes::copy_from_slice(descriptor.prefix.as_bytes()),
                on: descriptor.on.parse()?,
            },
            descriptor,
            checked_from: entry.checked_from,
        })
    };
    keyspace.indexes.iter().map(view).collect()
}

/// Checks that a keyspace with these options can have this index.
///
/// # Errors
/// The error names the invalid field.
pub fn check_index(index: &v1::Index, options: &KeyspaceOptions) -> Result<(), FieldError> {
    validate_index_name(&index.name)?;
    if let Err(error) = index.on.parse::<Expression>() {
        return Err(FieldError::new("on", error.to_string()));
    }
    let (field, problem) = if options.api != Api::Quorate {
        ("keyspace", "etcd keyspaces do not support indexes")
    } else if options.conflict.is_typed() {
        ("keyspace", "counters, sets and maps do not support indexes")
    } else if index.prefix.len() > options.key_max_bytes as usize {
        ("prefix", "longer than the maximum key size")
    } else if index.unique && options.mode != Mode::Strong {
        let problem =
            "a unique index requires mode strong: eventual writes cannot be checked for duplicates";
        ("unique", problem)
    } else if index.unique && options.history.is_zero() {
        let problem = "the duplicate check reads a snapshot: enable history on the keyspace first";
        ("unique", problem)
    } else {
        return Ok(());
    };
    Err(FieldError::new(field, problem))
}

/// Adds an index to a catalog that is being changed, replacing a failed index of the same name.
/// Does nothing if any other index has that name.
///
/// # Errors
/// [`CatalogError`]: see [`check_index`]; or the keyspace is at its index limit or does not exist.
pub fn add_index(
    next: &mut wire::Catalog,
    keyspace: &str,
    index: &v1::Index,
) -> Result<(), CatalogError> {
    let options = keyspace_mut(next, keyspace)?.options.clone();
    let options = from_wire(&options.unwrap_or_default(), KeyspaceOptions::default())?;
    check_index(index, &options).map_err(OptionsError::Field)?;
    add_stored_index(next, keyspace, index)
}

/// Like [`add_index`], for an index that a cluster has accepted before, whatever the keyspace's
/// options have become since.
pub(crate) fn add_stored_index(
    next: &mut wire::Catalog,
    keyspace: &str,
    index: &v1::Index,
) -> Result<(), CatalogError> {
    // Nodes cannot load a catalog with an expression that does not parse.
    validate_index_name(&index.name).map_err(OptionsError::Field)?;
    index.on.parse::<Expression>().map_err(OptionsError::from)?;
    let epoch = next.epoch;
    let indexes = &mut keyspace_mut(next, keyspace)?.indexes;
    let is_named = |it: &&v1::Index| it.name == index.name;
    let state_if_named =
        |entry: &wire::CatalogIndex| entry.index.iter().find(is_named).map(v1::Index::state);
    indexes.retain(|entry| state_if_named(entry) != Some(State::Failed));
    if indexes.iter().any(|entry| state_if_named(entry).is_some()) {
        return Ok(());
    }
    if indexes.len() >= INDEXES_MAX {
        return Err(CatalogError::Refused(format!(
            "a keyspace has at most {INDEXES_MAX} indexes; remove one with `quorate index drop`"
        )));
    }
    let index = v1::Index {
        id: epoch << ID_COUNT_BITS | indexes.len() as u64,
        state: State::Building.into(),
        ..definition(index)
    };
    indexes.push(wire::CatalogIndex { index: Some(index), checked_from: 0 });
    Ok(())
}

/// The next catalog, without the index of this id.
pub fn without_index(base: &wire::Catalog, id: u64) -> wire::Catalog {
    let mut next = next_epoch(base);
    for keyspace in &mut next.keyspaces {
        let is_other = |entry: &wire::CatalogIndex| entry.index.iter().all(|index| index.id != id);
        keyspace.indexes.retain(is_other);
    }
    next
}

/// The next catalog, where writes are checked against all unique indexes of a keyspace, including
/// those that were still being built.
pub fn with_unique_indexes_checking(base: &wire::Catalog, keyspace: KeyspaceId) -> wire::Catalog {
    let mut next = next_epoch(base);
    let keyspaces = next.keyspaces.iter_mut().filter(|it| it.id == keyspace.0);
    for entry in keyspaces.flat_map(|it| &mut it.indexes) {
        let is_unchecked =
            |index: &&mut v1::Index| index.unique && index.state() == State::Building;
        if let Some(index) = entry.index.as_mut().filter(is_unchecked) {
            index.set_state(State::Checking);
            entry.checked_from = next.epoch;
        }
    }
    next
}

/// Restarts the search for duplicates in the unique indexes of some keyspaces, in a catalog that is being changed.
pub(crate) fn check_unique_indexes_again(
    next: &mut wire::Catalog,
    is_affected: impl Fn(&wire::CatalogKeyspace) -> bool,
) {
    let keyspaces = next.keyspaces.iter_mut().filter(|it| is_affected(it));
    for entry in keyspaces.flat_map(|it| &mut it.indexes) {
        if let Some(index) = &mut entry.index
            && index.unique
            && matches!(index.state(), State::Ready | State::Checking)
        {
            index.set_state(State::Checking);
            entry.checked_from = next.epoch;
        }
    }
}

/// The next catalog, where an index has moved to `state`.
///
/// # Errors
/// [`CatalogError::Refused`]: the index no longer equals `expected`, or its check has restarted.
pub fn with_state(
    base: &wire::Catalog,
    expected: &IndexView,
    state: State,
    problem: &str,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    let mut all = next.keyspaces.iter_mut().flat_map(|it| &mut it.indexes);
    let IndexView { descriptor: expected, checked_from, .. } = expected;
    let Some(entry) =
        all.find(|it| it.index.as_ref() == Some(expected) && it.checked_from == *checked_from)
    else {
        return Err(CatalogError::Refused("the index has changed".to_owned()));
    };
    entry.index =
        Some(v1::Index { state: state.into(), problem: problem.to_owned(), ..expected.clone() });
    if state == State::Checking {
        entry.checked_from = next.epoch;
    }
    Ok(next)
}

//! Migration from etcd: imports keys with their revisions, versions and leases into a keyspace that
//! serves the etcd API, from a snapshot or a running cluster. The revision counter continues from
//! etcd's, and earlier revisions count as compacted.

mod bolt;
mod live;
mod snapshot;

use prost::Message;
use quorate_client::Admin;
use quorate_proto::etcd::mvccpb::KeyValue;
use quorate_proto::options::to_wire;
use quorate_proto::v1::{SavedKeyspace, SavedLease, SavedRow, SavedValue};
use quorate_types::{Api, KeyspaceOptions, Mode};

pub use self::live::{Login, Source, import_live};
pub use self::snapshot::{import_snapshot, is_snapshot};
use crate::cluster::{keyspace_options, survey};
use crate::loader::{Loader, cap_replication, refuse_open_target};
use crate::{BackupError, Observer};

/// The result of an import.
#[derive(Clone, Copy, Debug)]
pub struct ImportSummary {
    /// etcd's last revision.
    pub revision: i64,
    /// Number of leases imported. Each restarts with its full TTL.
    pub leases: usize,
}

/// Where an import puts the keys.
#[derive(Clone, Copy, Debug)]
pub struct ImportTarget<'a> {
    /// The name of a new or empty keyspace.
    pub keyspace: &'a str,
    /// Whether the keys of an etcd with authentication may enter a cluster without access control.
    pub without_access_control: bool,
}

/// Creates the target keyspace. If an empty keyspace with that name exists, its options are kept.
async fn begin<'a>(
    admin: &'a Admin,
    target: ImportTarget<'_>,
    has_authentication: bool,
    observer: &'a dyn Observer,
) -> Result<Loader<'a>, BackupError> {
    let cluster = survey(admin).await?;
    let (name, catalog) = (target.keyspace, cluster.catalog.unwrap_or_default());
    if has_authentication && !catalog.checks_rights && !target.without_access_control {
        return Err(refuse_open_target(
            "etcd has authentication enabled, its users are not imported",
        ));
    }
    let existing = catalog.keyspaces.into_iter().find(|keyspace| keyspace.name == name);
    let options =
        KeyspaceOptions { api: Api::Etcd, mode: Mode::Strong, ..KeyspaceOptions::default() };
    let mut keyspace = existing.unwrap_or(SavedKeyspace {
        name: name.to_owned(),
        options: Some(to_wire(&options)),
        has_automatic_replication: Some(true),
        ..SavedKeyspace::default()
    });
    if keyspace_options(&keyspace)?.api != Api::Etcd {
        return Err(BackupError::refused(
            format!("keyspace {name} does not use the etcd API"),
            "specify the keyspace that nodes serve at --etcd-listen: --keyspace etcd",
        ));
    }
    keyspace.origin = "etcd".to_owned();
    cap_replication(&mut keyspace, cluster.nodes, observer);
    Loader::begin(admin, &keyspace, &[], 0, observer).await
}

/// Converts a put or delete to the row format of an etcd keyspace.
fn to_saved_row(mut record: KeyValue, is_delete: bool) -> SavedRow {
    let (key, revision) = (std::mem::take(&mut record.key), record.mod_revision.cast_unsigned());
    let value = (!is_delete).then(|| SavedValue {
        payload: record.encode_to_vec().into(),
        written_at: revision,
        ..SavedValue::default()
    });
    SavedRow {
        key,
        revision,
        values: value.into_iter().collect(),
        lease: record.lease.cast_unsigned(),
        ..SavedRow::default()
    }
}

/// Completes the import. `leases` holds pairs of ID and TTL in seconds.
async fn finish(
    mut loader: Loader<'_>,
    revision: i64,
    leases: &[(i64, i64)],
) -> Result<ImportSummary, BackupError> {
    for (id, seconds) in leases {
        let (id, ttl) = (id.cast_unsigned(), seconds.unsigned_abs().saturating_mul(1_000_000));
        loader.leases.insert(id, SavedLease { id, ttl, ..SavedLease::default() });
    }
    loader.end_request.etcd_revision = revision;
    loader.finish().await?;
    Ok(ImportSummary { revision, leases: leases.len() })
}

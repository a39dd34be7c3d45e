//! Moving from etcd: its keys with their revisions, versions and leases come into a keyspace with its
//! API, from a snapshot or from a living cluster. The counter goes on where etcd's stood; earlier
//! revisions count as compacted.

mod bolt;
mod live;
mod snapshot;

use prost::Message;
use quorate_client::Admin;
use quorate_proto::etcd::mvccpb::KeyValue;
use quorate_proto::options::to_wire;
use quorate_proto::v1::{SavedKeyspace, SavedLease, SavedRow, SavedValue};
use quorate_types::{Api, KeyspaceOptions, Mode};

pub use self::live::{Source, import_live};
pub use self::snapshot::{import_snapshot, is_snapshot};
use crate::cluster::{options_of, survey};
use crate::filling::{Filling, fit};
use crate::{BackupError, Observer};

/// What has come.
#[derive(Clone, Copy, Debug)]
pub struct Imported {
    /// etcd's last revision.
    pub revision: i64,
    /// Leases, each with its whole time again.
    pub leases: usize,
}

/// An empty keyspace of the name passes on its options.
async fn begin<'a>(
    admin: &'a Admin,
    name: &str,
    observer: &'a dyn Observer,
) -> Result<Filling<'a>, BackupError> {
    let cluster = survey(admin).await?;
    let there = cluster
        .catalog
        .unwrap_or_default()
        .keyspaces
        .into_iter()
        .find(|one| one.name == name);
    let options = KeyspaceOptions {
        api: Api::Etcd,
        mode: Mode::Strong,
        ..KeyspaceOptions::default()
    };
    let mut keyspace = there.unwrap_or(SavedKeyspace {
        name: name.to_owned(),
        options: Some(to_wire(&options)),
        ..SavedKeyspace::default()
    });
    if options_of(&keyspace)?.api != Api::Etcd {
        return Err(BackupError::refused(
            format!("keyspace {name} has not etcd's API"),
            "name the one that nodes serve at --etcd-listen: --keyspace etcd",
        ));
    }
    keyspace.origin = "etcd".to_owned();
    fit(&mut keyspace, cluster.nodes, observer);
    Filling::begin(admin, &keyspace, &[], observer).await
}

/// A put or a delete as such a keyspace stores it.
fn row(mut record: KeyValue, is_delete: bool) -> SavedRow {
    let (key, revision) = (
        std::mem::take(&mut record.key),
        record.mod_revision.cast_unsigned(),
    );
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

/// `leases`: their ids and seconds.
async fn finish(
    mut filling: Filling<'_>,
    revision: i64,
    leases: &[(i64, i64)],
) -> Result<Imported, BackupError> {
    for (id, seconds) in leases {
        let (id, ttl) = (
            id.cast_unsigned(),
            seconds.unsigned_abs().saturating_mul(1_000_000),
        );
        filling.leases.insert(
            id,
            SavedLease {
                id,
                ttl,
                ..SavedLease::default()
            },
        );
    }
    filling.end.etcd_revision = revision;
    filling.finish().await?;
    Ok(Imported {
        revision,
        leases: leases.len(),
    })
}

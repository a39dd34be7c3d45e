//! Making a backup: each keyspace as of one moment, from a living cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use quorate_client::{Client, ClientError, LeaseListed, SESSION_BEGIN, ScanOptions};
use quorate_proto::options::from_wire;
use quorate_proto::v1;
use quorate_types::{Api, KeyspaceOptions, Mode, Revision, Splitting, Timestamp};
use serde_json::json;

use super::data::{DataWriter, KeysWriter, SavedLease};
use super::error::BackupError;
use super::leases::Attachments;
use super::manifest::{DataFile, Folder, Manifest, SavedKeyspace};
use super::mark;
use crate::transfer::{self, Levels, Observer, TransferError};

/// What no backup has.
const NEVER_KEPT: [&str; 3] = [
    "earlier versions of keys (a keyspace's history)",
    "users, roles and access tokens",
    "where ranges were cut in two",
];
/// How long the log may take to commit what was written beside it.
const SETTLE_MAX: Duration = Duration::from_secs(3);

/// Makes a backup in a new folder in `dir`, of the named keyspaces or, without names, of all. `now` is the
/// time that names it.
///
/// # Errors
///
/// See [`BackupError`]; nothing of it is left then.
pub async fn create(
    client: &Client,
    dir: &Path,
    names: &[String],
    now: Timestamp,
    observer: &mut impl Observer,
) -> Result<Manifest, BackupError> {
    let (found, etcd) = chosen(client, names).await?;
    let status = client.admin().status().await;
    let cluster = status
        .map_err(BackupError::client("see the cluster"))?
        .cluster;
    let folder = Folder::begin(dir, now)?;
    let mut manifest = Manifest::new(&folder, now, cluster);
    for keyspace in found {
        let name = keyspace.name.clone();
        let saving = save(client, &folder.path, keyspace, observer).await?;
        manifest.keyspaces.push(saving.saved);
        if !saving.is_settled {
            manifest.left_out.push(format!(
                "keyspace {name}: perhaps eventual writes of the last moments, since not all replicas answer"
            ));
        }
    }
    let etcd = etcd
        .iter()
        .map(|name| format!("keyspace {name}: it serves etcd's clients"));
    manifest.left_out.extend(etcd);
    manifest.left_out.extend(NEVER_KEPT.map(str::to_owned));
    folder.finish(&mut manifest)?;
    Ok(manifest)
}

/// The keyspaces that are wanted, and the names of those that cannot be read.
async fn chosen(
    client: &Client,
    names: &[String],
) -> Result<(Vec<v1::Keyspace>, Vec<String>), BackupError> {
    let all = client.admin().list_keyspaces().await;
    let mut all = all.map_err(BackupError::client("list the keyspaces"))?;
    all.sort_by(|one, other| one.name.cmp(&other.name));
    let missing = names
        .iter()
        .find(|name| all.iter().all(|it| it.name != **name));
    if let Some(name) = missing.cloned() {
        return Err(BackupError::KeyspaceMissing { name });
    }
    all.retain(|keyspace| names.is_empty() || names.contains(&keyspace.name));
    let is_etcd = |keyspace: &v1::Keyspace| {
        let options = keyspace.options.as_ref();
        options.is_some_and(|options| options.api == Api::Etcd.as_str())
    };
    let (etcd, found): (Vec<_>, Vec<_>) = all.into_iter().partition(is_etcd);
    let mut etcd = etcd.into_iter().map(|keyspace| keyspace.name);
    if !names.is_empty()
        && let Some(name) = etcd.next()
    {
        return Err(BackupError::Etcd { name });
    }
    Ok((found, etcd.collect()))
}

/// A keyspace that was written.
struct Saving {
    saved: SavedKeyspace,
    is_settled: bool,
}

async fn save(
    client: &Client,
    folder: &Path,
    keyspace: v1::Keyspace,
    observer: &mut impl Observer,
) -> Result<Saving, BackupError> {
    let name = keyspace.name;
    let failed = || BackupError::client(format!("read keyspace {name}"));
    let (options, split) = options_of(keyspace.options, &keyspace.split)
        .map_err(BackupError::client(format!("save keyspace {name}")))?;
    let client = client.keyspace(&name).map_err(failed())?;
    if let Some(found) = mark::find(&client, &options).await.map_err(failed())? {
        let id = mark::backup_of(&found);
        return Err(BackupError::HalfRestored { name, id });
    }
    let is_settled = options.mode != Mode::Mixed || settle(&client).await;
    let has_log = options.mode != Mode::Eventual;
    let before_at = if has_log {
        newest(&client).await.map_err(failed())?
    } else {
        Revision::ZERO
    };
    let before = leases_of(&client, has_log).await.map_err(failed())?;
    let rows = transfer::rows(&client, ScanOptions::default(), &options).await;
    let mut rows = Box::pin(rows.map_err(|source| stopped("the first key", source))?);
    // With the first row the snapshot is chosen.
    let first = rows.next().await;
    let after = leases_of(&client, has_log).await.map_err(failed())?;
    let writer = KeysWriter {
        file: DataWriter::create(folder, format!("{name}.keys"))?,
        attachments: Arc::new(Attachments::new(&before, before_at, &after)),
        revision: before_at,
    };
    let rows = stream::iter(first).chain(rows);
    let (_, (keys, revision)) = transfer::export(writer, rows, observer).await?;
    let saved = SavedKeyspace {
        leases: write_leases(folder, &name, &[before, after])?,
        name,
        options,
        split,
        together: keyspace.together,
        revision,
        keys,
    };
    Ok(Saving { saved, is_settled })
}

fn stopped(at: &str, source: ClientError) -> TransferError {
    let name = at.to_owned();
    TransferError::Stopped { name, source }
}

/// An option that this program does not know must not be lost unsaid.
fn options_of(
    options: Option<v1::KeyspaceOptions>,
    split: &str,
) -> Result<(KeyspaceOptions, Splitting), ClientError> {
    let unknown = |problem: String| quorate_types::FieldError::new("options", problem);
    let options = from_wire(&options.unwrap_or_default(), KeyspaceOptions::default());
    let options = options.map_err(|error| unknown(error.to_string()))?;
    let split = match split {
        "" => Splitting::default(),
        split => {
            let parsed = split.parse::<Splitting>();
            parsed.map_err(|error| unknown(error.to_string()))?
        }
    };
    Ok((options, split))
}

/// Has the log commit what a majority of replicas knows of eventual writes. False: not all replicas answer,
/// so some of the last ones may be missing.
async fn settle(client: &Client) -> bool {
    let mut read = Levels::default().merged.0;
    read.token = SESSION_BEGIN;
    let scan = ScanOptions {
        keys_only: true,
        limit: 1,
        read,
        ..ScanOptions::default()
    };
    let Ok(seen) = client.scan(scan).await else {
        return false;
    };
    let token = seen.receipt.session_token;
    client
        .await_converged(token, Some(SETTLE_MAX))
        .await
        .is_ok()
}

/// A revision up to which all writes are committed.
async fn newest(client: &Client) -> Result<Revision, ClientError> {
    let scan = ScanOptions {
        keys_only: true,
        limit: 1,
        ..ScanOptions::default()
    };
    Ok(client.scan(scan).await?.at)
}

async fn leases_of(client: &Client, has_log: bool) -> Result<Vec<LeaseListed>, ClientError> {
    if has_log {
        client.leases().await
    } else {
        Ok(Vec::new())
    }
}

/// All leases that live, each once.
fn write_leases(
    folder: &Path,
    name: &str,
    lists: &[Vec<LeaseListed>],
) -> Result<Option<DataFile>, TransferError> {
    let living = lists
        .iter()
        .flatten()
        .filter_map(|lease| Some((lease.id, lease.ttl?)));
    let living: BTreeMap<_, _> = living.collect();
    if living.is_empty() {
        return Ok(None);
    }
    let mut file = DataWriter::create(folder, format!("{name}.leases"))?;
    for (lease, ttl) in living {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        file.line(&json!(SavedLease { lease, ttl_ms }))?;
    }
    file.finish().map(Some)
}

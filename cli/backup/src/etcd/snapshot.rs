//! Import from the output of `etcdctl snapshot save`: a bbolt file followed by its SHA-256. A
//! member's own `member/snap/db` is the same file without the checksum.

use std::fs::{File, TryLockError};
use std::io::{self, Read};
use std::path::Path;

use prost::Message;
use quorate_client::Admin;
use quorate_proto::etcd::mvccpb::KeyValue;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use super::bolt::Bolt;
use super::{ImportSummary, ImportTarget, begin, finish, to_saved_row};
use crate::{BackupError, Observer};

/// Length of a revision key: main revision, `_`, and sub-revision. A tombstone's key has one more
/// byte.
const REVISION_KEY_BYTES: usize = 17;
const READ_BYTES: u64 = 1 << 20;
/// The size of a bbolt file is a multiple of this, unless a checksum follows it.
const SECTOR_BYTES: u64 = 512;

/// A row of the bucket `lease`.
#[derive(Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    seconds: i64,
}

/// Whether the file has the magic number of an etcd snapshot.
pub fn is_snapshot(path: &Path) -> bool {
    path.is_file() && File::open(path).is_ok_and(|file| Bolt::has_magic(&file))
}

fn verify_checksum(mut file: &File) -> io::Result<()> {
    let mut remaining = file.metadata()?.len().saturating_sub(SHA256_OUTPUT_LEN as u64);
    let (mut hasher, mut bytes) = (Context::new(&SHA256), Vec::new());
    while remaining > 0 {
        bytes.resize(remaining.min(READ_BYTES) as usize, 0);
        file.read_exact(&mut bytes)?;
        hasher.update(&bytes);
        remaining -= bytes.len() as u64;
    }
    bytes.clear();
    file.read_to_end(&mut bytes)?;
    if bytes != hasher.finish().as_ref() {
        return Err(io::Error::other(
            "the trailing checksum that `etcdctl snapshot save` writes is missing or wrong",
        ));
    }
    Ok(())
}

fn parse_revision(key: &[u8]) -> io::Result<i64> {
    let main = key.first_chunk().ok_or_else(|| io::Error::other("a revision is truncated"))?;
    Ok(i64::from_be_bytes(*main))
}

/// Reads the compacted revision and the leases.
fn read_revision_and_leases(bolt: &Bolt) -> io::Result<(i64, Vec<(i64, i64)>)> {
    let (mut revision, mut leases) = (1, Vec::new());
    let mut rows = bolt.bucket("meta")?;
    while let Some((name, value)) = rows.next()? {
        if name.ends_with(b"CompactRev") {
            revision = revision.max(parse_revision(&value)?);
        }
    }
    let mut rows = bolt.bucket("lease")?;
    while let Some((_, value)) = rows.next()? {
        let Lease { id, seconds } = Lease::decode(value)?;
        leases.push((id, seconds));
    }
    Ok((revision, leases))
}

fn has_authentication(bolt: &Bolt) -> io::Result<bool> {
    let Some(mut rows) = bolt.optional_bucket("auth")? else { return Ok(false) };
    while let Some((name, value)) = rows.next()? {
        if name == "authEnabled" {
            return Ok(value[..] == [1]);
        }
    }
    Ok(false)
}

/// Opens a snapshot and verifies its checksum, if it has one.
fn open(path: &Path, allow_no_checksum: bool) -> Result<Bolt, BackupError> {
    let name = path.display();
    let corrupt = |error: io::Error| BackupError::corrupt(&name, error);
    let file = File::open(path).map_err(BackupError::external(format!("read {name}")))?;
    // etcd locks its database. Some file systems have no locks, so other errors are ignored.
    if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
        return Err(BackupError::refused(
            format!("{name} is in use by a running etcd"),
            "use --from-etcd, or import the output of `etcdctl snapshot save`",
        ));
    }
    let has_checksum = !file.metadata().map_err(corrupt)?.len().is_multiple_of(SECTOR_BYTES);
    if has_checksum {
        verify_checksum(&file).map_err(corrupt)?;
    }
    let bolt = Bolt::open(file).map_err(corrupt)?;
    if !has_checksum && !allow_no_checksum {
        return Err(BackupError::refused(
            format!("{name} lacks the checksum that `etcdctl snapshot save` appends"),
            "if it is a stopped member's `member/snap/db`, add --skip-hash-check; it lacks any writes \
             that this member had not applied",
        ));
    }
    Ok(bolt)
}

/// Imports a snapshot into a new or empty keyspace. With `allow_no_checksum`, the file may also be
/// the database of a stopped member.
///
/// # Errors
/// [`BackupError::Corrupt`], [`BackupError::Refused`], [`BackupError::Exists`]; or the cluster fails.
pub async fn import_snapshot(
    admin: &Admin,
    path: &Path,
    allow_no_checksum: bool,
    target: ImportTarget<'_>,
    observer: &dyn Observer,
) -> Result<ImportSummary, BackupError> {
    let corrupt = |error: io::Error| BackupError::corrupt(path.display(), error);
    let bolt = open(path, allow_no_checksum)?;
    let (mut revision, leases) = read_revision_and_leases(&bolt).map_err(corrupt)?;
    let mut rows = bolt.bucket("key").map_err(corrupt)?;
    let has_authentication = has_authentication(&bolt).map_err(corrupt)?;
    let mut loader = begin(admin, target, has_authentication, observer).await?;
    while let Some((name, value)) = rows.next().map_err(corrupt)? {
        let record = KeyValue::decode(value).map_err(|error| corrupt(error.into()))?;
        let mod_revision = parse_revision(&name).map_err(corrupt)?;
        revision = revision.max(mod_revision);
        loader
            .add(to_saved_row(KeyValue { mod_revision, ..record }, name.len() > REVISION_KEY_BYTES))
            .await?;
    }
    finish(loader, revision, &leases).await
}

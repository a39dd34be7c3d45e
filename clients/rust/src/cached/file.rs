//! The copy's file: loaded at startup and replaced atomically.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quorate_types::stable_hash;

use super::CachedError;
use super::snapshot::Snapshot;
use crate::atomic_file;

fn file_error(doing: &'static str, path: &Path, source: io::Error) -> CachedError {
    CachedError::File { doing, path: path.to_owned(), source }
}

/// Returns the file's path and the copy in it. A corrupt file, or one for another prefix, is
/// ignored. The endpoints identify the cluster, because nothing else is known while it is unreachable.
pub(super) async fn open(
    dir: PathBuf,
    mut endpoints: Vec<String>,
    keyspace: String,
    prefix: Bytes,
) -> Result<(Option<PathBuf>, Option<Snapshot>), CachedError> {
    endpoints.sort();
    endpoints.dedup();
    let cluster = stable_hash(endpoints.join(",").as_bytes());
    let name = format!("{keyspace}-{cluster:016x}-{:016x}.copy", stable_hash(&prefix));
    let path = dir.join(name);
    tokio::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&dir)
        .await
        .map_err(|error| file_error("create", &dir, error))?;
    if !tokio::fs::try_exists(&path).await.unwrap_or(true) {
        // Release 2 did not name the cluster. The first client that finds such a file, if any, takes it over.
        let unnamed = dir.join(format!("{keyspace}-{:016x}.copy", stable_hash(&prefix)));
        let _ = tokio::fs::rename(unnamed, &path).await;
    }
    let copy = match tokio::fs::read(&path).await {
        Ok(bytes) => Snapshot::decode(&bytes.into()).ok(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(file_error("read", &path, error)),
    };
    let copy = copy.filter(|copy| copy.keyspace == keyspace && copy.prefix == prefix);
    Ok((Some(path), copy))
}

/// Replaces the file durably. Only its owner can read it, because it may contain secrets.
pub(crate) fn write_blocking(path: &Path, copy: &Snapshot) -> Result<(), CachedError> {
    atomic_file::replace(path, &copy.encode(), Some(Permissions::from_mode(0o600)))
        .map_err(|error| file_error("write", path, error))
}

/// Runs [`write_blocking`] on another thread.
pub(crate) async fn write(path: PathBuf, copy: Arc<Snapshot>) -> Result<(), CachedError> {
    let target = path.clone();
    tokio::task::spawn_blocking(move || write_blocking(&target, &copy))
        .await
        .unwrap_or_else(|error| Err(file_error("write", &path, io::Error::other(error))))
}

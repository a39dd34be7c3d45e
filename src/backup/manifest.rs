//! What a backup says of itself: its manifest, which is written last and as a whole. A folder without one
//! is no backup.
//!
//! Not here: the files that it names (see `data`).

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use quorate_client::atomic_file;
use quorate_types::{KeyspaceOptions, Revision, Splitting, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::error::BackupError;
use crate::transfer::TransferError;

/// The format that is written. Readers know it and all before it.
const FORMAT: u64 = 1;
const MANIFEST: &str = "manifest.json";
/// Stands in the place of the manifest's own hash while that is computed.
const NO_HASH: &str = "0000000000000000000000000000000000000000000000000000000000000000";
/// Backups that may begin within one second.
const SAME_SECOND_MAX: u32 = 100;

/// What a backup has.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// See `FORMAT`.
    pub format: u64,
    /// The name of its folder.
    pub id: String,
    /// When it was begun.
    pub begun_at: Timestamp,
    /// The name of the cluster that it is of.
    pub cluster: String,
    /// The version of the program that made it.
    pub program: String,
    /// By name.
    pub keyspaces: Vec<SavedKeyspace>,
    /// What the cluster has and the backup has not, in words.
    pub left_out: Vec<String>,
    /// Of the manifest's text, with zeros in the place of this hash.
    sha256: String,
}

/// A keyspace in a backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedKeyspace {
    /// Its name.
    pub name: String,
    /// Its options, schemas and quotas included.
    pub options: KeyspaceOptions,
    /// Who cuts its ranges in two.
    pub split: Splitting,
    /// The separator of keys that stay in one range; empty: none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub together: String,
    /// No key of it has a later one; zero: the keyspace has no log.
    pub revision: Revision,
    /// Its keys.
    pub keys: DataFile,
    /// Its leases; none: it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leases: Option<DataFile>,
}

/// A data file, as it must be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataFile {
    /// In the backup's folder.
    pub name: String,
    /// One key or lease a line.
    pub lines: u64,
    /// Its length.
    pub bytes: u64,
    /// Of all its bytes, in hexadecimal digits.
    pub sha256: String,
}

/// A folder among backups.
#[derive(Debug)]
pub enum Found {
    /// A backup.
    Whole(Manifest),
    /// One that was broken off, or is being made.
    Unfinished(PathBuf),
    /// One whose manifest cannot be used.
    Damaged(BackupError),
}

impl Manifest {
    pub(super) fn new(folder: &Folder, begun_at: Timestamp, cluster: String) -> Self {
        Self {
            format: FORMAT,
            id: folder.id.clone(),
            begun_at,
            cluster,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            keyspaces: Vec::new(),
            left_out: Vec::new(),
            sha256: NO_HASH.to_owned(),
        }
    }

    /// Reads the manifest of a backup's folder.
    fn read(folder: &Path) -> Result<Self, BackupError> {
        let path = folder.join(MANIFEST);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let path = folder.to_owned();
                return Err(BackupError::Unfinished { path });
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let problem = "it is no text".to_owned();
                return Err(BackupError::Damaged { path, problem });
            }
            Err(error) => return Err(TransferError::file("read", path, error).into()),
        };
        Self::parse(&text, &path)
    }

    fn parse(text: &str, path: &Path) -> Result<Self, BackupError> {
        let damaged = |problem: String| BackupError::Damaged {
            path: path.to_owned(),
            problem,
        };
        let value: Value =
            serde_json::from_str(text).map_err(|error| damaged(error.to_string()))?;
        let told = value["sha256"].as_str().unwrap_or_default();
        if told.len() != NO_HASH.len() || sha256(&with_hash(text, told, NO_HASH)) != told {
            return Err(damaged("its checksum is wrong".to_owned()));
        }
        let format = value["format"].as_u64().unwrap_or_default();
        if format > FORMAT {
            return Err(BackupError::Later {
                path: path.to_owned(),
                format,
                known: FORMAT,
            });
        }
        serde_json::from_value(value).map_err(|error| damaged(error.to_string()))
    }

    /// Its text, with its hash in it.
    fn seal(&mut self) -> Result<String, serde_json::Error> {
        NO_HASH.clone_into(&mut self.sha256);
        let text = serde_json::to_string_pretty(self)? + "\n";
        self.sha256 = sha256(&text);
        Ok(with_hash(&text, NO_HASH, &self.sha256))
    }
}

/// The manifest with another hash of its own, which stands last in it.
fn with_hash(text: &str, old: &str, new: &str) -> String {
    match text.rsplit_once(old) {
        Some((before, behind)) => [before, new, behind].concat(),
        None => text.to_owned(),
    }
}

fn sha256(text: &str) -> String {
    hexadecimal(Sha256::new_with_prefix(text))
}

/// A hash in hexadecimal digits.
pub(super) fn hexadecimal(hash: Sha256) -> String {
    let digest = hash.finalize();
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The folder of a backup that is being made. Dropped before its end, it leaves nothing behind.
#[derive(Debug)]
pub(super) struct Folder {
    id: String,
    pub(super) path: PathBuf,
    is_whole: bool,
}

impl Folder {
    /// Makes a folder among the backups in `dir`, named by the time.
    pub(super) fn begin(dir: &Path, now: Timestamp) -> Result<Self, BackupError> {
        fs::create_dir_all(dir).map_err(|error| TransferError::file("create", dir, error))?;
        let second = now.to_rfc3339();
        let second = second.split('.').next().unwrap_or(&second);
        let stamp: String = second.chars().filter(|c| !matches!(c, '-' | ':')).collect();
        for number in 1.. {
            let id = match number {
                1 => format!("{stamp}Z"),
                _ => format!("{stamp}Z-{number}"),
            };
            let path = dir.join(&id);
            match fs::create_dir(&path) {
                Ok(()) => {
                    let is_whole = false;
                    return Ok(Self { id, path, is_whole });
                }
                Err(error)
                    if error.kind() == io::ErrorKind::AlreadyExists && number < SAME_SECOND_MAX => {
                }
                Err(error) => return Err(TransferError::file("create", path, error).into()),
            }
        }
        unreachable!("the last number ends in one way or the other")
    }

    /// Makes it a backup: all its files are on the disk by now.
    pub(super) fn finish(mut self, manifest: &mut Manifest) -> Result<(), BackupError> {
        let path = self.path.join(MANIFEST);
        let failed = |error| TransferError::file("write", &path, error);
        let text = manifest.seal().map_err(|error| failed(error.into()))?;
        atomic_file::replace(&path, text.as_bytes(), None).map_err(failed)?;
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let synced = File::open(dir.unwrap_or(Path::new("."))).and_then(|dir| dir.sync_all());
        synced.map_err(failed)?;
        self.is_whole = true;
        Ok(())
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if !self.is_whole {
            // Best effort: without a manifest it is no backup.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// All backups in a folder, the oldest first.
///
/// # Errors
///
/// [`BackupError::Transfer`] where the folder cannot be read.
pub fn list(dir: &Path) -> Result<Vec<Found>, BackupError> {
    let failed = |error| TransferError::file("read", dir, error);
    let mut folders = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.path().is_dir() {
            folders.push(entry.path());
        }
    }
    folders.sort();
    let found = folders
        .into_iter()
        .map(|folder| match Manifest::read(&folder) {
            Ok(manifest) => Found::Whole(manifest),
            Err(BackupError::Unfinished { path }) => Found::Unfinished(path),
            Err(error) => Found::Damaged(error),
        });
    Ok(found.collect())
}

/// One backup by its id; without one the latest that is whole.
///
/// # Errors
///
/// [`BackupError::NotFound`], [`BackupError::Unfinished`], [`BackupError::Damaged`].
pub fn choose(dir: &Path, id: Option<&str>) -> Result<Manifest, BackupError> {
    let not_found = |what: &str| BackupError::NotFound {
        what: what.to_owned(),
        dir: dir.to_owned(),
    };
    if let Some(id) = id {
        let is_name = !id.is_empty() && id.bytes().all(|byte| byte != b'/') && !id.starts_with('.');
        return match dir.join(id) {
            folder if is_name && folder.is_dir() => Manifest::read(&folder),
            _ => Err(not_found(id)),
        };
    }
    let whole = list(dir)?.into_iter().filter_map(|found| match found {
        Found::Whole(manifest) => Some(manifest),
        Found::Unfinished(_) | Found::Damaged(_) => None,
    });
    whole
        .max_by_key(|manifest| manifest.begun_at)
        .ok_or_else(|| not_found("that is whole"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn made(dir: &Path, at: u64) -> Manifest {
        let folder = Folder::begin(dir, Timestamp(at)).unwrap();
        let mut manifest = Manifest::new(&folder, Timestamp(at), "c".to_owned());
        folder.finish(&mut manifest).unwrap();
        manifest
    }

    #[test]
    fn the_latest_that_is_whole_is_chosen() {
        let dir = tempfile::tempdir().unwrap();
        let first = made(dir.path(), 1_000_000);
        let second = made(dir.path(), 1_000_001);
        assert_eq!(first.id, "19700101T000001Z");
        assert_eq!(second.id, "19700101T000001Z-2");
        fs::create_dir(dir.path().join("20990101T000000Z")).unwrap();
        assert_eq!(choose(dir.path(), None).unwrap(), second);
        assert_eq!(choose(dir.path(), Some(&first.id)).unwrap(), first);
        let unfinished = choose(dir.path(), Some("20990101T000000Z")).unwrap_err();
        assert!(matches!(unfinished, BackupError::Unfinished { .. }));
        for id in ["none", "..", ".", "", "a/b"] {
            let error = choose(dir.path(), Some(id)).unwrap_err();
            assert!(matches!(error, BackupError::NotFound { .. }), "{id}");
        }
    }

    #[test]
    fn a_folder_that_is_given_up_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        drop(Folder::begin(dir.path(), Timestamp(7)).unwrap());
        assert!(list(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn any_change_of_a_manifest_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let manifest = made(dir.path(), 1_000_000);
        let path = dir.path().join(&manifest.id).join(MANIFEST);
        let text = fs::read(&path).unwrap();
        for at in 0..text.len() {
            let mut changed = text.clone();
            changed[at] ^= 1;
            fs::write(&path, changed).unwrap();
            let error = choose(dir.path(), Some(&manifest.id)).unwrap_err();
            assert!(
                matches!(error, BackupError::Damaged { .. }),
                "{at}: {error}"
            );
        }
    }

    #[test]
    fn a_later_format_is_refused_by_its_number() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::begin(dir.path(), Timestamp(7)).unwrap();
        let mut manifest = Manifest::new(&folder, Timestamp(7), "c".to_owned());
        manifest.format = FORMAT + 1;
        let id = manifest.id.clone();
        folder.finish(&mut manifest).unwrap();
        let error = choose(dir.path(), Some(&id)).unwrap_err();
        assert!(
            matches!(error, BackupError::Later { format: 2, .. }),
            "{error}"
        );
    }
}

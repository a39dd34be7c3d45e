//! The backups in one location: naming, reading and deleting them. Needs no cluster.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use futures::{Stream, StreamExt, stream};
use prost::Message;
use quorate_proto::internal::{Chunk, ChunkRef, Draft, Manifest};
use quorate_proto::v1::SavedCatalog;
use quorate_types::Timestamp;
use quorate_types::hex;

use crate::BackupError;
use crate::envelope::{self, Key};
use crate::store::Store;

const MANIFEST: &str = ".manifest";
const CHUNK: &str = ".rows";
const DRAFT: &str = "draft";
/// Maximum number of concurrent requests for small objects.
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// The pattern of a backup ID. Each 0 stands for a digit.
const ID_PATTERN: &str = "00000000T000000.000000Z";

/// A directory or bucket that holds backups.
pub struct Archive {
    store: Store,
    key: Option<Key>,
}

/// A backup as of its last pass.
#[derive(Clone, Debug)]
pub struct Backup {
    /// The backup's ID, which is its start time.
    pub id: String,
    /// The latest manifest, which lists the restorable time spans.
    pub last: Manifest,
    /// The saved catalog, which lists the keyspaces in the backup.
    pub catalog: SavedCatalog,
}

/// A backup's ID and the result of reading it. `None` if its first pass has not finished.
pub type BackupListing = (String, Result<Option<Backup>, BackupError>);

/// Formats a time as a backup ID. IDs sort chronologically.
pub(crate) fn backup_id_at(time: Timestamp) -> String {
    time.to_rfc3339().replace(['-', ':'], "")
}

/// Whether a name has the form of a backup ID.
pub(crate) fn is_backup_id(name: &str) -> bool {
    name.replace(|character: char| character.is_ascii_digit(), "0") == ID_PATTERN
}

/// Splits a list that is not empty into its best backup for `keyspaces` (all if empty), and the
/// others, best first.
pub(crate) fn take_best(mut backups: Vec<Backup>, keyspaces: &[&String]) -> (Backup, Vec<Backup>) {
    let has_all = |chosen: &[String]| {
        chosen.is_empty()
            || !keyspaces.is_empty() && keyspaces.iter().all(|name| chosen.contains(name))
    };
    backups.sort_by_key(|backup| Reverse((has_all(&backup.last.chosen), backup.last.through)));
    (backups.remove(0), backups)
}

fn manifest_name(id: &str, number: u64) -> String {
    format!("{id}/{number:010}{MANIFEST}")
}

impl Archive {
    /// Opens a directory, or an `s3://`, `gs://` or `az://` URL. If `create_dir` is set, creates a
    /// missing directory.
    ///
    /// # Errors
    /// The location cannot be used.
    pub fn open(url: &str, key: Option<Key>, create_dir: bool) -> Result<Archive, BackupError> {
        Ok(Archive { store: Store::open(url, create_dir)?, key })
    }

    /// Creates an empty, unencrypted archive in memory, for deterministic simulations.
    pub fn in_memory() -> Archive {
        Archive { store: Store::in_memory(), key: None }
    }

    /// The archive's path or URL.
    pub fn url(&self) -> &str {
        &self.store.url
    }

    /// Reads an object and returns it with its checksum, or `None` if it does not exist.
    async fn read<M: Message + Default>(
        &self,
        name: &str,
    ) -> Result<Option<(M, String)>, BackupError> {
        let Some(sealed) = self.store.get(name).await? else {
            return Ok(None);
        };
        let message = M::decode(envelope::open(name, &sealed, self.key.as_ref())?)
            .map_err(|error| BackupError::corrupt(name, error))?;
        Ok(Some((message, envelope::checksum_hex(&sealed))))
    }

    fn sealed(&self, name: &str, message: &impl Message) -> bytes::Bytes {
        envelope::seal(name, message.encode_to_vec(), self.key.as_ref())
    }

    pub(crate) async fn manifest(&self, id: &str, number: u64) -> Result<Manifest, BackupError> {
        let name = manifest_name(id, number);
        match self.read::<Manifest>(&name).await? {
            Some((manifest, _)) if manifest.number == number => Ok(manifest),
            Some(_) => Err(BackupError::corrupt(name, "does not match the expected object")),
            None => Err(BackupError::corrupt(name, "the object is missing")),
        }
    }

    /// Streams a backup's manifests in order, up to and including number `last`.
    pub(crate) fn manifests<'a>(
        &'a self,
        id: &'a str,
        last: u64,
    ) -> impl Stream<Item = Result<Manifest, BackupError>> + 'a {
        // Complete each group of requests, so that none is left suspended while the consumer works.
        let groups = stream::iter(0..=last).chunks(CONCURRENT_REQUESTS_MAX);
        let read = groups.then(move |numbers| {
            futures::future::join_all(numbers.into_iter().map(|number| self.manifest(id, number)))
        });
        read.flat_map(stream::iter)
    }

    pub(crate) async fn chunk(&self, id: &str, chunk: &ChunkRef) -> Result<Chunk, BackupError> {
        let name = format!("{id}/{}", chunk.name);
        match self.read(&name).await? {
            Some((found, checksum)) if checksum == chunk.sha256 => Ok(found),
            Some(_) => Err(BackupError::corrupt(name, "does not match the expected object")),
            None => Err(BackupError::corrupt(name, "the object is missing")),
        }
    }

    pub(crate) async fn add_chunk(
        &self,
        id: &str,
        pass: u64,
        chunk: &Chunk,
    ) -> Result<ChunkRef, BackupError> {
        let name = format!("{pass:010}-{}{CHUNK}", hex::encode(&envelope::random::<12>()));
        let path = format!("{id}/{name}");
        let sealed = self.sealed(&path, chunk);
        let sha256 = envelope::checksum_hex(&sealed);
        self.store.put(&path, sealed).await?;
        let keyspaces: BTreeSet<u64> =
            chunk.items.iter().filter_map(|item| Some(item.part?.incarnation)).collect();
        Ok(ChunkRef { sha256, name, incarnations: keyspaces.into_iter().collect() })
    }

    /// Writes a manifest, which commits its pass.
    pub(crate) async fn add_manifest(
        &self,
        id: &str,
        manifest: &Manifest,
    ) -> Result<(), BackupError> {
        let name = manifest_name(id, manifest.number);
        self.store.create(&name, self.sealed(&name, manifest)).await
    }

    /// Reads the progress of an interrupted pass. A corrupt draft is ignored, which only repeats
    /// its work.
    pub(crate) async fn draft(&self, id: &str) -> Result<Option<Draft>, BackupError> {
        match self.read(&format!("{id}/{DRAFT}")).await {
            Err(BackupError::Corrupt { .. }) => Ok(None),
            found => Ok(found?.map(|(draft, _)| draft)),
        }
    }

    pub(crate) async fn set_draft(
        &self,
        id: &str,
        draft: Option<&Draft>,
    ) -> Result<(), BackupError> {
        let name = format!("{id}/{DRAFT}");
        match draft {
            Some(draft) => self.store.put(&name, self.sealed(&name, draft)).await,
            None => self.store.delete(&name).await,
        }
    }

    /// Lists backup IDs, oldest first. Ignores names that are not backup IDs.
    pub(crate) async fn ids(&self) -> Result<Vec<String>, BackupError> {
        let mut names = self.store.list("").await?;
        names.retain(|name| is_backup_id(name));
        Ok(names)
    }

    /// Reads a backup's latest state. Returns `None` if it has no completed pass.
    pub(crate) async fn backup(&self, id: &str) -> Result<Option<Backup>, BackupError> {
        let names = self.store.list(id).await?;
        let numbers = names.iter().filter_map(|name| name.strip_suffix(MANIFEST)?.parse().ok());
        let Some(number) = numbers.max() else {
            return Ok(None);
        };
        let last = self.manifest(id, number).await?;
        let catalog = self.manifest(id, last.catalog_of).await?.catalog.unwrap_or_default();
        Ok(Some(Backup { id: id.to_owned(), last, catalog }))
    }

    /// All backups, the oldest first.
    ///
    /// # Errors
    /// The location cannot be listed.
    pub async fn list(&self) -> Result<Vec<BackupListing>, BackupError> {
        let mut listed = Vec::new();
        for id in self.ids().await? {
            let found = self.backup(&id).await;
            listed.push((id, found));
        }
        Ok(listed)
    }

    /// Selects a backup that can restore `at`: the one with `id` if given, otherwise the one with
    /// the latest restore point. Prefers backups that contain `keyspaces` (all keyspaces if empty).
    ///
    /// # Errors
    /// [`BackupError::NotFound`] names the nearest restore point. An unreadable backup is skipped
    /// only if a suitable backup was started after it.
    pub async fn choose(
        &self,
        id: Option<&str>,
        at: Option<Timestamp>,
        keyspaces: &[&String],
    ) -> Result<Backup, BackupError> {
        let (best, _others) = take_best(self.candidates(id, at).await?, keyspaces);
        Ok(best)
    }

    /// The backups that can restore `at`, or only the one with `id`. Never empty. Fails like
    /// [`Archive::choose`].
    pub(crate) async fn candidates(
        &self,
        id: Option<&str>,
        at: Option<Timestamp>,
    ) -> Result<Vec<Backup>, BackupError> {
        let (mut restore_points, mut candidates) = (Vec::new(), Vec::new());
        for backup_id in
            self.ids().await?.iter().rev().filter(|backup_id| id.is_none_or(|id| id == *backup_id))
        {
            let found = match self.backup(backup_id).await {
                Err(BackupError::Corrupt { .. } | BackupError::Refused { .. })
                    if !candidates.is_empty() =>
                {
                    None
                }
                found => found?,
            };
            let Some(backup) = found else { continue };
            let spans = &backup.last.spans;
            restore_points.extend(spans.iter().flat_map(|span| [span.from, span.through]));
            if at.is_none_or(|at| {
                spans.iter().any(|span| (span.from..=span.through).contains(&at.0))
            }) {
                candidates.push(backup);
            }
        }
        if !candidates.is_empty() {
            return Ok(candidates);
        }
        let url = self.url();
        let nearest = at.and_then(|at| {
            Some((at, restore_points.into_iter().min_by_key(|point| point.abs_diff(at.0))?))
        });
        Err(match nearest {
            Some((at, nearest)) => BackupError::NotFound {
                problem: format!("no backup in {url} covers {}", at.to_rfc3339()),
                hint: format!(
                    "the nearest restore point is --at {}; `quorate backup describe {url}` lists them all",
                    Timestamp(nearest).to_rfc3339()
                ),
            },
            None => BackupError::NotFound {
                problem: format!("no backup {} in {url}", id.unwrap_or("found")),
                hint: format!(
                    "`quorate backup list {url}` lists the backups; `quorate import` reads the .keys files of format 1"
                ),
            },
        })
    }

    /// Lists the backups with no restore point at or after `before`, except the newest backup of
    /// each cluster and keyspace selection, and the newest one that omits nothing.
    ///
    /// # Errors
    /// The location cannot be read. Corrupt backups are not an error, and never expire.
    pub async fn expired(&self, before: Timestamp) -> Result<Vec<String>, BackupError> {
        let (mut complete, mut expired) = (Vec::new(), Vec::new());
        for (id, found) in self.list().await?.into_iter().rev() {
            match found {
                Ok(Some(backup)) => complete.push(backup),
                // Unless a later backup is complete, this one may still be in progress.
                Ok(None) if !complete.is_empty() && id < backup_id_at(before) => expired.push(id),
                Ok(None) | Err(BackupError::Corrupt { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        complete.sort_by_key(|backup| backup.last.through);
        let (mut seen_selections, mut whole_selections) = (BTreeSet::new(), BTreeSet::new());
        for Backup { id, last, catalog } in complete.into_iter().rev() {
            let selection = (catalog.cluster_id, last.chosen);
            let is_newest_whole =
                last.left_out.is_empty() && whole_selections.insert(selection.clone());
            if !seen_selections.insert(selection)
                && !is_newest_whole
                && last.through.saturating_sub(last.lead) < before.0
            {
                expired.push(id);
            }
        }
        Ok(expired)
    }

    /// Deletes a backup, newest pass first, so that the remainder is restorable after an
    /// interruption.
    ///
    /// # Errors
    /// Listing or deleting objects fails.
    pub async fn remove(&self, id: &str) -> Result<(), BackupError> {
        let names = self.store.list(id).await?;
        for kind in [DRAFT, MANIFEST, CHUNK] {
            for name in names.iter().rev().filter(|name| name.ends_with(kind)) {
                self.store.delete(&format!("{id}/{name}")).await?;
            }
        }
        Ok(())
    }
}

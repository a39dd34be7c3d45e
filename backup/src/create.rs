//! Schedules passes: chooses the backup to append to, the revision of each pass, and the interval.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::try_join_all;
use quorate_client::Admin;
use quorate_proto::internal::{Draft, Manifest, TimeSpan};
use quorate_proto::v1::{self, SavedCatalog};
use quorate_types::{Reason, Timestamp, chain, stable_hash};
use tokio::time::{Instant, sleep, sleep_until};

use crate::archive::id_at;
use crate::cluster::{patiently, survey};
use crate::pass::{Pass, RANGES_AT_ONCE, Seen, parts};
use crate::{Archive, Backup, BackupError, Observer};

/// How often to tell the cluster which history to retain.
const KEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum time for ranges without history to start retaining it.
const HISTORY_BEGIN: Duration = Duration::from_millis(500);
/// Maximum attempts at a pass when the cluster or the backup changes concurrently.
const ATTEMPTS_MAX: u32 = 8;
/// A continuous backup reports its lag when it exceeds this.
const LAG_TOLD: Duration = Duration::from_secs(10);

/// Backs up one cluster to one location.
pub struct Saver<'a> {
    /// The client for the cluster to back up.
    pub admin: Admin,
    /// The backup location.
    pub archive: &'a Archive,
    /// The keyspaces to back up, sorted. Empty means all.
    pub keyspaces: Vec<String>,
    /// The read rate limit. 0 means unlimited.
    pub bytes_per_second: u64,
    /// The age at which a new full backup is started instead of appending to the last one.
    pub full_every: Duration,
    /// Receives progress reports and warnings.
    pub observer: &'a dyn Observer,
}

/// The result of [`Saver::create`].
#[derive(Debug)]
pub struct Saved {
    /// The backup, including the new pass.
    pub backup: Backup,
    /// The backup's previous last pass, or `None` if the backup is new.
    pub before: Option<Manifest>,
}

/// A backup that passes are being appended to.
#[derive(Default)]
struct Growing {
    id: String,
    cluster_id: u64,
    backup: Option<Backup>,
    draft: Option<Draft>,
    /// `None` if the last pass was not made by this process.
    seen: Option<Seen>,
    kept: v1::KeepHistoryRequest,
    kept_at: Option<Instant>,
}

impl Saver<'_> {
    /// Saves every write acknowledged before the call: incrementally if there is a recent backup of
    /// the same keyspaces, otherwise in full. Resumes an interrupted call.
    ///
    /// # Errors
    /// See [`BackupError`]. Existing backups are unaffected.
    pub async fn create(&self) -> Result<Saved, BackupError> {
        let mut growing = self.find(self.full_every, "create").await?;
        let before = growing.backup.as_ref().map(|backup| backup.last.clone());
        if growing.draft.is_some() {
            self.add_pass(&mut growing).await?;
            growing.seen = None;
        }
        let backup = self.add_pass(&mut growing).await?;
        self.release(growing).await;
        Ok(Saved { backup, before })
    }

    /// Appends a pass at the interval `every` until the future is dropped. After the first
    /// successful pass, it survives failures of the cluster and of the backup location.
    ///
    /// # Errors
    /// The first pass fails, or a later one fails with a permanent error.
    pub async fn follow(&self, every: Duration) -> Result<Infallible, BackupError> {
        let mut growing = self.find(self.full_every, "follow").await?;
        let mut backup = self.add_pass(&mut growing).await?;
        loop {
            let from = Timestamp(backup.last.through).to_rfc3339();
            self.observer.remark(&format!(
                "following: backup {} can restore any time since {from}",
                backup.id
            ));
            let begun = backup.last.spans.first().map_or(0, |span| span.from);
            let age = Duration::from_micros(backup.last.through.saturating_sub(begun));
            // Keep appending to the old backup until the new one has caught up.
            let next = tokio::select! {
                error = self.keep_up(&mut growing, every) => return Err(error),
                next = self.successor(self.full_every.saturating_sub(age).max(every)) => next,
            };
            self.release(growing).await;
            (growing, backup) = next;
        }
    }

    async fn keep_up(&self, growing: &mut Growing, every: Duration) -> BackupError {
        let mut begun = Instant::now();
        // The last pass reflects the state at its start, so its duration counts as lag.
        let took = growing.backup.as_ref().map_or(0, |backup| {
            backup.last.ended.saturating_sub(backup.last.through)
        });
        let mut saved_at = begun
            .checked_sub(Duration::from_micros(took))
            .unwrap_or(begun);
        loop {
            sleep_until(begun + every).await;
            begun = Instant::now();
            let added = self.add_pass(growing).await;
            let lag = saved_at.elapsed().as_secs();
            match added {
                Ok(_) => {
                    if lag > LAG_TOLD.max(2 * every).as_secs() {
                        self.observer
                            .remark(&format!("the backup was {lag} s behind"));
                    }
                    saved_at = begun;
                }
                Err(error) if may_pass(&error) => self
                    .observer
                    .remark(&format!("{}; {lag} s behind, retrying", chain(&error))),
                Err(error) => return error,
            }
        }
    }

    /// Waits for `wait`, then starts a new backup. Retries until it succeeds.
    async fn successor(&self, mut wait: Duration) -> (Growing, Backup) {
        loop {
            sleep(wait).await;
            let made = async {
                let mut growing = self.find(Duration::ZERO, "follow").await?;
                self.add_pass(&mut growing).await?;
                let backup = self.add_pass(&mut growing).await?;
                Ok::<_, BackupError>((growing, backup))
            };
            match made.await {
                Ok(made) => return made,
                Err(error) => self
                    .observer
                    .remark(&format!("failed to start a new backup: {}", chain(&error))),
            }
            wait = KEEP_INTERVAL;
        }
    }

    /// Returns the newest backup of this cluster and these keyspaces if it is younger than
    /// `age_max` or unfinished, and otherwise a new one.
    async fn find(&self, age_max: Duration, role: &str) -> Result<Growing, BackupError> {
        let found = survey(&self.admin).await?;
        let (now, catalog) = (Timestamp(found.now), found.catalog.unwrap_or_default());
        if let Some(name) = self
            .keyspaces
            .iter()
            .find(|name| catalog.keyspaces.iter().all(|one| one.name != **name))
        {
            return Err(BackupError::NotFound {
                problem: format!("keyspace {name} not found"),
                hint: "`quorate keyspace list` lists the keyspaces".to_owned(),
            });
        }
        let mut growing = Growing {
            id: id_at(now),
            cluster_id: catalog.cluster_id,
            ..Growing::default()
        };
        // A cluster of the first release has no ID, so it cannot be matched to a backup.
        let is_ours = |pass: &Manifest, of: &SavedCatalog| {
            pass.chosen == self.keyspaces
                && of.cluster_id == catalog.cluster_id
                && of.cluster_id != 0
        };
        for id in self.archive.ids().await?.into_iter().rev() {
            let backup = match self.archive.backup(&id).await {
                Err(error @ BackupError::Damaged { .. }) => {
                    self.observer
                        .remark(&format!("{error}; starting a new backup"));
                    break;
                }
                found => found?,
            };
            let next = backup.as_ref().map_or(0, |backup| backup.last.number + 1);
            let is_next = |pass: &Manifest| {
                pass.number == next && pass.catalog.as_ref().is_some_and(|of| is_ours(pass, of))
            };
            let draft = self
                .archive
                .draft(&id)
                .await?
                .filter(|draft| draft.manifest.as_ref().is_some_and(is_next));
            if backup.as_ref().map_or(draft.is_some(), |backup| {
                is_ours(&backup.last, &backup.catalog)
            }) {
                if backup.is_none() || id > id_at(now.saturating_sub(age_max)) {
                    (growing.id, growing.backup, growing.draft) = (id, backup, draft);
                }
                break;
            }
        }
        growing.kept.holder = stable_hash(format!("{role} {}", growing.id).as_bytes());
        Ok(growing)
    }

    async fn add_pass(&self, growing: &mut Growing) -> Result<Backup, BackupError> {
        for _ in 1..ATTEMPTS_MAX {
            match self.try_pass(growing).await {
                Err(BackupError::Raced { .. }) => {
                    (growing.backup, growing.seen) = (self.archive.backup(&growing.id).await?, None)
                }
                Err(error)
                    if matches!(
                        error.reason(),
                        Some(Reason::RevisionCollected | Reason::KeyspaceNotFound)
                    ) =>
                {
                    sleep(HISTORY_BEGIN).await
                }
                done => return done,
            }
        }
        self.try_pass(growing).await
    }

    async fn try_pass(&self, growing: &mut Growing) -> Result<Backup, BackupError> {
        let begun = Instant::now();
        let mut draft = Draft {
            manifest: Some(self.begin(growing).await?),
            ..Draft::default()
        };
        let now = draft.manifest.as_ref().map_or(0, |pass| pass.through);
        if let Some(earlier) = growing.draft.take() {
            self.observer
                .remark(&format!("resuming interrupted backup {}", growing.id));
            draft = earlier;
        }
        let (before, seen) = (
            growing.backup.as_ref(),
            growing.seen.clone().unwrap_or_default(),
        );
        let (mut last, seen) = tokio::select! {
            read = Pass::run(self, &growing.id, before, draft, &seen) => read?,
            error = self.keep_keeping(&growing.kept) => return Err(error),
        };
        last.ended = Timestamp(now).saturating_add(begun.elapsed()).0;
        let through = last.through;
        match last.spans.last_mut() {
            Some(span) if last.floor <= span.through => span.through = through,
            Some(_) => last.spans.push(TimeSpan {
                from: last.floor,
                through,
            }),
            None => last.spans.push(TimeSpan {
                from: through,
                through,
            }),
        }
        let catalog = last.catalog.clone().unwrap_or_default();
        if let Some(same) = before.filter(|before| before.catalog == catalog) {
            (last.catalog, last.catalog_of) = (None, same.last.catalog_of);
        }
        self.archive.add_manifest(&growing.id, &last).await?;
        let backup = Backup {
            id: growing.id.clone(),
            last,
            catalog,
        };
        (growing.backup, growing.seen) = (Some(backup.clone()), Some(seen));
        if !backup.last.chunks.is_empty() {
            // Ignore failure: a leftover draft belongs to a committed pass and is skipped.
            let _ = self.archive.set_draft(&growing.id, None).await;
        }
        Ok(backup)
    }

    /// The manifest of the next pass, without its pages.
    async fn begin(&self, growing: &mut Growing) -> Result<Manifest, BackupError> {
        let found = survey(&self.admin).await?;
        let mut catalog = found.catalog.unwrap_or_default();
        if catalog.cluster_id != growing.cluster_id {
            return Err(BackupError::refused(
                "the cluster ID has changed since the backup started",
                "run the command again to back up the new cluster",
            ));
        }
        let before = growing.backup.as_ref().map(|backup| &backup.last);
        let number = before.map_or(0, |last| last.number + 1);
        let drafted = growing
            .draft
            .as_ref()
            .and_then(|draft| draft.manifest.as_ref());
        let needed = before.or(drafted).map_or(found.now, |pass| pass.through);
        let Manifest {
            through,
            spans,
            rows,
            bytes,
            ..
        } = before.cloned().unwrap_or_default();
        let mut pass = Manifest {
            number,
            spans,
            rows,
            bytes,
            catalog_of: number,
            through: found.now.max(through + 1),
            chosen: self.keyspaces.clone(),
            all_leases: growing.seen.is_none(),
            left_out: self.narrow(&mut catalog),
            ..Manifest::default()
        };
        let incarnations: Vec<u64> = catalog
            .keyspaces
            .iter()
            .map(|one| one.incarnation)
            .collect();
        let is_other = incarnations != growing.kept.incarnations;
        if is_other
            || growing
                .kept_at
                .is_none_or(|at| at.elapsed() >= KEEP_INTERVAL)
        {
            let kept = v1::KeepHistoryRequest {
                holder: growing.kept.holder,
                incarnations,
                from: needed,
            };
            self.keep(&kept).await?;
            (growing.kept, growing.kept_at) = (kept, Some(Instant::now()));
        }
        let has_none = |one: &v1::SavedKeyspace| {
            one.options
                .as_ref()
                .is_some_and(|options| options.history_ms == Some(0))
        };
        if is_other && catalog.keyspaces.iter().any(has_none) {
            sleep(HISTORY_BEGIN).await;
            pass.through = pass
                .through
                .max(Timestamp(found.now).saturating_add(HISTORY_BEGIN).0);
        }
        if growing.seen.is_none() {
            self.settle(&catalog, &mut pass).await?;
        }
        Ok(Manifest {
            catalog: Some(catalog),
            ..pass
        })
    }

    /// Reduces the catalog to the data to back up, and returns descriptions of anything that has to
    /// be omitted.
    fn narrow(&self, catalog: &mut SavedCatalog) -> Vec<String> {
        let mut left_out = Vec::new();
        if !self.keyspaces.is_empty() {
            catalog
                .keyspaces
                .retain(|one| self.keyspaces.contains(&one.name));
            catalog.users = None;
        } else if catalog.users.is_none() {
            left_out.push("users and roles: only a cluster-wide admin may read them".to_owned());
        }
        let closed = catalog.keyspaces.extract_if(.., |one| one.is_closed);
        left_out.extend(closed.map(|one| format!("keyspace {}: it is being restored", one.name)));
        left_out
    }

    /// Raises a pass's revision until it covers every acknowledged write, regardless of clock skew.
    async fn settle(&self, catalog: &SavedCatalog, pass: &mut Manifest) -> Result<(), BackupError> {
        let mut is_unsure = false;
        for some in parts(catalog).chunks(RANGES_AT_ONCE) {
            let asked = some.iter().map(|(_, read)| {
                let request = v1::SettleRequest {
                    keyspace: read.keyspace.clone(),
                    position: read.from.clone().unwrap_or_default().position,
                };
                patiently("reach all ranges", move || {
                    self.admin.settle(request.clone())
                })
            });
            for settled in try_join_all(asked).await? {
                pass.through = pass.through.max(settled.revision);
                is_unsure |= settled.is_unsure;
            }
        }
        pass.left_out.extend(is_unsure.then(|| "possibly the latest eventual writes: not all replicas have confirmed that they are committed".to_owned()));
        Ok(())
    }

    async fn keep(&self, request: &v1::KeepHistoryRequest) -> Result<(), BackupError> {
        patiently("retain history", || {
            self.admin.keep_history(request.clone())
        })
        .await
        .map(drop)
    }

    async fn keep_keeping(&self, request: &v1::KeepHistoryRequest) -> BackupError {
        loop {
            sleep(KEEP_INTERVAL).await;
            if let Err(error) = self.keep(request).await {
                return error;
            }
        }
    }

    async fn release(&self, growing: Growing) {
        // Ignore failure: the retention also expires by itself.
        let _ = self
            .admin
            .keep_history(v1::KeepHistoryRequest {
                incarnations: Vec::new(),
                ..growing.kept
            })
            .await;
    }
}

fn may_pass(error: &BackupError) -> bool {
    match error {
        BackupError::Client { source, .. } => !matches!(
            source.code(),
            tonic::Code::Unauthenticated | tonic::Code::PermissionDenied
        ),
        BackupError::Outside { .. } | BackupError::Raced { .. } => true,
        BackupError::Damaged { .. }
        | BackupError::NotFound { .. }
        | BackupError::Refused { .. }
        | BackupError::Exists { .. } => false,
    }
}

//! Schedules passes: chooses the backup to append to, the revision of each pass, and the interval.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::try_join_all;
use quorate_client::Admin;
use quorate_proto::internal::{Draft, Manifest, TimeSpan};
use quorate_proto::v1::{self, SavedCatalog};
use quorate_types::{Mode, Reason, Timestamp, chain, stable_hash};
use tokio::time::{Instant, sleep, sleep_until};

use crate::archive::backup_id_at;
use crate::cluster::{keyspace_options, survey, with_reported_retries, with_retries};
use crate::collisions::Collisions;
use crate::digest_scan::DigestScan;
use crate::pass::{CONCURRENT_RANGES_MAX, Pass, ReplicaCursors, note_missing_writes, parts};
use crate::{Archive, Backup, BackupError, Observer};

/// How often to tell the cluster which history to retain.
const RETENTION_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum time for ranges without history to start retaining it.
const HISTORY_START_DELAY: Duration = Duration::from_millis(500);
/// Maximum time to wait for stand-ins to hand off the eventual writes that they have acknowledged.
const HINTS_WAIT_MAX: Duration = Duration::from_secs(10);
const HINTS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum attempts at a pass when the cluster or the backup changes concurrently.
const ATTEMPTS_MAX: u32 = 8;
/// A continuous backup reports its lag when it exceeds this.
const LAG_WARN_THRESHOLD: Duration = Duration::from_secs(10);
/// A continuous backup pauses between two digest scans for this many intervals, or for `SCAN_PAUSE_FACTOR`
/// times the duration of the last scan if that is longer.
const PASSES_BETWEEN_SCANS: u32 = 10;
const SCAN_PAUSE_FACTOR: u32 = 100;

/// Backs up one cluster to one location.
pub struct BackupWriter<'a> {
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

/// The result of [`BackupWriter::create`].
#[derive(Debug)]
pub struct BackupResult {
    /// The backup, including the new pass.
    pub backup: Backup,
    /// The backup's previous last pass, or `None` if the backup is new.
    pub previous: Option<Manifest>,
}

/// A backup that passes are being appended to.
#[derive(Default)]
struct ActiveBackup {
    id: String,
    cluster_id: u64,
    backup: Option<Backup>,
    draft: Option<Draft>,
    /// `None` if the last pass was not made by this process.
    cursors: Option<ReplicaCursors>,
    retention: v1::KeepHistoryRequest,
    retention_sent_at: Option<Instant>,
    /// The scan that runs between passes. The first pass after its end records the result.
    scan: Option<DigestScan>,
}

impl BackupWriter<'_> {
    /// Saves every write acknowledged before the call: incrementally if there is a recent backup of
    /// the same keyspaces, otherwise in full. Resumes an interrupted call.
    ///
    /// # Errors
    /// See [`BackupError`]. Existing backups are unaffected.
    pub async fn create(&self) -> Result<BackupResult, BackupError> {
        let mut active = self.find_or_create(self.full_every, "create").await?;
        let previous = active.backup.as_ref().map(|backup| backup.last.clone());
        if active.draft.is_some() {
            self.add_pass(&mut active).await?;
            active.cursors = None;
        }
        let backup = self.add_pass(&mut active).await?;
        self.release_retention(active).await;
        Ok(BackupResult { backup, previous })
    }

    /// Checks that the caller may read the users, unless only some keyspaces are backed up.
    ///
    /// # Errors
    /// [`BackupError::Refused`], or the cluster does not respond.
    pub async fn check_includes_users(&self) -> Result<(), BackupError> {
        let catalog = survey(&self.admin).await?.catalog.unwrap_or_default();
        if self.keyspaces.is_empty() && catalog.users.is_none() {
            return Err(BackupError::refused(
                "the backup would lack the users and roles: only a cluster-wide admin may read them",
                "run `quorate role grant ROLE --all-keyspaces admin`, or omit them with --allow-incomplete",
            ));
        }
        Ok(())
    }

    /// Appends a pass at the interval `every` until the future is dropped. After the first
    /// successful pass, it survives failures of the cluster and of the backup location.
    ///
    /// # Errors
    /// The first pass fails, or a later one fails with a permanent error.
    pub async fn follow(&self, every: Duration) -> Result<Infallible, BackupError> {
        let mut active = self.find_or_create(self.full_every, "follow").await?;
        let mut backup = self.add_pass(&mut active).await?;
        loop {
            let from = Timestamp(backup.last.through).to_rfc3339();
            self.observer.on_message(&format!(
                "following: backup {} can restore any time since {from}",
                backup.id
            ));
            for item in &backup.last.left_out {
                self.observer.on_message(&format!("not included so far: {item}"));
            }
            let started = backup.last.spans.first().map_or(0, |span| span.from);
            let age = Duration::from_micros(backup.last.through.saturating_sub(started));
            // Keep appending to the old backup until the new one has caught up.
            let next = tokio::select! {
                error = self.append_passes(&mut active, every) => return Err(error),
                next = self.start_next_backup(self.full_every.saturating_sub(age).max(every)) => next,
            };
            self.release_retention(active).await;
            (active, backup) = next;
        }
    }

    async fn append_passes(&self, active: &mut ActiveBackup, every: Duration) -> BackupError {
        let mut started = Instant::now();
        // The last pass reflects the state at its start, so its duration counts as lag.
        let duration_us = active
            .backup
            .as_ref()
            .map_or(0, |backup| backup.last.ended.saturating_sub(backup.last.through));
        let mut saved_at =
            started.checked_sub(Duration::from_micros(duration_us)).unwrap_or(started);
        let pause_min = every.saturating_mul(PASSES_BETWEEN_SCANS);
        let (mut scanned_at, mut scan_time) = (started, Duration::ZERO);
        loop {
            if let Some(backup) = &active.backup
                && active.scan.is_none()
                && scanned_at.elapsed() >= pause_min.max(scan_time * SCAN_PAUSE_FACTOR)
            {
                active.scan = DigestScan::new(&backup.catalog, backup.last.through).ok();
                scan_time = Duration::ZERO;
            }
            if let Some(scan) = &mut active.scan {
                scan_time += self.advance_scan(scan, started + every).await;
                scanned_at = Instant::now();
            }
            sleep_until(started + every).await;
            started = Instant::now();
            let added = self.add_pass(active).await;
            let lag = saved_at.elapsed().as_secs();
            match added {
                Ok(_) => {
                    if lag > LAG_WARN_THRESHOLD.max(2 * every).as_secs() {
                        self.observer.on_message(&format!("the backup was {lag} s behind"));
                    }
                    saved_at = started;
                }
                Err(error) if is_transient(&error) => self
                    .observer
                    .on_message(&format!("{}; {lag} s behind, retrying", chain(&error))),
                Err(error) => return error,
            }
        }
    }

    /// Reads at least one page of a digest scan, and more until the next pass is due. Returns the time that
    /// the successful reads took.
    async fn advance_scan(&self, scan: &mut DigestScan, until: Instant) -> Duration {
        let (started, mut spent) = (Instant::now(), Duration::ZERO);
        while let Some(request) = scan.next_request() {
            match self.admin.read_rows(request).await {
                Ok(page) => scan.add_page(page),
                Err(error) if is_snapshot_gone(error.reason()) => scan.skip_keyspace(),
                // The next pass reports an outage, and the scan continues after it.
                Err(_) => break,
            }
            spent = started.elapsed();
            if Instant::now() >= until {
                break;
            }
        }
        spent
    }

    /// Waits for `wait`, then starts a new backup. Retries until it succeeds.
    async fn start_next_backup(&self, mut wait: Duration) -> (ActiveBackup, Backup) {
        loop {
            sleep(wait).await;
            let result = async {
                let mut active = self.find_or_create(Duration::ZERO, "follow").await?;
                self.add_pass(&mut active).await?;
                let backup = self.add_pass(&mut active).await?;
                Ok::<_, BackupError>((active, backup))
            };
            match result.await {
                Ok(result) => return result,
                Err(error) => self
                    .observer
                    .on_message(&format!("failed to start a new backup: {}", chain(&error))),
            }
            wait = RETENTION_INTERVAL;
        }
    }

    /// Returns the newest backup of this cluster and these keyspaces if it is younger than
    /// `age_max` or unfinished, and otherwise a new one.
    async fn find_or_create(
        &self,
        age_max: Duration,
        role: &str,
    ) -> Result<ActiveBackup, BackupError> {
        let survey_response = survey(&self.admin).await?;
        let (now, catalog) =
            (Timestamp(survey_response.now), survey_response.catalog.unwrap_or_default());
        if let Some(name) = self
            .keyspaces
            .iter()
            .find(|name| catalog.keyspaces.iter().all(|keyspace| keyspace.name != **name))
        {
            return Err(BackupError::NotFound {
                problem: format!("keyspace {name} not found"),
                hint: "`quorate keyspace list` lists the keyspaces".to_owned(),
            });
        }
        let mut active = ActiveBackup {
            id: backup_id_at(now),
            cluster_id: catalog.cluster_id,
            ..ActiveBackup::default()
        };
        // A cluster of the first release has no ID, so it cannot be matched to a backup.
        let is_ours = |pass: &Manifest, saved_catalog: &SavedCatalog| {
            pass.chosen == self.keyspaces
                && saved_catalog.cluster_id == catalog.cluster_id
                && saved_catalog.cluster_id != 0
        };
        for id in self.archive.ids().await?.into_iter().rev() {
            let backup = match self.archive.backup(&id).await {
                Err(error @ BackupError::Corrupt { .. }) => {
                    self.observer.on_message(&format!("{error}; starting a new backup"));
                    break;
                }
                survey_response => survey_response?,
            };
            let next = backup.as_ref().map_or(0, |backup| backup.last.number + 1);
            let is_next = |pass: &Manifest| {
                pass.number == next
                    && pass
                        .catalog
                        .as_ref()
                        .is_some_and(|saved_catalog| is_ours(pass, saved_catalog))
            };
            let draft = self
                .archive
                .draft(&id)
                .await?
                .filter(|draft| draft.manifest.as_ref().is_some_and(is_next));
            if backup
                .as_ref()
                .map_or(draft.is_some(), |backup| is_ours(&backup.last, &backup.catalog))
            {
                let drafted = draft.iter().flat_map(|it| &it.manifest).flat_map(|it| &it.catalog);
                let saved = backup.iter().map(|it| &it.catalog).chain(drafted);
                let mut current = catalog.clone();
                self.filter_catalog(&mut current);
                if let Some(name) = saved.clone().find_map(|it| recovered_since(it, &current)) {
                    self.observer.on_message(&format!(
                        "keyspace {name} was recovered after backup {id}; starting a new backup"
                    ));
                } else if Collisions::among(saved.chain([&current])).problem().is_some() {
                    self.observer.on_message(&format!(
                        "backup {id} confuses a keyspace with the state of a link; starting a new backup"
                    ));
                } else if backup.is_none() || id > backup_id_at(now.saturating_sub(age_max)) {
                    (active.id, active.backup, active.draft) = (id, backup, draft);
                }
                break;
            }
        }
        active.retention.holder = stable_hash(format!("{role} {}", active.id).as_bytes());
        Ok(active)
    }

    async fn add_pass(&self, active: &mut ActiveBackup) -> Result<Backup, BackupError> {
        for _ in 1..ATTEMPTS_MAX {
            match self.try_pass(active).await {
                Err(BackupError::ConcurrentWrite { .. }) => {
                    (active.backup, active.cursors) = (self.archive.backup(&active.id).await?, None)
                }
                Err(error) if is_snapshot_gone(error.reason()) => sleep(HISTORY_START_DELAY).await,
                done => return done,
            }
        }
        self.try_pass(active).await
    }

    async fn try_pass(&self, active: &mut ActiveBackup) -> Result<Backup, BackupError> {
        let started = Instant::now();
        let mut draft =
            Draft { manifest: Some(self.next_manifest(active).await?), ..Draft::default() };
        let now = draft.manifest.as_ref().map_or(0, |pass| pass.through);
        if let Some(earlier) = active.draft.take() {
            self.observer.on_message(&format!("resuming interrupted backup {}", active.id));
            draft = earlier;
        }
        let (previous, cursors) =
            (active.backup.as_ref(), active.cursors.clone().unwrap_or_default());
        let (mut last, cursors) = tokio::select! {
            read = Pass::run(self, &active.id, previous, draft, &cursors) => read?,
            error = self.renew_retention(&active.retention) => return Err(error),
        };
        last.ended = Timestamp(now).saturating_add(started.elapsed()).0;
        let through = last.through;
        match last.spans.last_mut() {
            Some(span) if last.floor <= span.through => span.through = through,
            Some(_) => last.spans.push(TimeSpan { from: last.floor, through }),
            None => last.spans.push(TimeSpan { from: through, through }),
        }
        let catalog = last.catalog.clone().unwrap_or_default();
        if let Some(same) = previous.filter(|previous| previous.catalog == catalog) {
            (last.catalog, last.catalog_of) = (None, same.last.catalog_of);
        }
        if let Some(scan) = active.scan.take_if(|scan| scan.next_request().is_none()) {
            last.earlier_through = scan.through;
            last.earlier_digests.extend(scan.digests);
        }
        self.archive.add_manifest(&active.id, &last).await?;
        let backup = Backup { id: active.id.clone(), last, catalog };
        (active.backup, active.cursors) = (Some(backup.clone()), Some(cursors));
        if !backup.last.chunks.is_empty() {
            // Ignore failure: a leftover draft belongs to a committed pass and is skipped.
            let _ = self.archive.set_draft(&active.id, None).await;
        }
        Ok(backup)
    }

    /// The manifest of the next pass, without its pages.
    async fn next_manifest(&self, active: &mut ActiveBackup) -> Result<Manifest, BackupError> {
        let survey_response = survey(&self.admin).await?;
        let mut catalog = survey_response.catalog.unwrap_or_default();
        if catalog.cluster_id != active.cluster_id {
            return Err(BackupError::refused(
                "the cluster ID has changed since the backup started",
                "run the command again to back up the new cluster",
            ));
        }
        let previous = active.backup.as_ref().map(|backup| &backup.last);
        let number = previous.map_or(0, |last| last.number + 1);
        let drafted = active.draft.as_ref().and_then(|draft| draft.manifest.as_ref());
        let retain_from = previous.or(drafted).map_or(survey_response.now, |pass| pass.through);
        let Manifest { through, spans, rows, bytes, .. } = previous.cloned().unwrap_or_default();
        let mut pass = Manifest {
            number,
            spans,
            rows,
            bytes,
            catalog_of: number,
            through: survey_response.now.max(through + 1),
            lead: survey_response.lead,
            chosen: self.keyspaces.clone(),
            all_leases: active.cursors.is_none(),
            left_out: self.filter_catalog(&mut catalog),
            ..Manifest::default()
        };
        let incarnations: Vec<u64> =
            catalog.keyspaces.iter().map(|keyspace| keyspace.incarnation).collect();
        let keyspaces_changed = incarnations != active.retention.incarnations;
        if keyspaces_changed
            || active.retention_sent_at.is_none_or(|at| at.elapsed() >= RETENTION_INTERVAL)
        {
            let retention = v1::KeepHistoryRequest {
                holder: active.retention.holder,
                incarnations,
                from: active.scan.as_ref().map_or(retain_from, |scan| scan.through),
            };
            self.retain_history(&retention).await?;
            (active.retention, active.retention_sent_at) = (retention, Some(Instant::now()));
        }
        let has_no_history = |keyspace: &v1::SavedKeyspace| {
            keyspace.options.as_ref().is_some_and(|options| options.history_ms == Some(0))
        };
        if keyspaces_changed && catalog.keyspaces.iter().any(has_no_history) {
            sleep(HISTORY_START_DELAY).await;
            pass.through = pass
                .through
                .max(Timestamp(survey_response.now).saturating_add(HISTORY_START_DELAY).0);
        }
        if active.cursors.is_none() {
            self.cover_acknowledged_writes(&catalog, &mut pass).await?;
            // Digests take a scan of all keys, which must not delay the later passes of a continuous backup.
            let keyspaces = catalog.keyspaces.iter();
            pass.digests = keyspaces.map(|it| (it.incarnation, Default::default())).collect();
        }
        Ok(Manifest { catalog: Some(catalog), ..pass })
    }

    /// Reduces the catalog to the data to back up, and returns descriptions of anything that has to
    /// be omitted.
    fn filter_catalog(&self, catalog: &mut SavedCatalog) -> Vec<String> {
        let mut left_out = Vec::new();
        if !self.keyspaces.is_empty() {
            catalog.keyspaces.retain(|keyspace| self.keyspaces.contains(&keyspace.name));
            catalog.users = None;
        } else if catalog.users.is_none() {
            left_out.push("users and roles: only a cluster-wide admin may read them".to_owned());
        }
        let closed = catalog.keyspaces.extract_if(.., |keyspace| keyspace.is_closed);
        left_out.extend(
            closed.map(|keyspace| format!("keyspace {}: it is being restored", keyspace.name)),
        );
        left_out
    }

    /// Raises a pass's revision until it covers every acknowledged write, regardless of clock skew.
    async fn cover_acknowledged_writes(
        &self,
        catalog: &SavedCatalog,
        pass: &mut Manifest,
    ) -> Result<(), BackupError> {
        let mut is_unsure = false;
        for keyspace in &catalog.keyspaces {
            if keyspace_options(keyspace)?.mode != Mode::Strong {
                is_unsure = !self.await_hints().await?;
                break;
            }
        }
        for batch in parts(catalog).chunks(CONCURRENT_RANGES_MAX) {
            let requests = batch.iter().map(|(_, read)| {
                let request = v1::SettleRequest {
                    keyspace: read.keyspace.clone(),
                    position: read.from.clone().unwrap_or_default().position,
                };
                let settle = move || self.admin.settle(request.clone());
                with_reported_retries("reach all ranges", self.observer, settle)
            });
            for settled in try_join_all(requests).await? {
                pass.through = pass.through.max(settled.revision);
                is_unsure |= settled.is_unsure;
            }
        }
        if is_unsure {
            note_missing_writes(pass);
        }
        Ok(())
    }

    /// Waits until each node has been seen without hints, which no replica may have received yet. Returns whether
    /// that has happened.
    async fn await_hints(&self) -> Result<bool, BackupError> {
        let (deadline, mut done) = (Instant::now() + HINTS_WAIT_MAX, BTreeSet::new());
        loop {
            let nodes = with_retries("query the nodes", || self.admin.status()).await?.nodes;
            done.extend(nodes.iter().filter(|node| node.hints == 0).map(|node| node.id));
            if nodes.iter().all(|node| done.contains(&node.id)) {
                return Ok(true);
            }
            if Instant::now() >= deadline || nodes.iter().any(|node| !node.reachable) {
                return Ok(false);
            }
            sleep(HINTS_POLL_INTERVAL).await;
        }
    }

    async fn retain_history(&self, request: &v1::KeepHistoryRequest) -> Result<(), BackupError> {
        with_retries("retain history", || self.admin.keep_history(request.clone())).await.map(drop)
    }

    async fn renew_retention(&self, request: &v1::KeepHistoryRequest) -> BackupError {
        loop {
            sleep(RETENTION_INTERVAL).await;
            if let Err(error) = self.retain_history(request).await {
                return error;
            }
        }
    }

    async fn release_retention(&self, active: ActiveBackup) {
        // Ignore failure: the retention also expires by itself.
        let _ = self
            .admin
            .keep_history(v1::KeepHistoryRequest { incarnations: Vec::new(), ..active.retention })
            .await;
    }
}

/// The name of a keyspace that has had a recovery between two catalogs. A pass would copy it in full anyway, because it
/// has a new incarnation. A new backup also leaves the earlier one to restore the lost writes.
fn recovered_since<'a>(saved: &SavedCatalog, current: &'a SavedCatalog) -> Option<&'a str> {
    let mut recovered = current.keyspaces.iter().filter(|it| it.recovered_at > 0);
    let is_new = |now: &&v1::SavedKeyspace| {
        saved.keyspaces.iter().any(|it| it.name == now.name && it.incarnation != now.incarnation)
    };
    recovered.find(is_new).map(|it| it.name.as_str())
}

fn is_snapshot_gone(reason: Option<Reason>) -> bool {
    matches!(reason, Some(Reason::RevisionCollected | Reason::KeyspaceNotFound))
}

fn is_transient(error: &BackupError) -> bool {
    match error {
        BackupError::Client { source, .. } => {
            !matches!(source.code(), tonic::Code::Unauthenticated | tonic::Code::PermissionDenied)
        }
        BackupError::External { .. } | BackupError::ConcurrentWrite { .. } => true,
        BackupError::Corrupt { .. }
        | BackupError::NotFound { .. }
        | BackupError::Refused { .. }
        | BackupError::Exists { .. } => false,
    }
}

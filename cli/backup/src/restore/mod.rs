//! Point-in-time restore of keyspaces. All data is read and verified before anything is written.

mod access;
pub(crate) mod restore_point;
mod selection;

use bytes::Bytes;
use quorate_client::Admin;
use quorate_proto::v1::{SavedKeyspace, SavedPage};
use quorate_types::Timestamp;

use self::restore_point::RestorePoint;
use crate::cluster::{keyspace_options, survey, with_retries};
use crate::contents::{Contents, Shard};
use crate::loader::{Loader, add_users, await_indexes, cap_replication, check_target_empty};
use crate::revision_lead::{required_revision, revision_at};
use crate::secret_keys::NeededKeys;
use crate::{Archive, BackupError, Observer};

/// Selects the data to restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The backup's ID. `None` selects the newest backup that covers the restore point, and fails
    /// if backups of different clusters or keyspaces do.
    pub id: Option<String>,
    /// The restore point. `None` selects the backup's latest.
    pub at: Option<Timestamp>,
    /// Whether `at` is a wall-clock time instead of a revision. They differ after a wrong clock.
    pub is_wall_time: bool,
    /// Pairs of name in the backup and name to restore to. If empty, all keyspaces and the users
    /// are restored.
    pub keyspaces: Vec<(String, String)>,
    /// Restore only keys with this prefix.
    pub prefix: Bytes,
    /// Whether to count the keys to be restored. Counting holds all keys in memory.
    pub counts_keys: bool,
    /// Whether to restore keyspaces that differ from the digests taken at their source.
    pub ignores_digests: bool,
    /// Whether data that had access control may enter a cluster without it, which then stays open.
    pub without_access_control: bool,
    /// Whether to restore users, credentials and permissions that were revoked after the restore point.
    pub with_revoked: bool,
}

/// The current state of the keyspace that a restore targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetState {
    /// The keyspace does not exist.
    New,
    /// The keyspace is empty, like the one in every new cluster. It is replaced.
    Empty,
    /// The keyspace is left over from an interrupted restore. It is replaced.
    Interrupted,
    /// The same restore has already completed this keyspace. It is kept.
    Done,
}

/// The plan for restoring one keyspace.
#[derive(Debug)]
pub struct KeyspacePlan {
    /// Its name in the backup.
    pub from: String,
    /// The definition of the keyspace to create.
    pub keyspace: SavedKeyspace,
    /// The current state of the target keyspace.
    pub target: TargetState,
    /// The time of the restored state.
    pub as_of: Timestamp,
    /// Number of key versions to load.
    pub rows: u64,
    /// The IDs of the encryption keys that its secrets need, and that a node lacks.
    pub missing_secret_keys: Vec<String>,
    secret_keys: NeededKeys,
    contents: Option<Contents>,
}

impl KeyspacePlan {
    /// The number of keys at the restore point, if they were counted.
    pub fn keys(&self) -> Option<usize> {
        self.contents.as_ref().map(Contents::keys)
    }

    fn count(&mut self, page: &SavedPage) {
        self.rows += page.rows.len() as u64;
        self.secret_keys.apply(page);
        if let Some(contents) = &mut self.contents {
            contents.apply(page);
        }
    }
}

/// A verified restore plan. Nothing has been written yet.
pub struct Plan<'a> {
    /// The ID of the selected backup.
    pub id: String,
    /// The keyspaces to restore.
    pub keyspaces: Vec<KeyspacePlan>,
    /// Whether the restore enables access control, because the source had it.
    pub enables_access_control: bool,
    point: RestorePoint<'a>,
    /// See [`required_revision`].
    required_revision: u64,
    options: &'a RestoreOptions,
}

impl<'a> Plan<'a> {
    /// Surveys the cluster, and reads and verifies all required backup data.
    ///
    /// # Errors
    /// [`BackupError::NotFound`], [`BackupError::Exists`], [`BackupError::Corrupt`], and more.
    pub async fn prepare(
        admin: &Admin,
        archive: &'a Archive,
        options: &'a RestoreOptions,
        observer: &dyn Observer,
    ) -> Result<Plan<'a>, BackupError> {
        let names: Vec<&String> = options.keyspaces.iter().map(|(old, _)| old).collect();
        let id = options.id.as_deref();
        let at = match options.at {
            Some(time) if options.is_wall_time => Some(revision_at(archive, id, time).await?),
            at => at,
        };
        if let Some(revision) = at.filter(|_| at != options.at) {
            observer.on_message(&format!(
                "the source's revisions were ahead of its clock: that time is revision {revision}"
            ));
        }
        let candidates = archive.candidates(id, at);
        let (backup, notes) = selection::select(candidates.await?, &names)?;
        notes.iter().for_each(|note| observer.on_message(note));
        let mut point =
            RestorePoint::find(archive, &backup, at.unwrap_or(Timestamp(backup.last.through)))
                .await?;
        let cluster = survey(admin).await?;
        let required_revision = required_revision(&cluster, point.at.0, backup.last.lead, observer);
        let target = cluster.catalog.unwrap_or_default();
        let enables_access_control =
            access::plan(&mut point.catalog, (archive, &backup), &target, options, observer)
                .await?;
        let existing_keyspaces = target.keyspaces;
        let mut keyspaces = Vec::new();
        for (saved, name) in chosen(&point.catalog.keyspaces, options)? {
            let origin = format!(
                "{}/{}/{} at {}",
                backup.id,
                saved.name,
                options.prefix.escape_ascii(),
                point.at
            );
            let mut keyspace = SavedKeyspace { name, origin, ..saved.clone() };
            keyspace.cuts.retain(|split_key| split_key.starts_with(&options.prefix));
            cap_replication(&mut keyspace, cluster.nodes, observer);
            let target =
                match existing_keyspaces.iter().find(|existing| existing.name == keyspace.name) {
                    None => TargetState::New,
                    Some(existing) if existing.is_closed => TargetState::Interrupted,
                    Some(existing) => match check_target_empty(admin, &keyspace).await {
                        Err(BackupError::Exists { .. }) if existing.origin == keyspace.origin => {
                            TargetState::Done
                        }
                        checked => checked.map(|()| TargetState::Empty)?,
                    },
                };
            let partitioning = keyspace_options(saved)?.partitioning;
            keyspaces.push(KeyspacePlan {
                from: saved.name.clone(),
                keyspace,
                target,
                as_of: point.as_of(saved),
                rows: 0,
                missing_secret_keys: Vec::new(),
                secret_keys: NeededKeys::new(&keyspace_options(saved)?),
                contents: (options.counts_keys).then(|| Contents::new(partitioning, Shard::ALL)),
            });
        }
        // A user who repeats a completed restore expects later changes to be undone. They would not
        // be, so fail.
        if let Some(done) = keyspaces.iter().find(|entry| entry.target == TargetState::Done)
            && keyspaces.iter().all(|entry| entry.target != TargetState::Interrupted)
        {
            return Err(BackupError::Exists { name: done.keyspace.name.clone() });
        }
        let incarnations: Vec<u64> =
            keyspaces.iter().map(|entry| entry.keyspace.incarnation).collect();
        let count = async |incarnation, page: SavedPage| {
            observer.on_progress(page.rows.len() as u64, prost::Message::encoded_len(&page) as u64);
            keyspaces
                .iter_mut()
                .filter(|entry| entry.keyspace.incarnation == incarnation)
                .for_each(|entry| entry.count(&page));
            Ok(())
        };
        point.replay(&incarnations, &options.prefix, count).await?;
        if !options.ignores_digests {
            let is_wanted = |incarnation| incarnations.contains(&incarnation);
            let checked = point.digests.check(archive, &backup, is_wanted).await;
            checked.map_err(|error| match error {
                BackupError::Corrupt { name, problem } => BackupError::corrupt(
                    name,
                    format!("{problem}; --ignore-digests restores the keys that the backup has"),
                ),
                other => other,
            })?;
        }
        report_omissions(&point, &keyspaces, observer);
        for planned in &mut keyspaces {
            let missing =
                planned.secret_keys.report_missing(admin, &planned.keyspace.name, observer);
            planned.missing_secret_keys = missing.await;
        }
        Ok(Plan {
            id: backup.id,
            keyspaces,
            enables_access_control,
            point,
            required_revision,
            options,
        })
    }

    /// The restore point.
    pub fn at(&self) -> Timestamp {
        self.point.at
    }

    /// Performs the restore, and returns the number of users added.
    ///
    /// # Errors
    /// After a failure, incomplete keyspaces stay closed to clients until the restore is run again.
    pub async fn run(&self, admin: &Admin, observer: &dyn Observer) -> Result<u32, BackupError> {
        let catalog = &self.point.catalog;
        let users = add_users(admin, catalog, false).await?;
        if self.enables_access_control {
            access::enable(admin).await?;
        }
        let mut loaders = Vec::new();
        for planned in self.keyspaces.iter().filter(|planned| planned.target != TargetState::Done) {
            loaders.push((
                planned,
                Loader::begin(
                    admin,
                    &planned.keyspace,
                    &catalog.authors,
                    self.required_revision,
                    observer,
                )
                .await?,
            ));
        }
        let incarnations: Vec<u64> =
            loaders.iter().map(|(planned, _)| planned.keyspace.incarnation).collect();
        let load = async |incarnation, page: SavedPage| {
            for (_, loader) in loaders
                .iter_mut()
                .filter(|(planned, _)| planned.keyspace.incarnation == incarnation)
            {
                loader.add_page(page.clone()).await?;
            }
            Ok(())
        };
        self.point.replay(&incarnations, &self.options.prefix, load).await?;
        let cluster =
            with_retries("query the cluster", || admin.survey(Default::default())).await?;
        for (planned, mut loader) in loaders {
            loader.skip_lost_revisions(planned.as_of.0, cluster.now);
            loader.finish().await?;
        }
        for planned in &self.keyspaces {
            await_indexes(admin, &planned.keyspace, observer).await?;
        }
        Ok(users)
    }
}

/// Reports what the source had and the restored keyspaces will lack.
fn report_omissions(point: &RestorePoint<'_>, keyspaces: &[KeyspacePlan], observer: &dyn Observer) {
    for item in &point.left_out {
        observer.on_message(&format!("not in the backup: {item}"));
    }
    if keyspaces.iter().any(|it| it.keyspace.geography.is_none()) {
        observer.on_message(
            "the backup is from an earlier release, which did not save --survive, --leaders and \
             --lease-reads; set those that you need with `quorate keyspace alter`",
        );
    }
    for KeyspacePlan { keyspace, from, .. } in keyspaces {
        if point.collisions.affects(keyspace.incarnation) {
            observer.on_message(&format!(
                "warning: an earlier release mixed keyspace {from} with the state of a link in this \
                 backup; the link's keys, `progress` and `key/…`, are left out as far as they can be \
                 told apart, so check the restored keys"
            ));
        }
    }
}

/// Returns the selected keyspaces, each with its target name.
fn chosen<'a>(
    saved: &'a [SavedKeyspace],
    options: &RestoreOptions,
) -> Result<Vec<(&'a SavedKeyspace, String)>, BackupError> {
    if options.keyspaces.is_empty() {
        return Ok(saved.iter().map(|entry| (entry, entry.name.clone())).collect());
    }
    let mut chosen: Vec<(&SavedKeyspace, String)> = Vec::new();
    for (old, new) in &options.keyspaces {
        let found = saved.iter().find(|entry| entry.name == *old).ok_or_else(|| {
            let names: Vec<&str> = saved.iter().map(|entry| &*entry.name).collect();
            BackupError::NotFound {
                problem: format!("the backup has no keyspace {old}; it has {}", names.join(", ")),
                hint: "to restore a dropped keyspace, choose an earlier time with --at TIME"
                    .to_owned(),
            }
        })?;
        if chosen.iter().any(|(_, name)| name == new) {
            return Err(BackupError::refused(
                format!("two keyspaces would be named {new}"),
                "give each its own name: --keyspace OLD=NEW",
            ));
        }
        chosen.push((found, new.clone()));
    }
    Ok(chosen)
}

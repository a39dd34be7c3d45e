//! Point-in-time restore of keyspaces. All data is read and verified before anything is written.

mod moment;

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use quorate_client::Admin;
use quorate_proto::v1::{SavedKeyspace, SavedPage};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{KeyspaceId, Partitioning, Timestamp, encode_key, position_of};

use self::moment::Moment;
use crate::cluster::{options_of, patiently, survey};
use crate::filling::{Filling, add_users, check_free, fit};
use crate::{Archive, BackupError, Observer};

/// Selects the data to restore.
#[derive(Clone, Debug, Default)]
pub struct Choice {
    /// The backup's ID. `None` selects the newest backup that covers the restore point.
    pub id: Option<String>,
    /// The restore point. `None` selects the backup's latest.
    pub at: Option<Timestamp>,
    /// Pairs of name in the backup and name to restore to. If empty, all keyspaces and the users
    /// are restored.
    pub keyspaces: Vec<(String, String)>,
    /// Restore only keys with this prefix.
    pub prefix: Bytes,
    /// Whether to count the keys to be restored. Counting holds all keys in memory.
    pub counts_keys: bool,
}

/// The current state of the keyspace that a restore targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The keyspace does not exist.
    New,
    /// The keyspace is empty, like the one in every new cluster. It is replaced.
    Empty,
    /// The keyspace is left over from an interrupted restore. It is replaced.
    Begun,
    /// The same restore has already completed this keyspace. It is kept.
    Done,
}

/// The plan for restoring one keyspace.
#[derive(Debug)]
pub struct Planned {
    /// Its name in the backup.
    pub from: String,
    /// The definition of the keyspace to create.
    pub keyspace: SavedKeyspace,
    /// The current state of the target keyspace.
    pub target: Target,
    /// The time of the restored state.
    pub as_of: Timestamp,
    /// Number of key versions to load.
    pub rows: u64,
    partitioning: Partitioning,
    positions: Option<BTreeSet<Bytes>>,
}

impl Planned {
    /// The number of keys at the restore point, if they were counted.
    pub fn keys(&self) -> Option<usize> {
        self.positions.as_ref().map(BTreeSet::len)
    }

    fn count(&mut self, page: &SavedPage) {
        self.rows += page.rows.len() as u64;
        let Some(positions) = &mut self.positions else {
            return;
        };
        if let Some(sweep) = &page.sweep {
            let from =
                positions.range::<Bytes, _>((Bound::Included(&sweep.start), Bound::Unbounded));
            let within = from.take_while(|one| sweep.end.is_empty() || **one < sweep.end);
            let gone: Vec<Bytes> = within
                .filter(|one| sweep.kept.binary_search(one).is_err())
                .cloned()
                .collect();
            for position in gone {
                positions.remove(&position);
            }
        }
        for row in &page.rows {
            let position = position_of(&encode_key(KeyspaceId(0), &self.partitioning, &row.key));
            if row.values.is_empty() {
                positions.remove(&position);
            } else {
                positions.insert(position);
            }
        }
    }
}

/// A verified restore plan. Nothing has been written yet.
pub struct Plan<'a> {
    /// The ID of the selected backup.
    pub id: String,
    /// The keyspaces to restore.
    pub keyspaces: Vec<Planned>,
    moment: Moment<'a>,
    choice: &'a Choice,
}

impl<'a> Plan<'a> {
    /// Surveys the cluster, and reads and verifies all required backup data.
    ///
    /// # Errors
    /// [`BackupError::NotFound`], [`BackupError::Exists`], [`BackupError::Damaged`], and more.
    pub async fn make(
        admin: &Admin,
        archive: &'a Archive,
        choice: &'a Choice,
        observer: &dyn Observer,
    ) -> Result<Plan<'a>, BackupError> {
        let names: Vec<&String> = choice.keyspaces.iter().map(|(old, _)| old).collect();
        let backup = archive
            .choose(choice.id.as_deref(), choice.at, &names)
            .await?;
        let moment = Moment::find(
            archive,
            &backup,
            choice.at.unwrap_or(Timestamp(backup.last.through)),
        )
        .await?;
        let cluster = survey(admin).await?;
        if moment.at > Timestamp(cluster.now).saturating_add(CLOCK_OFFSET_MAX) {
            let problem = format!(
                "the cluster's clock, {}, is behind the backup",
                Timestamp(cluster.now).to_rfc3339()
            );
            return Err(BackupError::refused(
                problem,
                "correct the nodes' clocks: revisions must not go backwards",
            ));
        }
        let present = cluster.catalog.unwrap_or_default().keyspaces;
        let mut keyspaces = Vec::new();
        for (saved, name) in chosen(&moment.catalog.keyspaces, choice)? {
            let origin = format!(
                "{}/{}/{} at {}",
                backup.id,
                saved.name,
                choice.prefix.escape_ascii(),
                moment.at
            );
            let mut keyspace = SavedKeyspace {
                name,
                origin,
                ..saved.clone()
            };
            keyspace.cuts.retain(|cut| cut.starts_with(&choice.prefix));
            fit(&mut keyspace, cluster.nodes, observer);
            let target = match present.iter().find(|there| there.name == keyspace.name) {
                None => Target::New,
                Some(there) if there.is_closed => Target::Begun,
                Some(there) => match check_free(admin, &keyspace).await {
                    Err(BackupError::Exists { .. }) if there.origin == keyspace.origin => {
                        Target::Done
                    }
                    checked => checked.map(|()| Target::Empty)?,
                },
            };
            keyspaces.push(Planned {
                from: saved.name.clone(),
                keyspace,
                target,
                as_of: moment.as_of(saved),
                rows: 0,
                partitioning: options_of(saved)?.partitioning,
                positions: choice.counts_keys.then(BTreeSet::new),
            });
        }
        // A user who repeats a completed restore expects later changes to be undone. They would not
        // be, so fail.
        if let Some(done) = keyspaces.iter().find(|one| one.target == Target::Done)
            && keyspaces.iter().all(|one| one.target != Target::Begun)
        {
            return Err(BackupError::Exists {
                name: done.keyspace.name.clone(),
            });
        }
        let wanted: Vec<u64> = keyspaces
            .iter()
            .map(|one| one.keyspace.incarnation)
            .collect();
        let count = async |incarnation, page: SavedPage| {
            observer.advanced(
                page.rows.len() as u64,
                prost::Message::encoded_len(&page) as u64,
            );
            keyspaces
                .iter_mut()
                .filter(|one| one.keyspace.incarnation == incarnation)
                .for_each(|one| one.count(&page));
            Ok(())
        };
        moment.replay(&wanted, &choice.prefix, count).await?;
        Ok(Plan {
            id: backup.id,
            keyspaces,
            moment,
            choice,
        })
    }

    /// The restore point.
    pub fn at(&self) -> Timestamp {
        self.moment.at
    }

    /// Performs the restore, and returns the number of users added.
    ///
    /// # Errors
    /// After a failure, incomplete keyspaces stay closed to clients until the restore is run again.
    pub async fn run(&self, admin: &Admin, observer: &dyn Observer) -> Result<u32, BackupError> {
        let catalog = &self.moment.catalog;
        let mut fillings = Vec::new();
        for planned in self
            .keyspaces
            .iter()
            .filter(|planned| planned.target != Target::Done)
        {
            fillings.push((
                planned,
                Filling::begin(admin, &planned.keyspace, &catalog.authors, observer).await?,
            ));
        }
        let wanted: Vec<u64> = fillings
            .iter()
            .map(|(planned, _)| planned.keyspace.incarnation)
            .collect();
        let load = async |incarnation, page: SavedPage| {
            for (_, filling) in fillings
                .iter_mut()
                .filter(|(planned, _)| planned.keyspace.incarnation == incarnation)
            {
                filling.add_page(page.clone()).await?;
            }
            Ok(())
        };
        self.moment
            .replay(&wanted, &self.choice.prefix, load)
            .await?;
        let users = if self.choice.keyspaces.is_empty() {
            add_users(admin, catalog, false).await?
        } else {
            0
        };
        let cluster = patiently("query the cluster", || admin.survey(Default::default())).await?;
        for (planned, mut filling) in fillings {
            filling.skip_lost_revisions(planned.as_of.0, cluster.now);
            filling.finish().await?;
        }
        if catalog.checks_rights && !cluster.catalog.unwrap_or_default().checks_rights {
            observer.remark(
                "access control was on in the source cluster but is off in this one: run `quorate auth enable`",
            );
        }
        Ok(users)
    }
}

/// Returns the selected keyspaces, each with its target name.
fn chosen<'a>(
    saved: &'a [SavedKeyspace],
    choice: &Choice,
) -> Result<Vec<(&'a SavedKeyspace, String)>, BackupError> {
    if choice.keyspaces.is_empty() {
        return Ok(saved.iter().map(|one| (one, one.name.clone())).collect());
    }
    let mut chosen: Vec<(&SavedKeyspace, String)> = Vec::new();
    for (old, new) in &choice.keyspaces {
        let found = saved.iter().find(|one| one.name == *old).ok_or_else(|| {
            let names: Vec<&str> = saved.iter().map(|one| &*one.name).collect();
            BackupError::NotFound {
                problem: format!(
                    "the backup has no keyspace {old}; it has {}",
                    names.join(", ")
                ),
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

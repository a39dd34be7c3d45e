//! Bringing keyspaces back as they were at a moment. All is read and checked before anything is written.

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

/// What is wanted.
#[derive(Clone, Debug, Default)]
pub struct Choice {
    /// The backup; none: the newest that has the moment.
    pub id: Option<String>,
    /// The moment; none: the backup's last.
    pub at: Option<Timestamp>,
    /// Names in the backup, each with the name that it gets. None: all, and the users.
    pub keyspaces: Vec<(String, String)>,
    /// Only keys that begin with it.
    pub prefix: Bytes,
    /// Count the keys that will be there. That takes memory for all of them.
    pub counts_keys: bool,
}

/// What is there under a keyspace's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Nothing.
    New,
    /// A keyspace without keys, as each new cluster has one. It is replaced.
    Empty,
    /// What a restore has left that was broken off. It is replaced.
    Begun,
    /// The result of the same restore. It stays.
    Done,
}

/// A keyspace that is restored.
#[derive(Debug)]
pub struct Planned {
    /// Its name in the backup.
    pub from: String,
    /// As it will be.
    pub keyspace: SavedKeyspace,
    /// What is there.
    pub target: Target,
    /// The moment of its state.
    pub as_of: Timestamp,
    /// Versions of keys that are loaded.
    pub rows: u64,
    partitioning: Partitioning,
    positions: Option<BTreeSet<Bytes>>,
}

impl Planned {
    /// The keys that it had then, where they were counted.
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

/// A restore that has changed nothing yet.
pub struct Plan<'a> {
    /// The backup.
    pub id: String,
    /// What it will make.
    pub keyspaces: Vec<Planned>,
    moment: Moment<'a>,
    choice: &'a Choice,
}

impl<'a> Plan<'a> {
    /// Looks at the cluster, and reads all that is needed of the backup.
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
                "set the nodes' clocks right: revisions must not go back",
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
        // Who restores again what was restored whole wants later changes undone, and must hear that they are not.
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

    /// The moment that is restored.
    pub fn at(&self) -> Timestamp {
        self.moment.at
    }

    /// Restores. Says how many users were added.
    ///
    /// # Errors
    /// Keyspaces that are not whole stay closed to clients, until the restore is run again.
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
        let cluster = patiently("see the cluster", || admin.survey(Default::default())).await?;
        for (planned, mut filling) in fillings {
            filling.skip_lost_revisions(planned.as_of.0, cluster.now);
            filling.finish().await?;
        }
        if catalog.checks_rights && !cluster.catalog.unwrap_or_default().checks_rights {
            observer.remark(
                "the backup's cluster checked rights, and this one does not: `quorate auth enable`",
            );
        }
        Ok(users)
    }
}

/// The keyspaces that are wanted, each with the name that it gets.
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
                hint: "one that was dropped is at an earlier moment: --at TIME".to_owned(),
            }
        })?;
        if chosen.iter().any(|(_, name)| name == new) {
            return Err(BackupError::refused(
                format!("two keyspaces would be called {new}"),
                "give each its own name: --keyspace OLD=NEW",
            ));
        }
        chosen.push((found, new.clone()));
    }
    Ok(chosen)
}

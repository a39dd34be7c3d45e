//! Steps that back up and restore: a keyspace from any earlier backup, a dropped keyspace, and a lost cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_backup::restore::{Plan, RestoreOptions};
use quorate_backup::{Archive, Backup, BackupError, BackupWriter, Observer};
use quorate_proto::v1::index::State;
use quorate_types::Timestamp;
use tokio::sync::Notify;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep};

use crate::keyspaces::SHORT_HISTORY;
use crate::model::Keyspace;
use crate::outages::COLLECTION_DELAY;
use crate::run::{KEYSPACE_NAMES, OrViolation, POLL_INTERVAL, Run, Target, Verdict};

/// The interval of a continuous backup.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// A backup at this rate takes a few seconds for each key.
const SLOW_BYTES_PER_SECOND: u64 = 15;

/// A continuous backup of one cluster.
pub struct Follower {
    archive: Arc<Archive>,
    task: JoinHandle<BackupError>,
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A time that a backup covers, and the model of the cluster at that time.
#[derive(Clone)]
pub struct RestorePoint {
    archive: Arc<Archive>,
    id: String,
    at: Timestamp,
    keyspaces: BTreeMap<&'static str, Keyspace>,
}

struct Silent;

impl Observer for Silent {
    fn on_progress(&self, _: u64, _: u64) {}
    fn on_message(&self, _: &str) {}
}

/// Signals that a backup has chosen its revision, and is reading.
#[derive(Default)]
struct FirstPage(Notify);

impl Observer for FirstPage {
    fn on_progress(&self, _: u64, _: u64) {
        self.0.notify_one();
    }
    fn on_message(&self, _: &str) {}
}

impl Run {
    fn targets(&self, cluster: usize) -> Vec<Target> {
        let all = self.model.keys().copied();
        all.filter(|target| target.cluster == cluster).collect()
    }

    /// What a backup of a cluster must contain if it starts now.
    async fn expected_backup(
        &mut self,
        cluster: usize,
    ) -> Verdict<BTreeMap<&'static str, Keyspace>> {
        let mut keyspaces = BTreeMap::new();
        for target in self.targets(cluster) {
            let is_linked = self.links.contains_key(target.name);
            if is_linked {
                self.compare(target).await?;
            }
            let mut keyspace = self.model[&target].clone();
            if is_linked {
                keyspace.orphan_leases(cluster);
            }
            keyspace.forget_lease_ids();
            keyspace.may_have_duplicates = self.is_copy(target);
            keyspaces.insert(target.name, keyspace);
        }
        Ok(keyspaces)
    }

    /// Makes a backup that takes longer than the history while `target` is written, and checks its restore.
    pub async fn slow_backup(&mut self, target: Target) -> Verdict {
        // An eventual keyspace has no snapshot.
        if self.model[&target].option("mode") == "eventual" {
            return Ok(());
        }
        self.shorten_history(target).await?;
        self.write_some_keys(target).await?;
        let keyspaces = self.expected_backup(target.cluster).await?;
        let (archive, first_page) = (self.archives[target.cluster].clone(), FirstPage::default());
        let writer = BackupWriter {
            admin: self.clusters[target.cluster].client("default").admin(),
            archive: &archive,
            keyspaces: Vec::new(),
            bytes_per_second: SLOW_BYTES_PER_SECOND,
            full_every: Duration::from_secs(self.pick(&[0, 86_400])),
            observer: &first_page,
        };
        let started = Instant::now();
        let create = async {
            let created = writer.create().await;
            first_page.0.notify_one();
            (created, started.elapsed())
        };
        let write = async {
            first_page.0.notified().await;
            self.write_some_keys(target).await?;
            sleep(SHORT_HISTORY).await;
            self.write_some_keys(target).await
        };
        let ((created, took), written) = tokio::join!(Box::pin(create), Box::pin(write));
        written?;
        let backup = created.or_violation("back up")?.backup;
        archive.verify(&backup, &Silent).await.or_violation("verify a backup")?;
        let is_slow = took > SHORT_HISTORY + COLLECTION_DELAY;
        self.record(
            if is_slow { "slow backup" } else { "backup" },
            format!("{target} in {took:?}"),
        );
        let at = Timestamp(backup.last.through);
        let point = RestorePoint { archive: archive.clone(), id: backup.id, at, keyspaces };
        let restored = Target { name: "restored", ..target };
        self.restore_from(&point, target.name, restored).await?;
        self.destroy(restored).await
    }

    /// Adds a restore point: a time that the cluster's continuous backup covers, or else a new backup.
    pub async fn backup(&mut self, cluster: usize) -> Verdict {
        let keyspaces = self.expected_backup(cluster).await?;
        if self.followers.contains_key(&cluster) {
            let point = self.followed_point(cluster, keyspaces).await?;
            self.restore_points.push(point);
            return Ok(());
        }
        let backup = self.create_backup(cluster).await?;
        self.restore_points.push(RestorePoint {
            archive: self.archives[cluster].clone(),
            id: backup.id,
            at: Timestamp(backup.last.through),
            keyspaces,
        });
        Ok(())
    }

    /// Starts a continuous backup, or stops the one that runs.
    pub async fn toggle_follower(&mut self, cluster: usize) -> Verdict {
        if self.followers.remove(&cluster).is_some() {
            self.log(format!("stop following cluster {cluster}"));
            return Ok(());
        }
        self.log(format!("follow cluster {cluster}"));
        let archive = Arc::new(Archive::in_memory());
        let admin = self.clusters[cluster].client("default").admin();
        let location = archive.clone();
        let task = spawn_local(async move {
            let writer = BackupWriter {
                admin,
                archive: &location,
                keyspaces: Vec::new(),
                bytes_per_second: 0,
                full_every: Duration::from_secs(86_400),
                observer: &Silent,
            };
            let Err(error) = writer.follow(FOLLOW_INTERVAL).await;
            error
        });
        self.followers.insert(cluster, Follower { archive, task });
        self.await_follower(cluster).await.map(drop)
    }

    /// Waits until the continuous backup covers the current time.
    pub async fn await_follower(&mut self, cluster: usize) -> Verdict<Backup> {
        let now = self.now();
        let follower = self.followers.get_mut(&cluster).unwrap();
        loop {
            if follower.task.is_finished() {
                return Err((&mut follower.task).await.unwrap()).or_violation("follow the cluster");
            }
            let listed = follower.archive.list().await.or_violation("list backups")?;
            if let Some((_, backup)) = listed.into_iter().next_back()
                && let Some(backup) = backup.or_violation("read a backup")?
                && backup.last.through > now.0
            {
                return Ok(backup);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a restore point between two passes of the continuous backup.
    async fn followed_point(
        &mut self,
        cluster: usize,
        keyspaces: BTreeMap<&'static str, Keyspace>,
    ) -> Verdict<RestorePoint> {
        // Options and eventual writes are restored as of an earlier pass, or once they are absorbed.
        self.await_follower(cluster).await?;
        sleep(FOLLOW_INTERVAL * 3 / 2).await;
        let at = self.now();
        let backup = self.await_follower(cluster).await?;
        let archive = self.followers[&cluster].archive.clone();
        let verified = archive.verify(&backup, &Silent).await;
        verified.or_violation("verify a continuous backup")?;
        self.record("follow", format!("cluster {cluster} through {at}"));
        Ok(RestorePoint { archive, id: backup.id, at, keyspaces })
    }

    /// Makes a full or an incremental backup of a cluster, and verifies it.
    async fn create_backup(&mut self, cluster: usize) -> Verdict<Backup> {
        let full_every = Duration::from_secs(self.pick(&[0, 86_400, 86_400]));
        let archive = &self.archives[cluster];
        let writer = BackupWriter {
            admin: self.clusters[cluster].client("default").admin(),
            archive,
            keyspaces: Vec::new(),
            bytes_per_second: 0,
            full_every,
            observer: &Silent,
        };
        let backup = writer.create().await.or_violation("back up")?.backup;
        archive.verify(&backup, &Silent).await.or_violation("verify a backup")?;
        self.record(
            "backup",
            format!("cluster {cluster}: {} pass {}", backup.id, backup.last.number),
        );
        // A restore point is the start of its pass, so it must be earlier than the next write.
        sleep(Duration::from_millis(1)).await;
        Ok(backup)
    }

    /// Restores any keyspace of any earlier restore point as `target`, which does not exist.
    pub async fn restore(&mut self, target: Target) -> Verdict {
        let points = self.restore_points.iter().enumerate();
        let choices =
            points.flat_map(|(at, point)| point.keyspaces.keys().map(move |name| (at, *name)));
        let choices = Vec::from_iter(choices);
        if choices.is_empty() {
            return Ok(());
        }
        let (at, name) = self.pick(&choices);
        self.restore_from(&self.restore_points[at].clone(), name, target).await
    }

    pub async fn restore_from(
        &mut self,
        point: &RestorePoint,
        name: &str,
        target: Target,
    ) -> Verdict {
        let options = RestoreOptions {
            id: Some(point.id.clone()),
            at: Some(point.at),
            keyspaces: vec![(name.to_owned(), target.name.to_owned())],
            ..RestoreOptions::default()
        };
        self.record("restore", format!("{name} of {} at {} as {target}", point.id, point.at));
        self.run_restore(&point.archive, target.cluster, &options).await.or_violation("restore")?;
        self.model.insert(target, point.keyspaces[name].clone());
        self.check_restored(target).await
    }

    async fn run_restore(
        &self,
        archive: &Archive,
        to: usize,
        options: &RestoreOptions,
    ) -> Result<(), BackupError> {
        let admin = self.clusters[to].client("default").admin();
        let plan = Plan::prepare(&admin, archive, options, &Silent).await?;
        plan.run(&admin, &Silent).await.map(drop)
    }

    async fn check_restored(&mut self, target: Target) -> Verdict {
        self.disrupt();
        self.clusters[target.cluster].await_catalog().await?;
        let indexes = self.admin(target).list_indexes(target.name).await;
        for index in indexes.or_violation("list indexes")? {
            if index.unique && index.state() == State::Building {
                return Err(format!("{target} is open before its unique index is enforced"));
            }
        }
        if std::mem::take(&mut self.keyspace_mut(target).may_have_duplicates) {
            self.adopt_indexes(target).await?;
        }
        self.compare_one(target).await
    }

    /// Recovers from a keyspace that was dropped by mistake: restores it, and recreates its link.
    pub async fn recover_keyspace(&mut self, target: Target) -> Verdict {
        self.backup(target.cluster).await?;
        self.record("recover", target.to_string());
        self.destroy(target).await?;
        let runner = self.links.get(target.name).map(|link| link.cluster);
        if runner.is_some() {
            self.end_link(target.name, true).await?;
        }
        let point = self.restore_points.last().unwrap().clone();
        self.restore_from(&point, target.name, target).await?;
        self.relink(target, runner.is_some()).await
    }

    /// Recovers from the loss of a cluster: restores its backup into a new one, and recreates its links.
    pub async fn replace_cluster(&mut self, cluster: usize) -> Verdict {
        self.backup(cluster).await?;
        self.record("replace", format!("cluster {cluster}"));
        let point = self.restore_points.last().unwrap().clone();
        let nodes = self.clusters[cluster].len();
        self.followers.remove(&cluster);
        self.stop_nodes(cluster, 0..nodes).await;
        self.model.retain(|target, _| target.cluster != cluster);
        self.feeds.retain(|target, _| target.cluster != cluster);
        self.clusters[cluster] = self.bootstrap(cluster, nodes).await?;
        let linked = Vec::from_iter(self.links.keys().copied());
        for name in &linked {
            self.end_link(name, true).await?;
        }
        // A scheduled backup may run on the new cluster before the operator restores.
        if self.one_in(3) {
            self.create_backup(cluster).await?;
        }
        let mut options = RestoreOptions::default();
        let mut restored = self.run_restore(&point.archive, cluster, &options).await;
        // If the location has backups of several clusters, the restore may ask for an ID.
        if matches!(restored, Err(BackupError::Refused { .. })) {
            options.id = Some(point.id);
            restored = self.run_restore(&point.archive, cluster, &options).await;
        }
        restored.or_violation("restore a cluster")?;
        for (name, keyspace) in point.keyspaces {
            self.model.insert(Target { cluster, name }, keyspace);
            self.check_restored(Target { cluster, name }).await?;
        }
        for name in KEYSPACE_NAMES {
            self.relink(Target { cluster, name }, linked.contains(&name)).await?;
        }
        Ok(())
    }

    async fn relink(&mut self, target: Target, was_linked: bool) -> Verdict {
        if was_linked {
            let runner = self.pick(&[target, target.peer()]);
            self.link(runner).await?;
        }
        Ok(())
    }
}

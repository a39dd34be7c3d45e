//! Recoveries from a replica that lacks acknowledged writes, while a writer, caches, backups and a link run.
//!
//! The east has five nodes. In each round, a replica stops and misses writes, and then the other two are lost. After the
//! recovery, each cache must converge to the store, and the next backup must restore to it. A link must do so too, or stop
//! with an alarm. Revisions must keep increasing, and older tokens must be rejected.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{ClientError, ScanOptions};
use quorate_proto::v1;
use quorate_simulate::{node_index, wait_until};
use quorate_storage::disk::SimDisk;
use quorate_types::planted::{Bug, Bugs, plant_in_thread};
use quorate_types::{KeyspaceOptions, Mode, Reason};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::model::{Cell, Expiry, Keyspace, options_of};
use crate::readers::{Puts, Values, snapshot, start_cache, start_writer};
use crate::run::{OrViolation, Outcome, POLL_INTERVAL, Run, TIMEOUT, Target, Verdict, run_steps};

const NAME: &str = "carts";
const EAST: Target = Target { cluster: 0, name: NAME };
const WEST: Target = Target { cluster: 1, name: NAME };
const RESTORED: Target = Target { cluster: 0, name: "stock" };
const NODES: usize = 5;
const ROUNDS_MAX: u64 = 2;
/// The time for a write to reach all replicas.
const SPREAD_TIME: Duration = Duration::from_secs(1);

/// The part that the east has in the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Source,
    Copy,
    /// The link is bidirectional, and this cluster runs it.
    Peer(Target),
}

impl Role {
    fn runner(self) -> Target {
        match self {
            Role::Source => WEST,
            Role::Copy => EAST,
            Role::Peer(runner) => runner,
        }
    }
}

struct Losses<'a> {
    run: &'a mut Run,
    role: Role,
    puts: Rc<Mutex<Puts>>,
    caches: [Rc<RefCell<Values>>; 2],
}

pub fn run_seed(seed: u64, bugs: Bugs) -> Outcome {
    run_steps(seed, async move |run| {
        plant_in_thread(bugs);
        let mut tasks = JoinSet::new();
        let mut losses = Box::pin(Losses::start(run, seed, &mut tasks)).await?;
        for _ in 0..=losses.run.below(ROUNDS_MAX) {
            Box::pin(losses.round()).await?;
        }
        Box::pin(losses.relink()).await
    })
}

fn expect_rejection<T>(what: &str, result: Result<T, ClientError>, reason: Reason) -> Verdict {
    match result.err() {
        Some(error) if error.reason() == Some(reason) => Ok(()),
        other => Err(format!("an old {what} is not rejected: {other:?}")),
    }
}

async fn create_link(run: &Run, role: Role) -> Verdict {
    let runner = role.runner();
    let winner = match role {
        Role::Peer(_) => v1::LinkWinner::Both,
        Role::Source | Role::Copy => v1::LinkWinner::Unspecified,
    };
    let request = v1::CreateLinkRequest {
        name: NAME.to_owned(),
        keyspace: NAME.to_owned(),
        endpoints: run.clusters[runner.peer().cluster].wan_endpoints(),
        overwrite: role == Role::Source,
        winner: winner.into(),
        ..v1::CreateLinkRequest::default()
    };
    run.admin(runner).create_link(request).await.or_violation("link")?;
    run.clusters[runner.cluster].await_catalog().await
}

impl<'a> Losses<'a> {
    async fn start(run: &'a mut Run, seed: u64, tasks: &mut JoinSet<()>) -> Verdict<Losses<'a>> {
        for (cluster, nodes) in [NODES, 1].into_iter().enumerate() {
            let started = run.bootstrap(cluster, nodes).await?;
            run.clusters.push(started);
        }
        let role =
            [Role::Source, Role::Copy, Role::Peer(run.pick(&[EAST, WEST]))][seed as usize % 3];
        let written = if role == Role::Copy { WEST } else { EAST };
        let options = KeyspaceOptions {
            mode: if matches!(role, Role::Peer(_)) { Mode::Mixed } else { Mode::Strong },
            partitioning: run.pick(&["ordered", "hash(2)"]).parse().unwrap(),
            replication: 1,
            history: Duration::from_secs(86_400),
            ..KeyspaceOptions::default()
        };
        run.log(format!("{role:?} {}", options.partitioning));
        for target in
            [EAST, WEST].into_iter().filter(|it| *it == written || options.mode == Mode::Mixed)
        {
            let options = KeyspaceOptions {
                replication: if target == EAST { 3 } else { 1 },
                ..options.clone()
            };
            run.admin(target).create_keyspace(NAME, &options).await.or_violation("create")?;
            run.clusters[target.cluster].await_catalog().await?;
        }
        create_link(run, role).await?;
        if run.one_in(2) {
            run.toggle_follower(EAST.cluster).await?;
        }
        let puts = start_writer(tasks, run.client(written));
        let caches = [false, true].map(|is_feed| start_cache(tasks, run.client(EAST), is_feed));
        Ok(Losses { run, role, puts, caches })
    }

    async fn round(&mut self) -> Verdict {
        self.disturb().await?;
        self.run.clusters[0].await_replicas().await?;
        sleep(SPREAD_TIME).await;
        let durable = self.puts.lock().await.len();
        sleep(SPREAD_TIME).await;
        let catalog = self.run.clusters[0].nodes.process(0).unwrap().raft.catalog();
        let range = self.run.pick(&catalog.keyspace(NAME).unwrap().ranges);
        let mut lost = Vec::from_iter(range.replicas.iter().map(|node| node_index(*node)));
        let survivor = lost.swap_remove(self.run.below(3) as usize);
        self.run.log(format!("node at {survivor} lags, and then those at {lost:?} are lost"));

        self.run.clusters[0].crash(survivor);
        sleep(SPREAD_TIME * 3).await;
        self.run.clusters[0].check_advice().await?;
        self.run.backup(EAST.cluster).await?;
        let client = self.run.client(EAST);
        let (mut session, mut scan) =
            (client.session(), ScanOptions { limit: 1, ..Default::default() });
        session.get("a/1").await.or_violation("read in a session")?;
        scan.page_token = client.scan(scan.clone()).await.or_violation("scan")?.next_page_token;
        lost.iter().for_each(|at| self.run.clusters[0].crash(*at));
        self.run.clusters[0].start_node(survivor).await?;
        sleep(SPREAD_TIME * 2).await;
        let recovered = self.run.clusters[0].recover_ranges().await?;
        self.run.record(
            "recover",
            format!("{:?}", Vec::from_iter(recovered.iter().map(|it| it.range))),
        );

        sleep(Duration::from_millis(self.run.below(3_000))).await;
        for at in lost {
            if self.run.one_in(2) {
                self.run.clusters[0].replace_disk(at, SimDisk::new());
            }
        }
        self.run.clusters[0].start().await?;
        self.disturb().await?;
        Box::pin(self.check_readers(durable)).await?;
        expect_rejection("session token", session.get("a/1").await, Reason::TokenInvalid)?;
        expect_rejection("page token", client.scan(scan).await, Reason::PageTokenMismatch)
    }

    /// Sometimes cuts the power of some nodes, or the connection between the clusters.
    async fn disturb(&mut self) -> Verdict {
        match self.run.below(4) {
            0 => self.run.crash(EAST.cluster).await?,
            1 => {
                self.run.set_partitioned(true);
                sleep(SPREAD_TIME * 2).await;
                self.run.set_partitioned(false);
            }
            _ => {}
        }
        Ok(())
    }

    async fn read(&self, target: Target) -> Verdict<Values> {
        Ok(snapshot(&self.run.client(target)).await.or_violation("read all keys")?.0)
    }

    /// Compares all readers with the store. The first `durable` puts had reached all replicas before this round's loss.
    async fn check_readers(&mut self, durable: usize) -> Verdict {
        let shared = self.puts.clone();
        let mut puts = shared.lock().await;
        sleep(SPREAD_TIME).await;
        if self.role == Role::Copy {
            self.await_copy().await?;
        }
        let store = self.read(EAST).await?;
        if let Some((key, _)) =
            puts[..durable].iter().find(|(key, _)| !store.contains_key(key.as_bytes()))
        {
            return Err(format!("{key} is lost, although all replicas had it"));
        }
        let mut revisions = BTreeMap::new();
        for (key, revision) in puts.iter() {
            if revisions.insert(key, revision).is_some_and(|earlier| earlier >= revision) {
                return Err(format!("the revision of {key} went back to {revision}"));
            }
        }
        puts.retain(|(key, _)| store.contains_key(key.as_bytes()));
        let have_converged = || self.caches.iter().all(|cache| *cache.borrow() == store);
        let caches = wait_until("each cache equals the store", TIMEOUT, have_converged).await;
        let backup = Box::pin(self.back_up(store)).await;
        drop(puts);
        let restore = match backup {
            Ok(()) => Box::pin(self.restore()).await,
            failed => failed,
        };
        // A negative control looks for both.
        let problems = Vec::from_iter([caches.err(), restore.err()].into_iter().flatten());
        if !problems.is_empty() {
            return Err(problems.join("; "));
        }
        if self.role == Role::Copy { Ok(()) } else { self.check_link_has_stopped().await }
    }

    async fn back_up(&mut self, store: Values) -> Verdict {
        let text = |bytes: Bytes| String::from_utf8_lossy(&bytes).into_owned();
        let cell = |(key, value)| {
            ((text(key), String::new()), Cell { value: text(value), expiry: Expiry::Never })
        };
        let described = self.run.admin(EAST).keyspace(NAME).await.or_violation("describe")?;
        let (options, contents) =
            (options_of(&described.unwrap()), store.into_iter().map(cell).collect());
        self.run.model.insert(EAST, Keyspace { options, contents, ..Keyspace::default() });
        self.run.backup(EAST.cluster).await
    }

    async fn restore(&mut self) -> Verdict {
        let point = self.run.restore_points.last().unwrap().clone();
        self.run.restore_from(&point, NAME, RESTORED).await?;
        self.run.destroy(RESTORED).await
    }

    async fn await_copy(&self) -> Verdict {
        let deadline = Instant::now() + TIMEOUT;
        while self.read(EAST).await? != self.read(WEST).await? {
            if Instant::now() > deadline {
                let progress = self.run.link_progress(EAST).await?;
                return Err(format!("the copy differs from its source: {progress:?}"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Replaces a link that has stopped. A bidirectional one brings back the keys that only the west still has.
    async fn relink(&mut self) -> Verdict {
        if self.role == Role::Copy {
            return Ok(());
        }
        let _paused = self.puts.lock().await;
        let mut expected = BTreeSet::from_iter(self.read(EAST).await?.into_keys());
        let promote = self.role == Role::Source;
        if !promote {
            expected.extend(self.read(WEST).await?.into_keys());
        }
        let request = v1::DropLinkRequest { name: NAME.to_owned(), promote, force: false };
        self.run.admin(self.role.runner()).drop_link(request).await.or_violation("end the link")?;
        self.run.clusters[self.role.runner().cluster].await_catalog().await?;
        create_link(self.run, self.role).await?;
        let deadline = Instant::now() + TIMEOUT;
        for target in [EAST, WEST] {
            while !self.read(target).await?.keys().eq(&expected) {
                if Instant::now() > deadline {
                    return Err(format!("{target} does not converge through a new link"));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn check_link_has_stopped(&self) -> Verdict {
        let (runner, deadline) = (self.role.runner(), Instant::now() + TIMEOUT);
        loop {
            let nodes = self.run.admin(runner).status().await.or_violation("get the status")?.nodes;
            let progress = self.run.link_progress(runner).await?;
            let has_alarm = nodes.iter().any(|it| it.trouble.contains("link carts has stopped"));
            if has_alarm && progress.problem.contains("recovered") {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!("the link has not stopped with an alarm: {progress:?}"));
            }
            sleep(SPREAD_TIME).await;
        }
    }
}

#[test]
#[ignore = "slow: runs seeds until one fails"]
fn recovery_that_keeps_history_spoils_caches_backups_and_copies() {
    for symptom in ["each cache equals the store", "failed to verify", "the copy differs"] {
        let violation = |seed| run_seed(seed, Bug::RecoveryKeepsHistory.into()).violation;
        let find = |seed| violation(seed).filter(|it| it.contains(symptom));
        assert!(quorate_seeds::any_seed_finds(0..50, find), "{symptom}");
    }
}

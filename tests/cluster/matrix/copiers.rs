//! The copiers: each makes a copy of the source's keys, in which a get must return what it did in the source.

use std::time::Duration;

use quorate_client::Client;
use quorate_types::Mode;

use super::seen::Seen;
use super::source::{Key, Keyspace, Source, start_target};
use super::states::{LEASE, State, TTL};
use crate::harness::{Cluster, READY_TIMEOUT, retry};

/// How far a copy's expiry may be from its original's, if the copier writes it with what is left of the TTL.
const RESENT_TTL_ERROR_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const LOG_MODES: &[Mode] = &[Mode::Strong, Mode::Mixed];

cases! {
    /// A way to copy keys. They run in this order on one source, which must keep its keys.
    enum Copier {
        Cp,
        /// It moves a prefix with a copy of the key.
        Mv,
        ExportAndImport,
        Restore,
        /// It restarts the source.
        Salvage,
        /// To a revision before the twins were deleted, from a backup that was taken after a restart.
        RestoreAtRevision,
        Recovery,
        ReadOnlyLink,
        Promotion,
        /// It is the last, because the source stays linked to a cluster that is gone.
        BidirectionalLink,
    }
}

/// How the copy of a leased key ends.
#[derive(Clone, Copy, PartialEq)]
enum LeaseEnd {
    /// With the lease of the same ID in the copy.
    OwnLease,
    /// With the source's lease.
    SourceLease,
    /// It expires within the lease's TTL.
    Expiry,
}

/// The result of a copier.
struct Copied {
    /// `None`: the copy is in the source's cluster.
    cluster: Option<Cluster>,
    /// The keys that it must have, under their names in the copy.
    keys: Vec<Key>,
    /// The keys that it must not have.
    absent: Vec<Key>,
    lease_end: LeaseEnd,
    /// How far a key's expiry may be from the original's.
    expiry_error: Duration,
    /// Whether keys arrive in the background.
    is_asynchronous: bool,
}

impl Copied {
    /// A cluster that has the source's keys of these modes, and their leases.
    fn new(cluster: Cluster, source_keys: &[Key], modes: &[Mode]) -> Copied {
        let keys =
            Vec::from_iter(source_keys.iter().filter(|key| modes.contains(&key.mode)).cloned());
        Copied {
            cluster: Some(cluster),
            absent: keys.iter().map(|key| key.twin().clone()).collect(),
            keys,
            lease_end: LeaseEnd::OwnLease,
            expiry_error: Duration::ZERO,
            is_asynchronous: false,
        }
    }

    async fn check_key(&self, client: &Client, key: &Key) -> Result<(), String> {
        let got = client.get(key.name.clone()).await.map_err(|error| error.to_string())?;
        let mut seen = Seen::of_got(&got).ok_or("the key is missing")?.without_revision();
        let micros = |duration: Duration| duration.as_micros() as u64;
        let (found, original) = (seen.expires_at.unwrap_or(0), key.got.expires_at.unwrap_or(0));
        let allowed = match (key.state, original) {
            (State::Leased, _) if self.lease_end == LeaseEnd::Expiry => {
                1..=got.read_at.map_or(0, |now| now.0 + micros(TTL + self.expiry_error))
            }
            (_, 0) => 0..=0,
            (_, at) => {
                at.saturating_sub(micros(self.expiry_error))..=at + micros(self.expiry_error)
            }
        };
        if !allowed.contains(&found) {
            return Err(format!("expires at {found}, which is not in {allowed:?}"));
        }
        seen.expires_at = None;
        seen.compare(&key.got)?;
        let secrets = client.secrets().await.map_err(|error| error.to_string())?;
        let is_marked = secrets.covers(key.name.as_bytes());
        (is_marked == (key.state == State::Secret))
            .then_some(())
            .ok_or(format!("is secret: {is_marked}"))
    }

    /// Repeats a check until it passes, or the copy has had its time.
    async fn settle(
        &self,
        mut check: impl AsyncFnMut() -> Result<(), String>,
    ) -> Result<(), String> {
        let deadline = tokio::time::Instant::now() + READY_TIMEOUT;
        loop {
            let result = check().await;
            if result.is_ok() || !self.is_asynchronous || tokio::time::Instant::now() > deadline {
                return result;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn check_absent(client: &Client, key: &Key) -> Result<(), String> {
    let got = client.get(key.name.clone()).await.map_err(|error| error.to_string())?;
    got.entry.map_or(Ok(()), |_| Err("the key exists".to_owned()))
}

impl Copier {
    /// Makes a copy, and describes the cells that fail.
    pub async fn check(self, source: &mut Source) -> Vec<String> {
        let copy = Box::pin(self.copy(source)).await;
        let target = copy.cluster.as_ref().unwrap_or(&source.cluster).client();
        let client = |key: &Key| target.keyspace(&key.keyspace).unwrap();
        let mut failures = Vec::new();
        let mut record = |key: &Key, when: &str, result: Result<(), String>| {
            failures.extend(result.err().map(|problem| format!("{key}{when}: {problem}")));
        };
        for key in &copy.keys {
            record(key, "", copy.settle(async || copy.check_key(&client(key), key).await).await);
        }
        for key in &copy.absent {
            record(key, "", copy.settle(async || check_absent(&client(key), key).await).await);
        }
        for key in copy.keys.iter().filter(|key| key.state == State::Leased) {
            let owner = match copy.lease_end {
                LeaseEnd::OwnLease => client(key),
                LeaseEnd::SourceLease => source.client(key),
                LeaseEnd::Expiry => continue,
            };
            let revoked = owner.revoke_lease(LEASE).await;
            record(key, ", its lease", revoked.map(drop).map_err(|error| error.to_string()));
            let ended = copy.settle(async || check_absent(&client(key), key).await).await;
            record(key, ", after the end of its lease", ended);
        }
        for key in source.keys.iter_mut().filter(|key| key.state == State::Leased) {
            let client = source.client.keyspace(&key.keyspace).unwrap();
            if client.lease(LEASE, false).await.is_err() {
                key.store(&client).await;
            }
        }
        failures
    }

    async fn copy(self, source: &mut Source) -> Copied {
        match self {
            Self::Cp => copy_within(source, "cp").await,
            Self::Mv => copy_within(source, "mv").await,
            Self::ExportAndImport => export_and_import(source).await,
            Self::Restore => {
                let backups = source.path("latest");
                Copied::new(restore(source, &backups, "").await, &source.keys, Source::MODES)
            }
            Self::Salvage => salvage(source).await,
            Self::RestoreAtRevision => {
                let keys = source.keys.iter().filter(|key| key.mode != Mode::Eventual);
                let twins = Vec::from_iter(keys.map(|key| key.twin().clone()));
                let at = format!("--at {}", twins.iter().map(Key::revision).max().unwrap());
                let target = restore(source, &source.backups(), &at).await;
                let copy = Copied::new(target, &source.keys, LOG_MODES);
                Copied { keys: twins, absent: Vec::new(), ..copy }
            }
            Self::Recovery => recover().await,
            Self::ReadOnlyLink => link_read_only(source).await,
            Self::Promotion => promote(source).await,
            Self::BidirectionalLink => link(source, &[Mode::Mixed, Mode::Eventual]).await,
        }
    }
}

/// Runs `cp` or `mv` for each key. What a transaction cannot write must be refused with the cause.
async fn copy_within(source: &Source, command: &str) -> Copied {
    let (mut keys, mut absent) = (Vec::new(), Vec::new());
    for key in &source.keys {
        let (cli, name) = (source.cluster.keyspace(&key.keyspace), &key.name);
        let renamed = |name: String| {
            let mut renamed = key.clone();
            renamed.name = name;
            renamed
        };
        let (staged, copy) = (format!("{name}.staged/"), format!("{name}.{command}/"));
        let cause = match key.state {
            _ if key.mode == Mode::Eventual => Some("eventual"),
            State::Siblings => Some("has siblings"),
            State::Counter | State::Set | State::ExpiringSet | State::Map => {
                Some("counter, set or map")
            }
            State::Secret => {
                cli.expect_stderr(2, &[command, name, "unmarked"], "is a secret").await;
                absent.push(renamed("unmarked".to_owned()));
                None
            }
            State::Plain
            | State::Binary
            | State::Empty
            | State::Large
            | State::HiddenLoser
            | State::Expiring
            | State::Touched
            | State::Leased => None,
        };
        if let Some(cause) = cause {
            cli.expect_failure(&format!("{command} {name} {copy}k"), cause).await;
            absent.push(renamed(format!("{copy}k")));
            continue;
        }
        if command == "mv" {
            cli.run_all(&[&format!("cp {name} {staged}k"), &format!("mv {staged} {copy}")]).await;
            absent.push(renamed(format!("{staged}k")));
        } else {
            cli.expect(0, &format!("cp {name} {copy}k")).await;
        }
        keys.push(renamed(format!("{copy}k")));
    }
    let (lease_end, expiry_error) = (LeaseEnd::SourceLease, RESENT_TTL_ERROR_MAX);
    Copied { cluster: None, keys, absent, lease_end, expiry_error, is_asynchronous: false }
}

async fn export_and_import(source: &Source) -> Copied {
    let target = start_target().await;
    for keyspace in Keyspace::all(Source::MODES) {
        let file = source.path(&format!("{}.jsonl", keyspace.name));
        keyspace.create(&target, 1).await;
        source.cluster.keyspace(&keyspace.name).expect(0, &["export", "--to", &file]).await;
        target.keyspace(&keyspace.name).expect(0, &["import", &file]).await;
    }
    let copy = Copied::new(target, &source.keys, Source::MODES);
    // An import writes siblings, counters, sets and maps at an eventual level.
    Copied {
        lease_end: LeaseEnd::Expiry,
        expiry_error: RESENT_TTL_ERROR_MAX,
        is_asynchronous: true,
        ..copy
    }
}

/// Backs the source up, and restores it into a new cluster.
async fn restore(source: &Source, backups: &str, options: &str) -> Cluster {
    source.cluster.expect(0, &["backup", "create", backups]).await;
    let target = start_target().await;
    target.expect(0, &format!("backup restore {backups} {options}")).await;
    target
}

async fn salvage(source: &mut Source) -> Copied {
    let (mut target, to) = (start_target().await, source.path("salvaged"));
    source.cluster.kill_all();
    let from = source.cluster.node(1).dir.display().to_string();
    source.cluster.expect(0, &["salvage", &from, "--to", &to]).await;
    source.cluster.restart(&[1]).await;
    target.kill_all();
    let dir = target.node(1).dir.clone();
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(format!("{to}/node-1"), dir).unwrap();
    target.restart(&[1]).await;
    Copied::new(target, &source.keys, Source::MODES)
}

/// Stores the keys with two replicas in a cluster of three nodes, and loses one replica of every range.
async fn recover() -> Copied {
    const LOST: u64 = 3;
    let mut source = Source::create(3, 2, LOG_MODES).await;
    source.store_keys(LOG_MODES).await;
    let (admin, keyspaces) = (source.client.admin(), Keyspace::all(LOG_MODES));
    // The cluster would soon even the nodes out again, so this comes right before the loss.
    retry("a replica of each range on one node", READY_TIMEOUT, async || {
        let mut misplaced = Vec::new();
        for keyspace in &keyspaces {
            let range = admin.ranges(&keyspace.name, false).await.unwrap().remove(0);
            let nodes = Vec::from_iter(range.replicas.iter().map(|replica| replica.node));
            if !nodes.contains(&LOST) {
                misplaced.push((range.id, admin.move_range(range.id, nodes[0], LOST).await.err()));
            } else if nodes.len() > 2 {
                misplaced.push((range.id, None));
            }
        }
        if misplaced.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        Err(misplaced)
    })
    .await;
    source.cluster.node(LOST).kill();
    retry("the ranges to be reported as lost", READY_TIMEOUT, async || {
        tokio::time::sleep(POLL_INTERVAL).await;
        let lost = admin.recover_ranges(&[], false).await;
        let recoverable = lost.iter().flatten().filter(|range| range.survivor != 0).count();
        (recoverable == keyspaces.len()).then_some(()).ok_or(lost)
    })
    .await;
    source.cluster.expect(0, "range recover --yes").await;
    Copied::new(source.cluster, &source.keys, LOG_MODES)
}

/// Links the keyspaces of these modes to a new cluster, each by a link with its name.
async fn link(source: &Source, modes: &[Mode]) -> Copied {
    let (target, endpoints) = (start_target().await, source.cluster.endpoints().join(","));
    for Keyspace { name, .. } in Keyspace::all(modes) {
        target.keyspace(&name).expect(0, &["link", "create", &name, &endpoints]).await;
    }
    let copy = Copied::new(target, &source.keys, modes);
    Copied { lease_end: LeaseEnd::SourceLease, is_asynchronous: true, ..copy }
}

async fn link_read_only(source: &Source) -> Copied {
    Copied { expiry_error: RESENT_TTL_ERROR_MAX, ..link(source, &[Mode::Strong]).await }
}

async fn promote(source: &mut Source) -> Copied {
    let copy = link_read_only(source).await;
    let target = copy.cluster.as_ref().unwrap();
    retry("the link to follow", READY_TIMEOUT, async || {
        tokio::time::sleep(POLL_INTERVAL).await;
        let list = target.expect(0, "link list --output json").await.json();
        (list["links"][0]["state"] == "following").then_some(()).ok_or(list)
    })
    .await;
    source.cluster.kill_all();
    for Keyspace { name, .. } in Keyspace::all(&[Mode::Strong]) {
        target.expect(0, &["link", "promote", &name, "--yes"]).await;
    }
    source.cluster.restart(&[1]).await;
    Copied { lease_end: LeaseEnd::OwnLease, is_asynchronous: false, ..copy }
}

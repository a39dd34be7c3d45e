//! Bank workload: 1,000 accounts in 16 ranges. Writers transfer money within ranges, while scans read all
//! ranges at one revision, each from any replica. See `snapshot_reads` for the injected faults.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::environment::Clock;
use quorate_proto::internal::{
    Command, Transaction, TransactionOperation, Write, command, transaction_operation,
};
use quorate_proto::v1::{Compare, Expect, expect::State};
use quorate_raft::{Group, ProposeError};
use quorate_storage::engine::{EngineError, ScanRequest, Version};
use quorate_types::{KeyspaceOptions, Partitioning, Revision, stable_hash};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::simulation::clients::deadline_in;
use crate::simulation::world::{RECOVERY_TIMEOUT, SharedWorld};

const BANK: &str = "bank";
pub const RANGES: u16 = 16;
const ACCOUNTS: usize = 1_000;
const BALANCE: u64 = 1_000;
const REQUEST_TIMEOUT: Duration = Duration::from_millis(400);
/// Maximum time for which a scan retries one range on different replicas.
const PART_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum age of the revision that a historical scan reads at.
const PAST_MAX_MICROSECONDS: u64 = 2_000_000;
const WRITER_PAUSE_MAX_MICROSECONDS: u64 = 20_000;
const SCAN_PAUSE_MAX_MICROSECONDS: u64 = 20_000;

type Row = (Bytes, u64, u64);

/// The accounts by range, and the results of earlier reads.
pub struct Bank {
    world: SharedWorld,
    accounts: Vec<Vec<String>>,
    stop: AtomicBool,
    /// The revision from which all accounts exist.
    opened: Revision,
    scans: AtomicU64,
    history: Mutex<ReadHistory>,
}

/// Digests of earlier reads, by range and revision.
#[derive(Default)]
struct ReadHistory {
    digests: HashMap<(usize, u64), u64>,
    /// The keys of `digests`, for random selection.
    keys: Vec<(usize, u64)>,
}

fn number(value: &[u8]) -> u64 {
    u64::from_be_bytes(value.try_into().unwrap())
}

fn balance(amount: u64) -> Bytes {
    Bytes::copy_from_slice(&amount.to_be_bytes())
}

async fn create_keyspace(world: &SharedWorld, replication: u8) {
    let options = KeyspaceOptions {
        partitioning: Partitioning::Hash(RANGES),
        replication,
        ..KeyspaceOptions::default()
    };
    let deadline = deadline_in(RECOVERY_TIMEOUT);
    world.create_keyspace(BANK, &options).await;
    let is_known = || {
        let views = world.all().filter_map(|n| world.raft(n));
        let mut views = views.map(|raft| raft.catalog());
        views.all(|view| view.keyspace(BANK).is_some())
    };
    while !is_known() {
        assert!(Instant::now() < deadline, "timed out waiting for the keyspace");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Account names by range.
fn accounts(world: &SharedWorld) -> Vec<Vec<String>> {
    let catalog = world.raft(0).unwrap().catalog();
    let keyspace = catalog.keyspace(BANK).unwrap();
    let mut accounts: BTreeMap<u64, Vec<String>> = BTreeMap::new();
    for number in 0..ACCOUNTS {
        let name = format!("account-{number}");
        let (range, _) = keyspace.route(name.as_bytes());
        accounts.entry(range.id.0).or_default().push(name);
    }
    assert_eq!(accounts.len(), usize::from(RANGES));
    accounts.into_values().collect()
}

impl Bank {
    /// Opens all accounts with the same balance.
    pub async fn open(world: &SharedWorld, replication: u8) -> Arc<Bank> {
        create_keyspace(world, replication).await;
        let mut bank = Bank {
            world: world.clone(),
            accounts: accounts(world),
            stop: AtomicBool::new(false),
            opened: Revision::ZERO,
            scans: AtomicU64::new(0),
            history: Mutex::default(),
        };
        for names in &bank.accounts {
            let deadline = deadline_in(RECOVERY_TIMEOUT);
            loop {
                if let Some(revision) = bank.open_accounts(names).await {
                    bank.opened = bank.opened.max(revision);
                    break;
                }
                assert!(Instant::now() < deadline, "failed to open accounts");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        Arc::new(bank)
    }

    /// Opens the accounts of one range. Returns the revision of the write.
    async fn open_accounts(&self, names: &[String]) -> Option<Revision> {
        for node in self.world.all() {
            let Some((group, _)) = self.locate(node, &names[0]) else {
                continue;
            };
            let keys = names.iter().map(|name| self.locate(node, name).unwrap().1);
            let then = keys.map(|key| write(&key, BALANCE)).collect();
            let command = transaction(Vec::new(), then);
            if let Ok(done) = group.propose(command, deadline_in(REQUEST_TIMEOUT)).await {
                return Some(done.applied.revision);
            }
        }
        None
    }

    fn locate(&self, node: usize, name: &str) -> Option<(Arc<Group>, Bytes)> {
        self.world.group_of(node, BANK, name.as_bytes())
    }

    /// The leader of a range, according to any of its replicas.
    pub fn leader(&self, range: usize) -> Option<usize> {
        let name = &self.accounts[range][0];
        let groups = self.world.all().filter_map(|node| self.locate(node, name));
        let mut leaders = groups.filter_map(|(group, _)| group.leader());
        leaders.next().map(|id| id.0 as usize - 1)
    }

    /// Stops the writers and scans.
    pub fn close(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// The number of completed scans of all ranges.
    pub fn scans(&self) -> u64 {
        self.scans.load(Ordering::Relaxed)
    }

    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    async fn pause(&self, microseconds_max: u64) {
        let time = Duration::from_micros(self.world.random_below(microseconds_max));
        tokio::time::sleep(time).await;
    }

    /// Repeatedly transfers money between two accounts of the same range.
    pub async fn run_transfers(self: Arc<Self>) {
        while self.is_running() {
            let range = self.world.random_below(self.accounts.len() as u64) as usize;
            let names = &self.accounts[range];
            let from = self.world.random_below(names.len() as u64) as usize;
            let to =
                (from + 1 + self.world.random_below(names.len() as u64 - 1) as usize) % names.len();
            let mut node = self.leader(range).unwrap_or(0);
            for _ in 0..3 {
                match self.transfer(node, &names[from], &names[to]).await {
                    Ok(()) => {
                        self.world.count_completed();
                        break;
                    }
                    Err(ProposeError::NotLeader { hint: Some(leader) }) => {
                        node = leader.0 as usize - 1;
                    }
                    Err(_) => break,
                }
            }
            self.pause(WRITER_PAUSE_MAX_MICROSECONDS).await;
        }
    }

    async fn transfer(&self, node: usize, from: &str, to: &str) -> Result<(), ProposeError> {
        let stopped = || ProposeError::Stopped;
        let (group, from) = self.locate(node, from).ok_or_else(stopped)?;
        let (_, to) = self.locate(node, to).ok_or_else(stopped)?;
        let read = |key| group.table().get(key).ok().flatten().ok_or_else(stopped);
        let (payer, payee) = (read(&from)?, read(&to)?);
        let amount = self.world.random_below(number(&payer.value) + 1);
        let compare = vec![unchanged(&from, &payer), unchanged(&to, &payee)];
        let then = vec![
            write(&from, number(&payer.value) - amount),
            write(&to, number(&payee.value) + amount),
        ];
        let command = transaction(compare, then);
        group.propose(command, deadline_in(REQUEST_TIMEOUT)).await.map(drop)
    }

    /// Repeatedly scans all ranges at one revision, and rereads one range of an earlier scan.
    pub async fn run_snapshot_scans(self: Arc<Self>) {
        while self.is_running() {
            self.scan(self.random_revision()).await;
            if let Some((range, at)) = self.random_earlier_read() {
                self.read_range(range, at).await;
            }
            self.pause(SCAN_PAUSE_MAX_MICROSECONDS).await;
        }
    }

    /// A past revision, or the current time on a random node, whose clock may be ahead of all others.
    fn random_revision(&self) -> Revision {
        let now = self.world.clock(self.world.any_node()).now().0;
        let at = match self.world.random_below(3) {
            0 => now - self.world.random_below(PAST_MAX_MICROSECONDS),
            _ => now,
        };
        self.opened.max(Revision(at))
    }

    fn random_earlier_read(&self) -> Option<(usize, Revision)> {
        let read = self.history.lock();
        let index = self.world.random_below((read.keys.len() as u64).max(1)) as usize;
        let key = read.keys.get(index)?;
        Some((key.0, Revision(key.1)))
    }

    async fn scan(&self, at: Revision) {
        let mut total = 0;
        for range in 0..self.accounts.len() {
            match self.read_range(range, at).await {
                Some(part) => total += part,
                None => return,
            }
        }
        if total != BALANCE * ACCOUNTS as u64 {
            self.world.report_violation(format!("at {at} the total is {total}"));
        }
        self.scans.fetch_add(1, Ordering::Relaxed);
        self.world.count_completed();
    }

    /// One range's total at a revision, from the first replica that can serve it.
    async fn read_range(&self, range: usize, at: Revision) -> Option<u64> {
        let deadline = deadline_in(PART_TIMEOUT);
        while self.is_running() && Instant::now() < deadline {
            let node = self.world.any_node();
            let Some((group, _)) = self.locate(node, &self.accounts[range][0]) else {
                // The node is down or has no replica of the range.
                tokio::time::sleep(Duration::from_micros(100)).await;
                continue;
            };
            if group.close_at(at, deadline_in(REQUEST_TIMEOUT)).await.is_err() {
                self.pause(SCAN_PAUSE_MAX_MICROSECONDS).await;
                continue;
            }
            match rows_at(&group, at) {
                Ok(rows) => return Some(self.check(node, range, at, &rows)),
                Err(EngineError::BelowFloor { .. }) => return None,
                Err(error) => {
                    self.world.report_violation(format!("node {}: {error}", node + 1));
                    return None;
                }
            }
        }
        None
    }

    /// Checks the rows against the expected total, and against earlier reads at the same revision.
    fn check(&self, node: usize, range: usize, at: Revision, rows: &[Row]) -> u64 {
        let node = node + 1;
        let total: u64 = rows.iter().map(|(_, _, amount)| amount).sum();
        if total != BALANCE * self.accounts[range].len() as u64 {
            self.world.report_violation(format!(
                "node {node}, range {range} at {at}: the total is {total}: {rows:?}"
            ));
        }
        let digest = digest(rows);
        let mut read = self.history.lock();
        match read.digests.insert((range, at.0), digest) {
            None => read.keys.push((range, at.0)),
            Some(before) if before == digest => {}
            Some(_) => self.world.report_violation(format!(
                "node {node}, range {range} changed at closed revision {at}: now {rows:?}"
            )),
        }
        total
    }
}

fn unchanged(key: &Bytes, version: &Version) -> Compare {
    Compare {
        key: key.clone(),
        expect: Some(Expect { state: Some(State::Revision(version.revision)) }),
    }
}

fn write(key: &Bytes, amount: u64) -> TransactionOperation {
    let write = Write { key: key.clone(), value: balance(amount), ..Write::default() };
    TransactionOperation { operation: Some(transaction_operation::Operation::Put(write)) }
}

fn transaction(compare: Vec<Compare>, then: Vec<TransactionOperation>) -> Command {
    let transaction = Transaction { compare, then, otherwise: Vec::new() };
    Command { operation: Some(command::Operation::Transaction(transaction)), ..Command::default() }
}

fn rows_at(group: &Group, at: Revision) -> Result<Vec<Row>, EngineError> {
    let request = ScanRequest {
        at: Some(at.0),
        rows_max: ACCOUNTS,
        bytes_max: usize::MAX,
        ..ScanRequest::default()
    };
    let page = group.table().scan(&request)?;
    let rows = page.rows.into_iter();
    Ok(rows.map(|(key, v)| (key, v.revision, number(&v.value))).collect())
}

fn digest(rows: &[Row]) -> u64 {
    let mut bytes = Vec::new();
    for (key, revision, amount) in rows {
        bytes.extend_from_slice(key);
        bytes.extend(revision.to_be_bytes());
        bytes.extend(amount.to_be_bytes());
    }
    stable_hash(&bytes)
}

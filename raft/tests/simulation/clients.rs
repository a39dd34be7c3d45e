//! Register workload: clients that continuously write and read registers, and check the results.
//!
//! Each register has one writer, which counts up. A linearizable read must return at least the value
//! acknowledged before it started, and at most the last value attempted before it ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::{Command, Write, command};
use quorate_raft::{Group, ProposeError};
use quorate_storage::engine::{EngineError, ScanRequest};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::simulation::world::{RECOVERY_TIMEOUT, SharedWorld, World};

const REQUEST_TIMEOUT: Duration = Duration::from_millis(400);
/// Request timeouts lie between this and [`REQUEST_TIMEOUT`], so that some clients quickly retry on another node.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_millis(20);
/// Values get less than this much random padding, so that the engine and the log fill up.
const VALUE_BYTES_MAX: u64 = 1_500;

pub fn deadline_in(time: Duration) -> Instant {
    Instant::now() + time
}

pub fn put(key: Bytes, value: Bytes) -> Command {
    let write = Write { key, value, ..Write::default() };
    Command { operation: Some(command::Operation::Put(write)), ..Command::default() }
}

/// A register's key on the default keyspace.
fn name(register: usize) -> String {
    format!("register-{register}")
}

fn number(value: &[u8]) -> u64 {
    value.first_chunk().map_or(u64::MAX, |head| u64::from_be_bytes(*head))
}

/// Keys and their numeric values.
type Rows = Vec<(Bytes, u64)>;

#[derive(Debug, Default)]
struct Register {
    attempted: AtomicU64,
    acknowledged: AtomicU64,
}

/// The running writers and readers of a simulation.
pub struct Clients {
    world: SharedWorld,
    registers: Arc<Vec<Register>>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Clients {
    /// Starts one writer per register, and `readers` readers.
    pub fn start(world: &SharedWorld, registers: usize, readers: usize) -> Clients {
        let mut clients = Clients {
            world: world.clone(),
            registers: Arc::new((0..registers).map(|_| Register::default()).collect()),
            stop: Arc::default(),
            tasks: Vec::new(),
        };
        clients.resume(readers);
        clients
    }

    /// Restarts the clients after a stop.
    pub fn resume(&mut self, readers: usize) {
        self.stop = Arc::default();
        for register in 0..self.registers.len() {
            let task = self.client().write(register);
            self.tasks.push(tokio::spawn(task));
        }
        for _ in 0..readers {
            let task = self.client().read();
            self.tasks.push(tokio::spawn(task));
        }
    }

    fn client(&self) -> Client {
        Client {
            world: self.world.clone(),
            registers: self.registers.clone(),
            stop: self.stop.clone(),
        }
    }

    /// Stops the clients and waits for their last requests to finish.
    pub async fn stop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            task.await.unwrap();
        }
    }

    /// Checks that every running node serves linearizable reads again, with all acknowledged writes and no
    /// value that was never written, and that the nodes agree.
    pub async fn verify(&self) {
        let world = &self.world;
        let mut seen: Option<(usize, u64, Rows)> = None;
        for node in world.all().filter(|n| world.raft(*n).is_some()) {
            let Some((index, rows)) = self.rows(node).await else {
                continue;
            };
            self.check_rows(node, &rows);
            match &seen {
                Some((other, at, other_rows)) if *at == index && *other_rows != rows => {
                    let (node, other) = (node + 1, other + 1);
                    world.report_violation(format!(
                        "nodes {other} and {node} differ at entry {index}: {other_rows:?} and {rows:?}"
                    ));
                }
                Some(_) => {}
                None => seen = Some((node, index, rows)),
            }
        }
        if seen.is_none() {
            world.report_violation("no node serves at the end of the run".to_owned());
        }
    }

    /// Waits until a node serves, and returns its applied index and its rows.
    async fn rows(&self, node: usize) -> Option<(u64, Rows)> {
        let world = &self.world;
        let timeout =
            if world.is_corrupt(node) { Duration::from_secs(3) } else { RECOVERY_TIMEOUT };
        let deadline = deadline_in(timeout);
        loop {
            if let Some(group) = world.group(node)
                && group.read_barrier(deadline_in(REQUEST_TIMEOUT)).await.is_ok()
            {
                let before = group.applied().index;
                match all_rows(&group) {
                    Ok(rows) => return Some((before, rows)),
                    Err(_) if world.is_corrupt(node) => return None,
                    Err(error) => {
                        world.report_violation(format!("node {}: {error}", node + 1));
                        return None;
                    }
                }
            }
            if Instant::now() > deadline {
                if !world.is_corrupt(node) {
                    world.report_violation(format!("node {} does not serve at the end", node + 1));
                }
                return None;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn check_rows(&self, node: usize, rows: &[(Bytes, u64)]) {
        for (index, register) in self.registers.iter().enumerate() {
            let key = name(index);
            let found = rows.iter().find(|(k, _)| k.ends_with(key.as_bytes()));
            let bound = ReadBound::now(register);
            bound.check(&self.world, node, index, found.map_or(0, |(_, v)| *v), register);
        }
        if rows.len() > self.registers.len() {
            let node = node + 1;
            self.world.report_violation(format!(
                "node {node} has keys that were never written: {rows:?}"
            ));
        }
    }
}

fn all_rows(group: &Group) -> Result<Rows, EngineError> {
    let page = group.table().scan(&ScanRequest {
        rows_max: 10_000,
        bytes_max: usize::MAX,
        ..ScanRequest::default()
    })?;
    let rows = page.rows.into_iter();
    Ok(rows.map(|(key, v)| (key, number(&v.value))).collect())
}

/// The lower bound on the result of a read that starts now.
struct ReadBound {
    min: u64,
}

impl ReadBound {
    fn now(register: &Register) -> ReadBound {
        ReadBound { min: register.acknowledged.load(Ordering::Relaxed) }
    }

    fn check(&self, world: &World, node: usize, index: usize, seen: u64, register: &Register) {
        let max = register.attempted.load(Ordering::Relaxed);
        let node = node + 1;
        if seen < self.min {
            let min = self.min;
            world.report_violation(format!(
                "node {node} lost or hid a write of register {index}: {seen}, not {min}"
            ));
        } else if seen > max {
            world.report_violation(format!(
                "node {node} has {seen} in register {index}, but the last attempted value is {max}"
            ));
        }
    }
}

struct Client {
    world: SharedWorld,
    registers: Arc<Vec<Register>>,
    stop: Arc<AtomicBool>,
}

impl Client {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    fn deadline(&self) -> Instant {
        let timeout = REQUEST_TIMEOUT.mul_f64(self.world.random_below(100) as f64 / 100.0);
        match self.world.random_below(2) {
            0 => deadline_in(REQUEST_TIMEOUT_MIN),
            _ => deadline_in(REQUEST_TIMEOUT_MIN.max(timeout)),
        }
    }

    async fn pause(&self, milliseconds_max: u64) {
        let time = Duration::from_micros(self.world.random_below(milliseconds_max * 1_000));
        tokio::time::sleep(time).await;
    }

    async fn write(self, index: usize) {
        let register = &self.registers[index];
        let mut node = self.world.any_node();
        while self.is_running() {
            let value = register.acknowledged.load(Ordering::Relaxed);
            let value = value.max(register.attempted.load(Ordering::Relaxed)) + 1;
            register.attempted.store(value, Ordering::Relaxed);
            self.put_with_retries(index, value, &mut node).await;
            self.pause(8).await;
        }
    }

    /// Retries on different nodes until the write succeeds or its outcome is unknown.
    async fn put_with_retries(&self, index: usize, value: u64, node: &mut usize) {
        while self.is_running() {
            let key = name(index);
            let group = self.world.group_of(*node, "default", key.as_bytes());
            let result = match group {
                Some((group, key)) => {
                    let command = put(key, self.padded(value));
                    group.propose(command, self.deadline()).await
                }
                None => Err(ProposeError::Stopped),
            };
            match result {
                Ok(_) => {
                    let register = &self.registers[index];
                    register.acknowledged.store(value, Ordering::Relaxed);
                    self.world.count_completed();
                    return;
                }
                Err(ProposeError::Unknown) => {
                    *node = self.world.any_node();
                    return;
                }
                Err(ProposeError::NotLeader { hint: Some(leader) }) => {
                    *node = leader.0 as usize - 1;
                }
                Err(
                    ProposeError::NotLeader { hint: None }
                    | ProposeError::NoMajority
                    | ProposeError::Stopped
                    | ProposeError::TooLarge { .. }
                    | ProposeError::Reserved
                    | ProposeError::DiskFull(_)
                    | ProposeError::Overloaded { .. },
                ) => *node = self.world.any_node(),
            }
            self.pause(20).await;
        }
    }

    fn padded(&self, value: u64) -> Bytes {
        let mut bytes = value.to_be_bytes().to_vec();
        bytes.resize(8 + self.world.random_below(VALUE_BYTES_MAX) as usize, value as u8);
        bytes.into()
    }

    async fn read(self) {
        while self.is_running() {
            let index = self.world.random_below(self.registers.len() as u64) as usize;
            let node = self.world.any_node();
            let key = name(index);
            if let Some((group, key)) = self.world.group_of(node, "default", key.as_bytes()) {
                let register = &self.registers[index];
                let bound = ReadBound::now(register);
                if group.read_barrier(self.deadline()).await.is_ok() {
                    // A corruption error is acceptable, but a wrong value is not.
                    if let Ok(found) = group.table().get(&key) {
                        let seen = found.map_or(0, |v| number(&v.value));
                        bound.check(&self.world, node, index, seen, register);
                        self.world.count_completed();
                    }
                }
            }
            self.pause(10).await;
        }
    }
}

//! Clients that retry writes with request IDs through any node, over connections that break at random, and
//! record the results. See `exactly_once` for the injected faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::{CloseRequest, Command, Conditional, Write, command};
use quorate_proto::v1::{Expect, expect::State};
use quorate_raft::machine::{Applied, ApplyOutcome};
use quorate_raft::{CommittedProposal, ProposeError};
use tracing_mutex::parkinglot::Mutex;

use crate::simulation::clients::{deadline_in, put};
use crate::simulation::world::SharedWorld;

/// Puts that one client has in flight at once.
const PIPELINE: u64 = 12;
const REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
/// Per this many attempts, one is disconnected before sending, one mid-request, and one is delayed.
const ATTEMPTS_PER_DISCONNECT: u64 = 20;
/// Maximum time for a client to notice a disconnect.
const DISCONNECT_DETECTION_MAX: Duration = Duration::from_millis(10);
/// Maximum delay of a delayed request. By then its client has retried on another node.
const DELAY_MAX: Duration = Duration::from_millis(500);

/// Operation counters, and the stop flag.
#[derive(Default)]
pub struct Progress {
    pub puts: AtomicU64,
    pub increments: AtomicU64,
    pub disconnects: AtomicU64,
    pub stop: AtomicBool,
}

impl Progress {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }
}

fn bump(count: &AtomicU64) {
    count.fetch_add(1, Ordering::Relaxed);
}

/// The known outcome of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutOutcome {
    Applied(u64),
    /// Its request ID was closed before it was applied.
    NotApplied,
    TooOld,
}

/// One client, and the reported outcomes of its puts.
pub struct Sender {
    world: SharedWorld,
    client: u64,
    progress: Arc<Progress>,
    /// The node that responded last.
    last_node: AtomicUsize,
    pub outcomes: Mutex<BTreeMap<u64, PutOutcome>>,
}

fn with_request_id(client: u64, sequence: u64, first_tried: u64, command: Command) -> Command {
    Command { client, sequence, first_tried, ..command }
}

impl Sender {
    pub fn new(world: &SharedWorld, client: u64, progress: &Arc<Progress>) -> Arc<Sender> {
        Arc::new(Sender {
            world: world.clone(),
            client,
            progress: progress.clone(),
            last_node: AtomicUsize::new(0),
            outcomes: Mutex::default(),
        })
    }

    pub fn key(&self, sequence: u64) -> String {
        format!("put-{}-{sequence}", self.client)
    }

    /// Sends a command to one node after another, sometimes to two at once, until one commits it. Returns
    /// `None` after `attempts` attempts without a response.
    async fn send(
        &self,
        key: &str,
        attempts: u64,
        make: impl Fn(Bytes) -> Command,
    ) -> Option<Applied> {
        let mut node = match self.world.random_below(4) {
            0 => self.world.any_node(),
            _ => self.last_node.load(Ordering::Relaxed),
        };
        for _ in 0..attempts {
            let twice = self.world.random_below(4) == 0;
            let (first, second) = tokio::join!(self.try_once(node, key, &make), async {
                if twice {
                    self.try_once(self.world.any_node(), key, &make).await.ok()
                } else {
                    None
                }
            });
            if let (Ok(one), Some(other)) = (&first, &second) {
                self.compare(key, &one.applied, &other.applied);
            }
            if first.is_ok() {
                self.last_node.store(node, Ordering::Relaxed);
            }
            match (first, second) {
                (Ok(done), _) | (Err(_), Some(done)) => return Some(done.applied),
                (Err(ProposeError::NotLeader { hint: Some(leader) }), None) => {
                    node = leader.0 as usize - 1;
                }
                (Err(_), None) => node = self.world.any_node(),
            }
            let pause = Duration::from_micros(self.world.random_below(20_000));
            tokio::time::sleep(pause).await;
        }
        None
    }

    /// Makes one attempt. The connection may break before or during the request, or the request may be
    /// delayed until the client has stopped waiting.
    async fn try_once(
        &self,
        node: usize,
        key: &str,
        make: &impl Fn(Bytes) -> Command,
    ) -> Result<CommittedProposal, ProposeError> {
        let Some((group, key)) = self.world.group_of(node, "default", key.as_bytes()) else {
            return Err(ProposeError::Stopped);
        };
        let command = make(key);
        let (delay, noticed) = match self.world.random_below(ATTEMPTS_PER_DISCONNECT) {
            0 => return self.disconnect(),
            1 => (Duration::ZERO, self.random_duration(DISCONNECT_DETECTION_MAX)),
            2 => (self.random_duration(DELAY_MAX), self.random_duration(DISCONNECT_DETECTION_MAX)),
            _ => return group.propose(command, deadline_in(REQUEST_TIMEOUT)).await,
        };
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            group.propose(command, deadline_in(REQUEST_TIMEOUT)).await
        });
        tokio::time::sleep(noticed).await;
        self.disconnect()
    }

    fn disconnect(&self) -> Result<CommittedProposal, ProposeError> {
        bump(&self.progress.disconnects);
        Err(ProposeError::Unknown)
    }

    fn random_duration(&self, max: Duration) -> Duration {
        max.mul_f64(self.world.random_below(1_000) as f64 / 1_000.0)
    }

    /// Checks that two responses for the same request ID report the same commit.
    fn compare(&self, key: &str, one: &Applied, other: &Applied) {
        let refused = |a: &Applied| matches!(a.outcome, ApplyOutcome::Refused(_));
        if !refused(one) && !refused(other) && one.revision != other.revision {
            self.world.report_violation(format!("{key} was committed twice: {one:?}, {other:?}"));
        }
    }

    fn record(&self, sequence: u64, outcome: PutOutcome) {
        let mut outcomes = self.outcomes.lock();
        let before = outcomes.get(&sequence).copied();
        match (before, outcome) {
            (None | Some(PutOutcome::TooOld), _) => drop(outcomes.insert(sequence, outcome)),
            (Some(_), PutOutcome::TooOld) => {}
            (Some(before), _) if before == outcome => {}
            (Some(before), _) => {
                let key = self.key(sequence);
                self.world
                    .report_violation(format!("{key} was {before:?}, and is now {outcome:?}"));
            }
        }
    }

    /// Sends one put with up to `attempts` attempts, and queries its outcome if none gets a response.
    async fn put(self: Arc<Self>, sequence: u64, attempts: u64) {
        let first_tried = self.world.clock_now();
        let value = Bytes::from(vec![sequence as u8; 600]);
        let make =
            |key| with_request_id(self.client, sequence, first_tried, put(key, value.clone()));
        let key = self.key(sequence);
        match self.send(&key, attempts, make).await {
            Some(applied) => self.record(sequence, put_outcome(&applied)),
            None => self.query_outcome(sequence).await,
        }
        self.world.count_completed();
    }

    async fn query_outcome(&self, sequence: u64) {
        let response = self.close(&self.key(sequence), sequence).await;
        self.record(sequence, put_outcome(&response));
    }

    /// Queries the outcome of a write, which closes its request ID.
    async fn close(&self, key: &str, sequence: u64) -> Applied {
        let request = CloseRequest { client: self.client, sequence, keys: None };
        let make = |_| Command {
            operation: Some(command::Operation::CloseRequest(request.clone())),
            ..Command::default()
        };
        let response = self.send(key, u64::MAX, make).await;
        response.expect("attempts are unlimited")
    }

    /// Most writes are retried until they get a response. The rest are tried once and then queried.
    fn attempts(&self) -> u64 {
        match self.world.random_below(6) {
            0 => 1,
            _ => u64::MAX,
        }
    }

    /// Sends a pipeline of new puts, mixed with late duplicates of old ones.
    pub async fn run(self: Arc<Self>) {
        let mut in_flight = tokio::task::JoinSet::new();
        let mut next = 1;
        while self.progress.is_running() {
            let late = next > 2 && self.world.random_below(10) == 0;
            let sequence = if late { 1 + self.world.random_below(next - 1) } else { next };
            if !late {
                next += 1;
                bump(&self.progress.puts);
            }
            let attempts = self.attempts();
            in_flight.spawn(self.clone().put(sequence, attempts));
            while in_flight.len() as u64 >= PIPELINE {
                in_flight.join_next().await.unwrap().unwrap();
            }
            tokio::time::sleep(Duration::from_micros(self.world.random_below(4_000))).await;
        }
        while let Some(done) = in_flight.join_next().await {
            done.unwrap();
        }
    }

    /// Repeatedly increments a counter by compare-and-set. Returns the number of acknowledged increments, and
    /// the number with an unknown outcome.
    pub async fn count(self: Arc<Self>) -> (u64, u64) {
        let (mut done, mut unknown, mut sequence) = (0, 0, 0);
        let mut expected = 0;
        while self.progress.is_running() {
            sequence += 1;
            match self.increment(sequence, expected).await {
                Some(true) => {
                    done += 1;
                    bump(&self.progress.increments);
                    expected += 1;
                }
                Some(false) => expected = self.counter().await,
                None => {
                    unknown += 1;
                    expected = self.counter().await;
                }
            }
            self.world.count_completed();
        }
        (done, unknown)
    }

    /// Whether an increment was applied, according to its response or a query of its outcome. Returns `None`
    /// if that can no longer be determined.
    async fn increment(&self, sequence: u64, expected: u64) -> Option<bool> {
        let first_tried = self.world.clock_now();
        let make =
            |key| with_request_id(self.client, sequence, first_tried, increment(key, expected));
        let response = match self.send("counter", self.attempts(), make).await {
            Some(applied) => applied,
            None => self.close("counter", sequence).await,
        };
        match response.outcome {
            ApplyOutcome::Compared { succeeded, .. }
            | ApplyOutcome::Deduplicated { succeeded, closed: false, .. } => Some(succeeded),
            ApplyOutcome::Refused(_) => None,
            ApplyOutcome::Deduplicated { closed: true, .. } => Some(false),
            other => panic!("unexpected outcome of an increment: {other:?}"),
        }
    }

    /// Reads the counter, retrying until a node serves the read.
    pub async fn counter(&self) -> u64 {
        loop {
            let node = self.world.any_node();
            if let Some((group, key)) = self.world.group_of(node, "default", b"counter")
                && group.read_barrier(deadline_in(REQUEST_TIMEOUT)).await.is_ok()
            {
                let found = group.table().get(&key).unwrap();
                return found.map_or(0, |v| number(&v.value));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

fn number(value: &[u8]) -> u64 {
    u64::from_be_bytes(value.try_into().unwrap())
}

fn put_outcome(applied: &Applied) -> PutOutcome {
    match &applied.outcome {
        ApplyOutcome::Deduplicated { closed: true, .. } => PutOutcome::NotApplied,
        ApplyOutcome::Refused(_) => PutOutcome::TooOld,
        _ => PutOutcome::Applied(applied.revision.0),
    }
}

fn increment(key: Bytes, expected: u64) -> Command {
    let state = match expected {
        0 => State::Absent(true),
        _ => State::Value(Bytes::copy_from_slice(&expected.to_be_bytes())),
    };
    let value = Bytes::copy_from_slice(&(expected + 1).to_be_bytes());
    let conditional = Conditional {
        write: Some(Write { key, value, ..Write::default() }),
        expect: Some(Expect { state: Some(state) }),
        delete: false,
        siblings: Vec::new(),
    };
    Command { operation: Some(command::Operation::Conditional(conditional)), ..Command::default() }
}

//! The client workload: puts, deletes and reads of a few keys at all levels, with and without
//! contexts, through any node. Each response is checked immediately.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_eventual::{
    EventualError, EventualNode, ReadRequest, ReadResult, SessionDots, SessionRequirement,
    WriteRequest, WriteResult, WriteRung,
};
use quorate_types::causal::{Dots, Update};
use quorate_types::{Ack, Author, ClientId, Copies, Effect, RangeId, RequestId, Timestamp};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::oracle::Acknowledgement;
use crate::world::{SIBLINGS, SharedWorld};

/// Maximum number of attempts per write.
const ATTEMPTS_MAX: usize = 3;

pub fn key(number: u64) -> Bytes {
    Bytes::from(format!("key-{number}"))
}

/// Builds a write request with a single rung.
pub fn write_request(range: RangeId, key: Bytes, update: Update, rung: WriteRung) -> WriteRequest {
    WriteRequest {
        strong: Vec::new(),
        range,
        key,
        update,
        seen: None,
        session: SessionDots::default(),
        sent_at: None,
        prompt_until: None,
        read_at: quorate_types::Revision::ZERO,
        attempt: quorate_eventual::AttemptKind::First,
        expiry: None,
        timestamp: Timestamp(1_700_000_000_000_000),
        request_id: None,
        digest: 0,
        rungs: vec![rung],
        author: Author::NONE,
    }
}

pub fn rung(copies: Copies, timeout: Duration) -> WriteRung {
    WriteRung { copies, strict: false, ack: Ack::Disk, deadline: Instant::now() + timeout }
}

pub async fn read(
    node: &EventualNode,
    range: RangeId,
    key: Bytes,
    copies: Copies,
) -> Result<ReadResult, EventualError> {
    let request = ReadRequest {
        range,
        key,
        copies,
        strict: false,
        wanted: SessionRequirement::default(),
        deadline: Instant::now() + Duration::from_millis(800),
    };
    node.read(request).await
}

/// The clients of one run.
pub struct Clients {
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Clients {
    pub fn start(world: &SharedWorld, count: u64, keys: u64, pause_max_millis: u64) -> Clients {
        let stop = Arc::new(AtomicBool::new(false));
        let tasks = (1..=count).map(|number| {
            let client = Client {
                world: world.clone(),
                number,
                keys,
                pause_max_millis,
                sequence: 0,
                seen: BTreeMap::new(),
            };
            tokio::spawn(client.run(stop.clone()))
        });
        Clients { tasks: tasks.collect(), stop }
    }

    pub async fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
    }
}

struct Client {
    world: SharedWorld,
    number: u64,
    keys: u64,
    pause_max_millis: u64,
    sequence: u64,
    /// The causal context of the last read of each key.
    seen: BTreeMap<Bytes, Dots>,
}

impl Client {
    async fn run(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            let pause = self.world.random_below(self.pause_max_millis);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let index = self.world.random_index();
            let Some(node) = self.world.node(index) else {
                continue;
            };
            let key = key(self.world.random_below(self.keys));
            match self.world.random_below(100) {
                0..30 => self.read(&node, key).await,
                30..50 => self.write(index, key, Update::Delete).await,
                _ => {
                    self.sequence += 1;
                    let value = format!("{}-{}", self.number, self.sequence);
                    self.write(index, key, Update::Put(Bytes::from(value))).await;
                }
            }
        }
    }

    fn copies(&self) -> Copies {
        match self.world.random_below(4) {
            0 | 1 => Copies::One,
            2 => Copies::Quorum,
            _ => Copies::All,
        }
    }

    async fn read(&mut self, node: &EventualNode, key: Bytes) {
        let Ok(done) = read(node, SIBLINGS, key.clone(), self.copies()).await else {
            return;
        };
        self.world.responses.fetch_add(1, Ordering::Relaxed);
        if let Some(problem) = self.world.oracle.lock().check_read(&key, &done.state) {
            self.world.report_violation(problem);
        }
        self.seen.insert(key, done.state.context().clone());
    }

    fn seen(&self, key: &Bytes) -> Option<Dots> {
        match self.world.random_below(10) {
            0..4 => None,
            4 => Some(Dots::new()),
            _ => self.seen.get(key).cloned(),
        }
    }

    async fn write(&mut self, index: usize, key: Bytes, update: Update) {
        self.sequence += 1;
        let ack = if self.world.percent(20) { Ack::Memory } else { Ack::Disk };
        let (copies, strict) = (self.copies(), self.world.percent(20));
        let id = RequestId { client: ClientId(self.number), sequence: self.sequence };
        let seen = self.seen(&key);
        let timeout = Duration::from_millis(50 + self.world.random_below(1_200));
        for _ in 0..ATTEMPTS_MAX {
            let Some(node) = self.world.node(index) else {
                return;
            };
            let deadline = Instant::now() + timeout;
            let request = WriteRequest {
                seen: seen.clone(),
                request_id: Some((id, Timestamp(u64::MAX))),
                ..write_request(
                    SIBLINGS,
                    key.clone(),
                    update.clone(),
                    WriteRung { copies, strict, ack, deadline },
                )
            };
            match node.write(&request).await {
                Ok(done) => return self.record_ack(&key, strict, ack, &done),
                Err(error) if error.effect() == Effect::None => return,
                Err(_) => {}
            }
        }
    }

    fn record_ack(&mut self, key: &Bytes, strict: bool, ack: Ack, done: &WriteResult) {
        self.world.responses.fetch_add(1, Ordering::Relaxed);
        let promise =
            Acknowledgement { holders: done.tally.count(strict), durable: ack == Ack::Disk };
        let mut oracle = self.world.oracle.lock();
        oracle.record_ack(done.dot, promise);
        if let Some(problem) = oracle.check_read(key, &done.state) {
            self.world.report_violation(problem);
        }
        if self.world.percent(50) {
            self.seen.insert(key.clone(), done.state.context().clone());
        }
    }
}

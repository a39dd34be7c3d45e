//! Request helpers and their result types. Requests in flight fail when their node's process stops.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::environment::Clock;
use quorate_proto::v1;
use quorate_types::causal::{Actor, Binding, Context as Sealed, Dot, Dots, log_dot};
use quorate_types::{Effect, Revision};
use tokio::time::Instant;

use crate::mixed::world::TestCluster;
use crate::requests::{
    Call, Causal, LINEARIZABLE, Leveled, Retryable, compare_and_set, delete, get, put, request_id,
};

/// A consistency level, in the notation of [`level`](crate::requests::level).
pub type Level = &'static str;

pub const STALE: Level = "stale";
pub const QUORUM: Level = "eventual:quorum";
pub const ALL: Level = "eventual:all";

fn is_eventual(level: Level) -> bool {
    level.starts_with("eventual")
}

/// The outcome of a request.
#[derive(Clone, Debug)]
pub enum Outcome<T> {
    Done(T),
    /// Rejected without effect.
    Refused(String),
    Unknown(String),
}

impl<T> Outcome<T> {
    /// Returns the response, and panics on any other outcome.
    pub fn unwrap(self) -> T {
        match self {
            Outcome::Done(done) => done,
            Outcome::Refused(reason) => panic!("refused: {reason}"),
            Outcome::Unknown(reason) => panic!("unknown: {reason}"),
        }
    }

    pub fn done(self) -> Option<T> {
        match self {
            Outcome::Done(done) => Some(done),
            Outcome::Refused(_) | Outcome::Unknown(_) => None,
        }
    }

    pub fn map<U>(self, with: impl FnOnce(T) -> U) -> Outcome<U> {
        match self {
            Outcome::Done(done) => Outcome::Done(with(done)),
            Outcome::Refused(reason) => Outcome::Refused(reason),
            Outcome::Unknown(reason) => Outcome::Unknown(reason),
        }
    }
}

/// The result of a read.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReadResult {
    pub values: BTreeMap<Dot, Bytes>,
    /// The version's revision, at levels served from the log. 0 if there is none.
    pub revision: u64,
    pub context: Bytes,
}

impl ReadResult {
    pub fn from_response(got: v1::GetResponse, level: Level) -> ReadResult {
        let receipt = got.receipt.unwrap_or_default();
        let logged = got.entry.as_ref().filter(|_| !is_eventual(level));
        let revision = logged.map_or(0, |entry| entry.revision);
        let plain = got.entry.into_iter().chain(got.siblings);
        let values =
            plain.map(|entry| (dot_from_response(&entry.dot, entry.revision), entry.value));
        ReadResult { values: values.collect(), revision, context: receipt.context }
    }

    /// The values as sorted strings.
    pub fn texts(&self) -> Vec<String> {
        let text = |value: &Bytes| String::from_utf8_lossy(value).into_owned();
        let mut texts: Vec<String> = self.values.values().map(text).collect();
        texts.sort_unstable();
        texts
    }
}

/// The dot of a write, from the fields of its response. `dot` is `log:COUNT`, `NODE.INCARNATION:COUNT` or empty.
fn dot_from_response(dot: &str, revision: u64) -> Dot {
    match dot.strip_prefix("log:") {
        Some(counter) => Dot::new(Actor::LOG, counter.parse().unwrap()),
        None if dot.is_empty() => log_dot(Revision(revision)),
        None => dot.parse().unwrap(),
    }
}

/// The causal context and request ID to send with a write.
#[derive(Clone, Debug, Default)]
pub struct WriteContext {
    /// The context from a read's receipt. Empty bytes are an explicit empty context.
    pub context: Option<Bytes>,
    pub id: Option<v1::RequestId>,
}

impl WriteContext {
    pub fn from_read(read: &ReadResult) -> WriteContext {
        WriteContext { context: Some(read.context.clone()), id: None }
    }

    pub fn attach<Write: Causal + Retryable>(&self, write: Write) -> Write {
        write.with_context(self.context.clone()).with_id(self.id)
    }

    pub fn empty() -> WriteContext {
        WriteContext { context: Some(Bytes::new()), id: None }
    }
}

/// The result of a successful write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteResult {
    /// The write's unique ID.
    pub dot: Dot,
    /// Set only for a strong write.
    pub revision: u64,
}

impl WriteResult {
    fn from_response(dot: &str, revision: u64) -> WriteResult {
        let dot = dot_from_response(dot, revision);
        WriteResult { dot, revision }
    }
}

/// Requests through a node's gateway.
impl TestCluster {
    pub async fn request<C: Call>(
        &self,
        at: usize,
        timeout: Duration,
        request: C,
    ) -> Outcome<C::Response> {
        let Some(mut process) = self.process(at) else {
            return Outcome::Refused("the node is not running".to_owned());
        };
        match process.serve(request.untyped(), timeout).await {
            Some(Ok(response)) => {
                self.count_response();
                Outcome::Done(C::typed(response))
            }
            Some(Err(error)) if error.effect() == Effect::None => {
                Outcome::Refused(error.to_string())
            }
            Some(Err(error)) => Outcome::Unknown(error.to_string()),
            None => Outcome::Unknown("the process has stopped".to_owned()),
        }
    }

    pub async fn read(&self, at: usize, key: &str, level: Level) -> Outcome<ReadResult> {
        let request = get(self.keyspace(), key).at(level);
        let got = self.request(at, Duration::from_secs(2), request).await;
        got.map(|got| ReadResult::from_response(got, level))
    }

    pub async fn put(
        &self,
        at: usize,
        key: &str,
        value: &str,
        level: Level,
        write_context: &WriteContext,
    ) -> Outcome<WriteResult> {
        let timeout = Duration::from_secs(2);
        self.put_within(at, key, value, (level, timeout), write_context).await
    }

    /// A put that must succeed.
    pub async fn must_put(
        &self,
        at: usize,
        key: &str,
        value: &str,
        level: Level,
        write_context: &WriteContext,
    ) -> WriteResult {
        let stored = self.put(at, key, value, level, write_context).await;
        stored.unwrap()
    }

    /// Waits until a read shows just these values. Otherwise reports a violation and returns false.
    pub async fn await_values(
        &self,
        at: usize,
        key: &str,
        level: Level,
        values: &[&str],
        deadline: Instant,
    ) -> bool {
        let problem = async || {
            let texts = self.read(at, key, level).await.done().map(|it| it.texts());
            let is_wrong = texts.as_deref().is_none_or(|texts| texts != values);
            is_wrong.then(|| format!("{key} is {texts:?} at {at} {level}, not {values:?}"))
        };
        self.check_by(deadline, 20, problem).await
    }

    pub async fn put_within(
        &self,
        at: usize,
        key: &str,
        value: &str,
        (level, timeout): (Level, Duration),
        write_context: &WriteContext,
    ) -> Outcome<WriteResult> {
        let request = write_context.attach(put(self.keyspace(), key, value).at(level));
        let stored = self.request(at, timeout, request).await;
        stored.map(|put| WriteResult::from_response(&put.dot, put.revision))
    }

    /// Deletes a key. An `if_revision` of 0 makes it unconditional.
    pub async fn delete(
        &self,
        at: usize,
        key: &str,
        (level, timeout): (Level, Duration),
        if_revision: u64,
        write_context: &WriteContext,
    ) -> Outcome<WriteResult> {
        let mut request = write_context.attach(delete(self.keyspace(), key).at(level));
        request.if_revision = if_revision;
        request.context = request.context.filter(|_| if_revision == 0);
        let deleted = self.request(at, timeout, request).await;
        deleted.map(|deleted| WriteResult::from_response(&deleted.dot, deleted.revision))
    }

    /// Returns `None` if the comparison failed. A `revision` of 0 expects the key to be absent.
    pub async fn compare_and_set(
        &self,
        at: usize,
        key: &str,
        (revision, value): (u64, &str),
        timeout: Duration,
        write_context: &WriteContext,
    ) -> Outcome<Option<WriteResult>> {
        use v1::expect::State;
        let state = match revision {
            0 => State::Absent(true),
            revision => State::Revision(revision),
        };
        let request = compare_and_set(self.keyspace(), key, state, value);
        let request = request.at(LINEARIZABLE).with_id(write_context.id);
        let set = self.request(at, timeout, request).await;
        set.map(|set| set.succeeded.then(|| WriteResult::from_response("", set.revision)))
    }

    /// A request ID, so that the write can be retried.
    pub fn request_id(&self, client: u64, sequence: u64) -> v1::RequestId {
        request_id(client, sequence, self.clock(0).now())
    }

    /// Decodes a context into its dots.
    pub fn decode_context(&self, key: &str, context: &Bytes) -> Dots {
        if context.is_empty() {
            return Dots::new();
        }
        let (cluster, identity) = self.binding.get().unwrap();
        let binding =
            Binding { cluster: cluster.as_bytes(), keyspace: identity, key: key.as_bytes() };
        Sealed(context.clone()).open(&binding).unwrap()
    }

    /// Records the cluster and keyspace that contexts are bound to. At least one node must be running.
    pub fn init_binding(&self) {
        self.binding.get_or_init(|| {
            let process = self.processes().next().unwrap();
            let catalog = process.raft.catalog();
            let keyspace = catalog.keyspace(self.keyspace()).unwrap();
            let mut identity = [0; 12];
            identity[..4].copy_from_slice(&keyspace.id.0.to_be_bytes());
            identity[4..].copy_from_slice(&keyspace.incarnation.to_be_bytes());
            (process.raft.cluster().to_owned(), identity)
        });
    }
}

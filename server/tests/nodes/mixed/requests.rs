//! Request helpers and their result types. Requests in flight fail when their node's process stops.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::causal::{Actor, Binding, Context as Sealed, Dot, Dots, log_dot};
use quorate_types::{Effect, Revision};

use crate::mixed::world::TestCluster;

/// The consistency levels that these tests use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    Linearizable,
    /// Linearizable, after the log has absorbed the writes that a majority of primaries holds.
    Fenced,
    Stale,
    Eventual {
        copies: v1::Copies,
        strict: bool,
    },
}

pub const ONE: Level = eventual(v1::Copies::One);
pub const QUORUM: Level = eventual(v1::Copies::Quorum);
pub const ALL: Level = eventual(v1::Copies::All);

const fn eventual(copies: v1::Copies) -> Level {
    Level::Eventual {
        copies,
        strict: false,
    }
}

impl Level {
    pub fn to_proto(self) -> Option<v1::Consistency> {
        let rung = match self {
            Level::Linearizable | Level::Fenced => v1::Rung {
                level: v1::Level::Linearizable as i32,
                ..v1::Rung::default()
            },
            Level::Stale => v1::Rung {
                level: v1::Level::Stale as i32,
                ..v1::Rung::default()
            },
            Level::Eventual { copies, strict } => v1::Rung {
                level: v1::Level::Eventual as i32,
                copies: copies as i32,
                strict,
                ..v1::Rung::default()
            },
        };
        Some(v1::Consistency {
            fence: self == Level::Fenced,
            rungs: vec![rung],
            ..v1::Consistency::default()
        })
    }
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

    fn map<U>(self, with: impl FnOnce(T) -> U) -> Outcome<U> {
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
    pub typed: Option<v1::typed_value::Value>,
    /// Index of the node that served the read.
    pub node: usize,
}

impl ReadResult {
    pub fn from_response(got: v1::GetResponse, level: Level) -> ReadResult {
        let receipt = got.receipt.unwrap_or_default();
        let revision = match level {
            Level::Linearizable | Level::Fenced | Level::Stale => {
                got.entry.as_ref().map_or(0, |e| e.revision)
            }
            Level::Eventual { .. } => 0,
        };
        let typed = got.typed.and_then(|typed| typed.value);
        let plain = got.entry.into_iter().chain(got.siblings);
        let values = plain
            .filter(|_| typed.is_none())
            .map(|entry| (dot_of(&entry), entry.value));
        ReadResult {
            values: values.collect(),
            revision,
            context: receipt.context,
            typed,
            node: usize::try_from(receipt.node.saturating_sub(1)).unwrap(),
        }
    }

    /// The values as sorted strings.
    pub fn texts(&self) -> Vec<String> {
        let text = |value: &Bytes| String::from_utf8_lossy(value).into_owned();
        let mut texts: Vec<String> = self.values.values().map(text).collect();
        texts.sort_unstable();
        texts
    }
}

fn dot_of(entry: &v1::KeyValue) -> Dot {
    dot_from_response(&entry.dot, entry.revision)
}

/// Parses `log:COUNT` and `NODE.INCARNATION:COUNT`.
pub fn parse_dot(text: &str) -> Dot {
    let (actor, counter) = text.rsplit_once(':').unwrap();
    let actor = match actor.split_once('.') {
        None => Actor::LOG,
        Some((disk, start)) => Actor {
            disk: u64::from_str_radix(disk, 16).unwrap(),
            start: start.parse().unwrap(),
        },
    };
    Dot::new(actor, counter.parse().unwrap())
}

/// The dot of a write, from the fields of its response.
pub fn dot_from_response(dot: &str, revision: u64) -> Dot {
    if dot.is_empty() {
        log_dot(Revision(revision))
    } else {
        parse_dot(dot)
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
        WriteContext {
            context: Some(read.context.clone()),
            id: None,
        }
    }

    pub fn empty() -> WriteContext {
        WriteContext {
            context: Some(Bytes::new()),
            id: None,
        }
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
    pub async fn request(
        &self,
        at: usize,
        timeout: Duration,
        request: Request,
    ) -> Outcome<Response> {
        let Some(mut process) = self.process(at) else {
            return Outcome::Refused("the node is not running".to_owned());
        };
        match process.serve(request, timeout).await {
            Some(Ok(response)) => {
                self.count_response();
                Outcome::Done(response)
            }
            Some(Err(error)) if error.effect() == Effect::None => {
                Outcome::Refused(error.to_string())
            }
            Some(Err(error)) => Outcome::Unknown(error.to_string()),
            None => Outcome::Unknown("the process has stopped".to_owned()),
        }
    }

    pub async fn read(&self, at: usize, key: &str, level: Level) -> Outcome<ReadResult> {
        self.read_within(at, key, level, 0, Duration::from_secs(2))
            .await
    }

    /// Reads at `revision`, or the latest version if it is 0.
    pub async fn read_within(
        &self,
        at: usize,
        key: &str,
        level: Level,
        revision: u64,
        timeout: Duration,
    ) -> Outcome<ReadResult> {
        let request = Request::Get(v1::GetRequest {
            keyspace: self.keyspace().to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            consistency: level.to_proto(),
            at_revision: revision,
        });
        let got = self.request(at, timeout, request).await;
        got.map(|response| match response {
            Response::Get(got) => ReadResult::from_response(got, level),
            other => panic!("{other:?}"),
        })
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
        self.put_within(at, key, value, (level, timeout), write_context)
            .await
    }

    pub async fn put_within(
        &self,
        at: usize,
        key: &str,
        value: &str,
        (level, timeout): (Level, Duration),
        write_context: &WriteContext,
    ) -> Outcome<WriteResult> {
        let request = Request::Put(v1::PutRequest {
            keyspace: self.keyspace().to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value.as_bytes()),
            consistency: level.to_proto(),
            ttl_ms: 0,
            request_id: write_context.id,
            context: write_context.context.clone(),
            lease: 0,
        });
        let put = self.request(at, timeout, request).await;
        put.map(|response| match response {
            Response::Put(put) => WriteResult::from_response(&put.dot, put.revision),
            other => panic!("{other:?}"),
        })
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
        let request = Request::Delete(v1::DeleteRequest {
            keyspace: self.keyspace().to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            consistency: level.to_proto(),
            if_revision,
            request_id: write_context.id,
            context: write_context.context.clone().filter(|_| if_revision == 0),
            ..v1::DeleteRequest::default()
        });
        let deleted = self.request(at, timeout, request).await;
        deleted.map(|response| match response {
            Response::Delete(deleted) => WriteResult::from_response(&deleted.dot, deleted.revision),
            other => panic!("{other:?}"),
        })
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
        let request = Request::CompareAndSet(v1::CompareAndSetRequest {
            keyspace: self.keyspace().to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            expect: Some(v1::Expect { state: Some(state) }),
            value: Bytes::copy_from_slice(value.as_bytes()),
            ttl_ms: 0,
            consistency: Level::Linearizable.to_proto(),
            request_id: write_context.id,
            lease: 0,
        });
        let set = self.request(at, timeout, request).await;
        set.map(|response| match response {
            Response::CompareAndSet(set) => set
                .succeeded
                .then(|| WriteResult::from_response("", set.revision)),
            other => panic!("{other:?}"),
        })
    }

    /// Changes a typed key.
    pub async fn change(
        &self,
        at: usize,
        key: &str,
        change: v1::change::Change,
        (level, timeout): (Level, Duration),
        write_context: &WriteContext,
    ) -> Outcome<()> {
        let request = Request::Update(v1::UpdateRequest {
            keyspace: self.keyspace().to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            change: Some(v1::Change {
                change: Some(change),
            }),
            consistency: level.to_proto(),
            context: write_context.context.clone(),
            request_id: write_context.id,
            ttl_ms: 0,
        });
        self.request(at, timeout, request).await.map(drop)
    }

    /// The revisions of all committed versions of a key, oldest first.
    pub async fn revisions(&self, at: usize, key: &str) -> Outcome<Vec<u64>> {
        let request = Request::History(v1::HistoryRequest {
            keyspace: self.keyspace().to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            limit: 0,
            consistency: Level::Linearizable.to_proto(),
            ..v1::HistoryRequest::default()
        });
        let outcome = self.request(at, Duration::from_secs(5), request).await;
        outcome.map(|response| match response {
            Response::History(history) => {
                let revision = |entry: v1::history_response::Entry| entry.version.unwrap().revision;
                history.entries.into_iter().rev().map(revision).collect()
            }
            other => panic!("{other:?}"),
        })
    }

    /// Decodes a context into its dots.
    pub fn decode_context(&self, key: &str, context: &Bytes) -> Dots {
        if context.is_empty() {
            return Dots::new();
        }
        let (cluster, identity) = self.binding.get().unwrap();
        let binding = Binding {
            cluster: cluster.as_bytes(),
            keyspace: identity,
            key: key.as_bytes(),
        };
        Sealed(context.clone()).open(&binding).unwrap()
    }

    /// Records the cluster and keyspace that contexts are bound to. At least one node must be running.
    pub fn init_binding(&self) {
        self.binding.get_or_init(|| {
            let process = self.node_indexes().find_map(|at| self.process(at)).unwrap();
            let catalog = process.raft.catalog();
            let keyspace = catalog.keyspace(self.keyspace()).unwrap();
            let mut identity = [0; 12];
            identity[..4].copy_from_slice(&keyspace.id.0.to_be_bytes());
            identity[4..].copy_from_slice(&keyspace.incarnation.to_be_bytes());
            (process.raft.cluster().to_owned(), identity)
        });
    }
}

//! Helpers that send requests to a gateway and interpret the responses. Requests in flight die with their
//! process.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::{Effect, chain};

use crate::node::node_id;
use crate::trace::TraceEvent;
use crate::world::World;

/// The consistency level of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    Linearizable,
    /// Linearizable, after the log has absorbed the eventual writes held by a majority of primaries.
    Fenced,
    Eventual {
        copies: v1::Copies,
        strict: bool,
    },
    /// Linearizable if that succeeds in time, otherwise eventual with one copy.
    Ladder,
    /// Session consistency, served by any replica that has everything the session has seen.
    Session,
}

/// The outcome of a request.
#[derive(Clone, Debug)]
pub(crate) enum RequestResult<T> {
    Done(T),
    /// The request failed without effect.
    Rejected,
    Unknown,
}

/// The values that a read returned for a key.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadResult {
    pub(crate) values: Vec<i64>,
    pub(crate) context: Bytes,
}

/// A write's key, value and level, and its client's causal context.
pub(crate) struct Write<'a> {
    pub(crate) keyspace: &'static str,
    pub(crate) key: i64,
    /// `None` for a delete.
    pub(crate) value: Option<i64>,
    pub(crate) level: Level,
    pub(crate) context: Option<&'a Bytes>,
    /// The client's request ID. The write then applies at most once, though its outcome may be unknown.
    pub(crate) request_id: Option<v1::RequestId>,
}

const LADDER_TIMEOUT: Duration = Duration::from_millis(300);

impl Level {
    pub(crate) fn to_proto(self) -> Option<v1::Consistency> {
        let linearizable = v1::Rung {
            level: v1::Level::Linearizable as i32,
            ..v1::Rung::default()
        };
        let eventual = |copies: v1::Copies, strict| v1::Rung {
            level: v1::Level::Eventual as i32,
            copies: copies as i32,
            strict,
            ..v1::Rung::default()
        };
        let rungs = match self {
            Level::Linearizable | Level::Fenced => vec![linearizable],
            Level::Eventual { copies, strict } => vec![eventual(copies, strict)],
            Level::Session => vec![v1::Rung {
                level: v1::Level::Session as i32,
                ..v1::Rung::default()
            }],
            Level::Ladder => {
                let budget_ms = LADDER_TIMEOUT.as_millis() as u32;
                let first = v1::Rung {
                    budget_ms,
                    ..linearizable
                };
                vec![first, eventual(v1::Copies::One, false)]
            }
        };
        Some(v1::Consistency {
            fence: self == Level::Fenced,
            rungs,
            ..v1::Consistency::default()
        })
    }
}

pub(crate) fn encode_key(key: i64) -> Bytes {
    Bytes::from(format!("key-{key}"))
}

pub(crate) fn encode_value(value: i64) -> Bytes {
    Bytes::from(value.to_string())
}

pub(crate) fn decode_value(value: &[u8]) -> i64 {
    let encode_value = std::str::from_utf8(value).unwrap_or_default();
    // Map an unparsable value to one that no client writes.
    encode_value.parse().unwrap_or(i64::MIN)
}

/// Describes a request's target node and consistency level.
fn describe_request(node: usize, request: &Request) -> String {
    let consistency = match request {
        Request::Get(get) => &get.consistency,
        Request::Put(put) => &put.consistency,
        Request::Delete(delete) => &delete.consistency,
        Request::CompareAndSet(set) => &set.consistency,
        _ => &None,
    };
    let consistency = consistency.clone().unwrap_or_default();
    let rungs: Vec<String> = consistency.rungs.iter().map(format_level).collect();
    let fence = if consistency.fence { ", fenced" } else { "" };
    format!("at n{}, {}{fence}", node_id(node), rungs.join(" > "))
}

/// Formats a level in command-line syntax.
pub(crate) fn format_level(rung: &v1::Rung) -> String {
    let level = match rung.level() {
        v1::Level::Eventual => {
            let copies = match rung.copies() {
                v1::Copies::Quorum => "quorum".to_owned(),
                v1::Copies::Local => "local".to_owned(),
                v1::Copies::LocalQuorum => "local_quorum".to_owned(),
                v1::Copies::All => "all".to_owned(),
                v1::Copies::Count => rung.copies_count.to_string(),
                v1::Copies::One | v1::Copies::Unspecified => "one".to_owned(),
            };
            let strict = if rung.strict { ",strict" } else { "" };
            format!("eventual:{copies}{strict}")
        }
        v1::Level::Linearizable => "linearizable".to_owned(),
        v1::Level::Bounded => format!("bounded:{}ms", rung.staleness_max_ms),
        v1::Level::Session => "session".to_owned(),
        v1::Level::Stale => "stale".to_owned(),
        v1::Level::Unspecified => "the keyspace's level".to_owned(),
    };
    match rung.budget_ms {
        0 => level,
        budget => format!("{level}@{budget}ms"),
    }
}

impl World {
    /// Sends a request to the node at index `node`.
    pub(crate) async fn send(
        &self,
        node: usize,
        timeout: Duration,
        request: Request,
    ) -> RequestResult<Response> {
        self.trace
            .keep(|| TraceEvent::Request(describe_request(node, &request)));
        let Some(mut process) = self.process(node) else {
            // The node is down.
            self.trace
                .keep(|| TraceEvent::Response("(the node is not running)".to_owned()));
            return RequestResult::Rejected;
        };
        let served = process.serve(request, timeout).await;
        self.trace.keep(|| {
            TraceEvent::Response(match &served {
                Some(Ok(_)) => String::new(),
                Some(Err(error)) => format!("({})", chain(error)),
                None => "(the node stopped)".to_owned(),
            })
        });
        match served {
            Some(Ok(response)) => RequestResult::Done(response),
            Some(Err(error)) if error.effect() == Effect::None => RequestResult::Rejected,
            Some(Err(_)) | None => RequestResult::Unknown,
        }
    }

    pub(crate) async fn read(
        &self,
        node: usize,
        (keyspace, key): (&'static str, i64),
        level: Level,
        timeout: Duration,
    ) -> RequestResult<ReadResult> {
        let request = Request::Get(v1::GetRequest {
            keyspace: keyspace.to_owned(),
            key: encode_key(key),
            consistency: level.to_proto(),
            at_revision: 0,
        });
        match self.send(node, timeout, request).await {
            RequestResult::Done(Response::Get(response)) => {
                let entries = response.entry.into_iter().chain(response.siblings);
                let mut values: Vec<i64> =
                    entries.map(|entry| decode_value(&entry.value)).collect();
                values.sort_unstable();
                let context = response.receipt.unwrap_or_default().context;
                RequestResult::Done(ReadResult { values, context })
            }
            RequestResult::Done(_) | RequestResult::Unknown => RequestResult::Unknown,
            RequestResult::Rejected => RequestResult::Rejected,
        }
    }

    pub(crate) async fn write(
        &self,
        node: usize,
        write: Write<'_>,
        timeout: Duration,
    ) -> RequestResult<()> {
        let consistency = write.level.to_proto();
        let (keyspace, key) = (write.keyspace.to_owned(), encode_key(write.key));
        let context = write.context.cloned();
        let request = match write.value {
            Some(value) => Request::Put(v1::PutRequest {
                keyspace,
                key,
                value: encode_value(value),
                consistency,
                context,
                request_id: write.request_id,
                ..v1::PutRequest::default()
            }),
            None => Request::Delete(v1::DeleteRequest {
                keyspace,
                key,
                consistency,
                context,
                request_id: write.request_id,
                ..v1::DeleteRequest::default()
            }),
        };
        match self.send(node, timeout, request).await {
            RequestResult::Done(_) => RequestResult::Done(()),
            RequestResult::Rejected => RequestResult::Rejected,
            RequestResult::Unknown => RequestResult::Unknown,
        }
    }

    /// Runs a compare-and-set. `Done(true)` means that the old value matched and the new one was written.
    pub(crate) async fn compare_and_set(
        &self,
        node: usize,
        (keyspace, key): (&'static str, i64),
        (old, new): (Option<i64>, i64),
        timeout: Duration,
    ) -> RequestResult<bool> {
        use v1::expect::State;
        let state = match old {
            None => State::Absent(true),
            Some(old) => State::Value(encode_value(old)),
        };
        let request = Request::CompareAndSet(v1::CompareAndSetRequest {
            keyspace: keyspace.to_owned(),
            key: encode_key(key),
            expect: Some(v1::Expect { state: Some(state) }),
            value: encode_value(new),
            consistency: Level::Linearizable.to_proto(),
            ..v1::CompareAndSetRequest::default()
        });
        match self.send(node, timeout, request).await {
            RequestResult::Done(Response::CompareAndSet(set)) => RequestResult::Done(set.succeeded),
            RequestResult::Done(_) | RequestResult::Unknown => RequestResult::Unknown,
            RequestResult::Rejected => RequestResult::Rejected,
        }
    }
}

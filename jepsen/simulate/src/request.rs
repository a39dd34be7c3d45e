//! Helpers that send requests to a gateway and interpret the responses. Requests in flight die with their
//! process.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::{Effect, Reason, chain};
use tokio::time::Instant;

use crate::node::node_id;
use crate::receipts::{Exchange, target_of};
use crate::trace::TraceEvent;
use crate::world::World;

/// The key of liveness checks, which no client uses.
pub(crate) const PROBE_KEY: i64 = -1;
/// A node must respond at most this long after the deadline of a request.
const OVERRUN_MAX: Duration = Duration::from_secs(3);
/// Rows per page. It is small so that scans span many pages.
pub(crate) const PAGE_ROWS: u32 = 7;

/// The consistency level of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    Linearizable,
    Eventual {
        copies: v1::Copies,
        strict: bool,
    },
    /// Linearizable if that succeeds in time, otherwise eventual with one copy.
    Ladder,
    /// Session consistency, served by any replica that has everything the session has seen.
    Session,
    Bounded {
        staleness_ms: u32,
    },
    Stale,
}

/// Why a request was not served.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failure {
    pub(crate) message: String,
    pub(crate) reason: Option<Reason>,
    pub(crate) may_have_effect: bool,
    /// The error as a client receives it.
    pub(crate) wire: Box<v1::Error>,
}

const LADDER_TIMEOUT_MS: u32 = 300;

impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&format_consistency(&self.to_proto().unwrap_or_default()))
    }
}

impl Level {
    /// `eventual:one`.
    pub(crate) const ONE: Level = Level::Eventual { copies: v1::Copies::One, strict: false };

    /// The level without the options that apply only to writes.
    pub(crate) const fn for_reads(self) -> Level {
        match self {
            Level::Eventual { copies, .. } => Level::Eventual { copies, strict: false },
            other => other,
        }
    }

    pub(crate) fn to_proto(self) -> Option<v1::Consistency> {
        let mut rung = v1::Rung::default();
        match self {
            Level::Linearizable => rung.set_level(v1::Level::Linearizable),
            Level::Eventual { copies, strict } => {
                rung.set_level(v1::Level::Eventual);
                rung.set_copies(copies);
                rung.strict = strict;
            }
            Level::Ladder => {
                rung.set_level(v1::Level::Linearizable);
                rung.budget_ms = LADDER_TIMEOUT_MS;
                let mut ladder = Level::ONE.to_proto()?;
                ladder.rungs.insert(0, rung);
                return Some(ladder);
            }
            Level::Session => rung.set_level(v1::Level::Session),
            Level::Bounded { staleness_ms } => {
                rung.set_level(v1::Level::Bounded);
                rung.staleness_max_ms = staleness_ms;
            }
            Level::Stale => rung.set_level(v1::Level::Stale),
        }
        Some(v1::Consistency { rungs: vec![rung], ..v1::Consistency::default() })
    }
}

pub(crate) fn encode_key(key: i64) -> Bytes {
    quorate_workloads::name(key).into()
}

pub(crate) fn encode_value(value: i64) -> Bytes {
    Bytes::from(value.to_string())
}

pub(crate) fn decode_value(value: &[u8]) -> i64 {
    let unpadded = value.split(|byte| *byte == b' ').next().unwrap_or_default();
    // Map an unparsable value to one that no client writes.
    String::from_utf8_lossy(unpadded).parse().unwrap_or(i64::MIN)
}

pub(crate) fn get_request(keyspace: &str, key: i64, level: Level) -> v1::GetRequest {
    v1::GetRequest {
        keyspace: keyspace.to_owned(),
        key: encode_key(key),
        consistency: level.to_proto(),
        at_revision: 0,
        with_lease: false,
    }
}

pub(crate) fn put_request(keyspace: &str, key: i64, value: i64, level: Level) -> v1::PutRequest {
    v1::PutRequest {
        keyspace: keyspace.to_owned(),
        key: encode_key(key),
        value: encode_value(value),
        consistency: level.to_proto(),
        ..v1::PutRequest::default()
    }
}

/// Describes a request's target node and consistency level.
pub(crate) fn describe_request(node: usize, request: &Request) -> String {
    let level = target_of(request).map(|(_, consistency)| format_consistency(consistency));
    format!("at n{}, {}", node_id(node), level.unwrap_or_default())
}

/// Describes a request's operation, its key if it has only one, its node and its level.
pub(crate) fn describe(node: usize, request: &Request) -> String {
    let target = describe_request(node, request);
    let (operation, key) = match request {
        Request::Get(it) => ("get".to_owned(), &it.key),
        Request::Put(it) => (format!("put {} in", decode_value(&it.value)), &it.key),
        Request::Delete(it) => ("delete".to_owned(), &it.key),
        Request::Update(it) => ("update".to_owned(), &it.key),
        Request::Scan(it) => ("scan".to_owned(), &it.prefix),
        other => {
            let text = format!("{other:?}");
            return format!("{} {target}", text.split('(').next().unwrap_or_default());
        }
    };
    let keyspace = target_of(request).map_or("", |(keyspace, _)| keyspace);
    format!("{operation} {keyspace}/{} {target}", key.escape_ascii())
}

fn format_consistency(consistency: &v1::Consistency) -> String {
    let rungs: Vec<String> = consistency.rungs.iter().map(format_level).collect();
    let fence = if consistency.fence { ", fenced" } else { "" };
    format!("{}{fence}", rungs.join(" > "))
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
    /// Sends a request to the node at index `node`, and checks the receipt of its response.
    pub(crate) async fn serve(
        &self,
        node: usize,
        timeout: Duration,
        request: Request,
    ) -> Result<Response, Failure> {
        self.trace.keep(|| TraceEvent::Request(describe_request(node, &request)));
        let started = Instant::now();
        let result = self.attempt(node, timeout, &request).await;
        let exchange = Exchange { node, started, request: &request, result: &result };
        self.trace.keep(|| {
            let request = describe(node, &request);
            TraceEvent::Receipt(format!(
                "{request}, after {:?}: {}",
                started.elapsed(),
                exchange.describe_result()
            ))
        });
        self.check_exchange(&exchange);
        self.trace.keep(|| {
            let failure = result.as_ref().err();
            TraceEvent::Response(failure.map_or_else(String::new, |it| format!("({})", it.message)))
        });
        result
    }

    /// Executes a write that its client sent at `started`, and drops the response.
    pub(crate) async fn serve_unanswered(
        &self,
        node: usize,
        timeout: Duration,
        request: Request,
        started: Instant,
    ) {
        let result = self.attempt(node, timeout, &request).await;
        self.trace.line(|| {
            let exchange = Exchange { node, started, request: &request, result: &result };
            let request = describe(node, &request);
            format!(
                "response dropped: {request}, after {:?}: {}",
                started.elapsed(),
                exchange.describe_result()
            )
        });
        let result = result.and(Err(Failure { may_have_effect: true, ..Failure::default() }));
        self.check_exchange(&Exchange { node, started, request: &request, result: &result });
    }

    /// Executes one attempt, and checks the causes of its errors.
    async fn attempt(
        &self,
        node: usize,
        timeout: Duration,
        request: &Request,
    ) -> Result<Response, Failure> {
        let started = Instant::now();
        self.record_arrival(request);
        let result = self.serve_unchecked(node, timeout, request.clone()).await;
        self.causes.attempts.fetch_add(1, Ordering::Relaxed);
        let errors = match &result {
            Err(failure) => Vec::from_iter(failure.reason.map(|_| &*failure.wire)),
            Ok(Response::Batch(it)) => it.results.iter().flat_map(|it| &it.error).collect(),
            Ok(_) => Vec::new(),
        };
        errors.into_iter().for_each(|it| self.check_error(node, started, Some(request), it));
        self.check_resend(&Exchange { node, started, request, result: &result });
        result
    }

    async fn serve_unchecked(
        &self,
        node: usize,
        timeout: Duration,
        request: Request,
    ) -> Result<Response, Failure> {
        let failure = |message: &str, effect: Effect| Failure {
            message: message.to_owned(),
            reason: None,
            may_have_effect: effect != Effect::None,
            wire: Box::new(v1::Error {
                code: tonic::Code::Unavailable as u32,
                message: message.to_owned(),
                effect: effect.as_str().to_owned(),
                ..v1::Error::default()
            }),
        };
        let mut process =
            self.process(node).ok_or_else(|| failure("the node is not running", Effect::None))?;
        let served =
            tokio::time::timeout(timeout + OVERRUN_MAX, process.serve(request, timeout)).await;
        let served = served.map_err(|_| {
            self.report_stall(format!(
                "liveness: overdue response from node {}, {OVERRUN_MAX:?} after the deadline",
                node + 1
            ));
            failure("the node did not respond", Effect::Unknown)
        })?;
        served.ok_or_else(|| failure("the node stopped", Effect::Unknown))?.map_err(|error| {
            Failure {
                message: chain(&error),
                reason: error.reason(),
                may_have_effect: error.effect() != Effect::None,
                wire: Box::new(error.into()),
            }
        })
    }
}

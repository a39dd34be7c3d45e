//! The index workloads: look up keys through an index on their values, which is built, and occasionally
//! dropped and rebuilt, concurrently with other operations. The unique variant uses registers whose values
//! must not share a prefix.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use serde_json::{Value as Json, json};
use tokio::time::Instant;

use super::{Client, FINAL_READ_TIMEOUT, Workload, to_completion};
use crate::final_checks::RECOVERY_TIMEOUT;
use crate::history::CallOutcome;
use crate::request::{Level, RequestResult, decode_value, encode_key, encode_value};
use crate::world::World;

const INDEX: &str = "by-value";
/// Rows per page. It is small so that queries span many pages.
const PAGE_ROWS: u32 = 5;
/// This many consecutive values share one term of the unique index.
const VALUES_PER_TERM: i64 = 3;
/// Adding this to a value yields a term that collides only with its rivals plus the same offset.
pub(super) const TERM_OFFSET: i64 = 500_000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const QUORUM: Level = Level::Eventual {
    copies: v1::Copies::Quorum,
    strict: true,
};

/// Maps a number to a value for the unique index. The value's first five digits are its term.
pub(super) const fn contended_value(number: i64) -> i64 {
    (10_000 + number / VALUES_PER_TERM) * 10 + number % VALUES_PER_TERM
}

/// Whether the workload's index is ready. Starts building the index if it does not exist.
async fn is_ready(world: &World, at: usize, workload: Workload) -> bool {
    let is_unique = workload == Workload::Unique;
    let on = if is_unique {
        "substr(value, 1, 5)"
    } else {
        "value"
    };
    let request = v1::CreateIndexRequest {
        keyspace: workload.keyspace().to_owned(),
        index: Some(v1::Index {
            name: INDEX.to_owned(),
            on: on.to_owned(),
            unique: is_unique,
            ..v1::Index::default()
        }),
    };
    let Some(mut process) = world.process(at) else {
        return false;
    };
    let gateway = process.gateway.clone();
    let pending = gateway
        .boxed()
        .create_index(request, Instant::now() + FINAL_READ_TIMEOUT);
    let index = process
        .run_while_alive(pending)
        .await
        .and_then(|response| response.ok()?.index);
    index.is_some_and(|index| index.state() == v1::index::State::Ready)
}

/// Waits until the workload's index is ready.
pub(crate) async fn await_index(
    world: &World,
    at: usize,
    workload: Workload,
) -> Result<(), String> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while !is_ready(world, at, workload).await {
        if Instant::now() >= deadline {
            return Err(format!("the index of {} is not ready", workload.name()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The node and workload that a query targets, and its timeout.
#[derive(Clone, Copy)]
struct QueryTarget<'a> {
    world: &'a World,
    at: usize,
    workload: Workload,
    timeout: Duration,
}

impl QueryTarget<'_> {
    fn full_query(self, consistency: Option<v1::Consistency>) -> v1::QueryRequest {
        v1::QueryRequest {
            keyspace: self.workload.keyspace().to_owned(),
            index: INDEX.to_owned(),
            limit: PAGE_ROWS,
            consistency,
            ..v1::QueryRequest::default()
        }
    }

    /// Returns the rows of all pages, sorted by key and value, and their snapshot's revision.
    async fn query(self, mut request: v1::QueryRequest) -> Option<(Vec<(Bytes, i64)>, u64)> {
        let (mut rows, mut page_tokens) = (Vec::new(), BTreeSet::new());
        loop {
            let pending = Request::Query(request.clone());
            let RequestResult::Done(Response::Query(page)) =
                self.world.send(self.at, self.timeout, pending).await
            else {
                return None;
            };
            rows.extend(page.entries.into_iter().map(row));
            request.page_token = page.next_page_token;
            if !page_tokens.insert(request.page_token.clone()) {
                let workload = self.workload.name();
                self.world
                    .report_violation(format!("{workload}: a query returned to an earlier page"));
                return None;
            }
            if request.page_token.is_empty() {
                rows.sort();
                return Some((rows, page.at_revision));
            }
        }
    }

    async fn scan(self, template: v1::QueryRequest) -> Option<Vec<(Bytes, i64)>> {
        let mut request = v1::ScanRequest {
            keyspace: template.keyspace,
            at_revision: template.at_revision,
            consistency: template.consistency,
            ..v1::ScanRequest::default()
        };
        let mut rows = Vec::new();
        loop {
            let pending = Request::Scan(request.clone());
            let RequestResult::Done(Response::Scan(page)) =
                self.world.send(self.at, self.timeout, pending).await
            else {
                return None;
            };
            rows.extend(page.entries.into_iter().map(row));
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                rows.sort();
                return Some(rows);
            }
        }
    }

    /// Compares the whole index with a scan of the same snapshot, or of a quiescent cluster. Returns `None`
    /// if the comparison could not be made, for example because a request failed.
    async fn compare(self, consistency: Option<v1::Consistency>, is_quiescent: bool) -> Option<()> {
        let mut request = self.full_query(consistency);
        request.first_values = true;
        let (indexed, at) = self.query(request.clone()).await?;
        if at == 0 && !is_quiescent {
            return None;
        }
        request.at_revision = at;
        let scanned = self.scan(request).await?;
        let (workload, node) = (self.workload.name(), self.at + 1);
        if indexed != scanned {
            let difference = |all: &[(Bytes, i64)], other: &[(Bytes, i64)]| {
                Vec::from_iter(all.iter().filter(|row| !other.contains(row)).cloned())
            };
            let (missed, extra) = (
                difference(&scanned, &indexed),
                difference(&indexed, &scanned),
            );
            self.world.report_violation(format!(
                "{workload}: at node {node} the index lacks {missed:?} and has extra {extra:?}"
            ));
        }
        let mut terms = BTreeSet::new();
        let duplicate = scanned.iter().find(|(_, value)| !terms.insert(value / 10));
        if let Some((_, value)) = duplicate.filter(|_| self.workload == Workload::Unique) {
            let problem = format!("{workload}: two keys have the term of {value}");
            self.world.report_violation(problem);
        }
        Some(())
    }
}

fn row(entry: v1::KeyValue) -> (Bytes, i64) {
    (entry.key, decode_value(&entry.value))
}

impl Client {
    pub(super) async fn indexed(&mut self, key: i64) {
        let workload = self.recorder.workload();
        match (workload, self.rng.below(100)) {
            (Workload::Unique, 0..10) | (Workload::Index, 0..8) => self.compare_index().await,
            (Workload::Unique, _) => self.register(key).await,
            (Workload::Index, 8..28) => self.read_by_index(key).await,
            (_, 28..31) => self.create_or_drop_index().await,
            (_, 31..45) => self.replace(key).await,
            (Workload::Index, _) => self.mixed(key).await,
            (_, _) => self.sibling(key).await,
        }
    }

    fn query_target(&mut self) -> QueryTarget<'_> {
        let (at, timeout) = (self.node(), self.random_timeout());
        QueryTarget {
            world: &self.world,
            workload: self.recorder.workload(),
            at,
            timeout,
        }
    }

    /// Creates the index if it does not exist, and occasionally drops it.
    async fn create_or_drop_index(&mut self) {
        let (at, workload) = (self.node(), self.recorder.workload());
        if is_ready(&self.world, at, workload).await
            && self.rng.percent(4)
            && let Some(mut process) = self.world.process(at)
        {
            let request = v1::DropIndexRequest {
                keyspace: workload.keyspace().to_owned(),
                name: INDEX.to_owned(),
            };
            let gateway = process.gateway.clone();
            let pending = gateway
                .boxed()
                .drop_index(request, Instant::now() + FINAL_READ_TIMEOUT);
            process.run_while_alive(pending).await;
        }
    }

    async fn compare_index(&mut self) {
        let (level, staleness_max_ms) = match self.rng.below(3) {
            0 => (v1::Level::Linearizable, 0),
            1 => (v1::Level::Bounded, 1_000),
            _ => (v1::Level::Stale, 0),
        };
        let rung = v1::Rung {
            level: level as i32,
            staleness_max_ms,
            ..v1::Rung::default()
        };
        let consistency = v1::Consistency {
            rungs: vec![rung],
            ..v1::Consistency::default()
        };
        self.query_target().compare(Some(consistency), false).await;
    }

    /// A linearizable read of one key through the index.
    async fn read_by_index(&mut self, key: i64) {
        let call = self.call("read", key, Json::Null);
        let target = self.query_target();
        let request = v1::QueryRequest {
            start: encode_key(key),
            end: [&encode_key(key)[..], b"\0"].concat().into(),
            ..target.full_query(Level::Linearizable.to_proto())
        };
        let read = target
            .query(request)
            .await
            .map_or(RequestResult::Rejected, RequestResult::Done);
        let (end, output) = to_completion(&read, |(rows, _)| {
            json!(Vec::from_iter(rows.iter().map(|row| row.1)))
        });
        self.end(&call, end, &output);
    }

    /// Checks that a quorum query does not find a value that a quorum write has replaced.
    async fn replace(&mut self, key: i64) {
        let seen = self.seen.get(&key).cloned().unwrap_or_default();
        let is_mixed = self.recorder.workload() == Workload::Index;
        let f = if is_mixed { "eventual-write" } else { "write" };
        if self.write(f, key, true, QUORUM).await != CallOutcome::Ok {
            return;
        }
        for replaced in seen.values {
            let term = Some(v1::Term {
                term: Some(v1::term::Term::Text(encode_value(replaced))),
            });
            let target = self.query_target();
            let mut request = target.full_query(QUORUM.for_reads().to_proto());
            request.terms.push(v1::TermSpan {
                from: term.clone(),
                to: term,
            });
            let found = target.query(request).await;
            if found.is_some_and(|(rows, _)| rows.contains(&(encode_key(key), replaced))) {
                let problem = format!("the index returned {replaced}, which was replaced");
                self.world.report_violation(problem);
            }
        }
    }
}

/// Checks that after healing, the index is ready on every node and agrees with the values.
pub(super) async fn finish(world: &World, workload: Workload) {
    for at in world.healthy_nodes() {
        let target = QueryTarget {
            world,
            at,
            workload,
            timeout: FINAL_READ_TIMEOUT,
        };
        let level = match workload {
            Workload::Unique => Level::Linearizable,
            _ => Level::Eventual {
                copies: v1::Copies::One,
                strict: false,
            },
        };
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while !is_ready(world, at, workload).await
            || target.compare(level.to_proto(), true).await.is_none()
        {
            if Instant::now() >= deadline {
                let (name, node) = (workload.name(), at + 1);
                return world.report_violation(format!("{name}: node {node} served no query"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

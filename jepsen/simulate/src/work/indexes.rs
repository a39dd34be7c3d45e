//! The index workloads: look up keys through an index on their values, which is built, and occasionally
//! dropped and rebuilt, concurrently with other operations. The unique variant uses registers whose values
//! must not share a prefix.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use serde_json::{Value as Json, json};
use tokio::time::Instant;

use super::{Client, FINAL_WITHIN, Work, told};
use crate::ask::{Asked, Level, name, number, text};
use crate::final_checks::WHOLE_MAX;
use crate::history::End;
use crate::world::World;

const INDEX: &str = "by-value";
/// Rows per page. It is small so that queries span many pages.
const PAGE_ROWS: u32 = 5;
/// This many consecutive values share one term of the unique index.
const RIVALS: i64 = 3;
/// Adding this to a value yields a term that collides only with its rivals plus the same offset.
pub(super) const APART: i64 = 500_000;
const LOOK_PAUSE: Duration = Duration::from_millis(50);
const QUORUM: Level = Level::Eventual {
    copies: v1::Copies::Quorum,
    strict: true,
};

/// Maps a number to a value for the unique index. The value's first five digits are its term.
pub(super) const fn among_rivals(number: i64) -> i64 {
    (10_000 + number / RIVALS) * 10 + number % RIVALS
}

/// Whether the workload's index is ready. Starts building the index if it does not exist.
async fn is_ready(world: &World, at: usize, work: Work) -> bool {
    let is_unique = work == Work::Unique;
    let on = if is_unique {
        "substr(value, 1, 5)"
    } else {
        "value"
    };
    let request = v1::CreateIndexRequest {
        keyspace: work.keyspace().to_owned(),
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
    let asked = gateway
        .boxed()
        .create_index(request, Instant::now() + FINAL_WITHIN);
    let index = process.outlive(asked).await.and_then(|it| it.ok()?.index);
    index.is_some_and(|index| index.state() == v1::index::State::Ready)
}

/// Waits until the workload's index is ready.
pub(crate) async fn await_index(world: &World, at: usize, work: Work) -> Result<(), String> {
    let deadline = Instant::now() + WHOLE_MAX;
    while !is_ready(world, at, work).await {
        if Instant::now() >= deadline {
            return Err(format!("the index of {} is not ready", work.name()));
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
    Ok(())
}

/// The node and workload that a query targets, and its timeout.
#[derive(Clone, Copy)]
struct Asking<'a> {
    world: &'a World,
    at: usize,
    work: Work,
    within: Duration,
}

impl Asking<'_> {
    fn everything(self, consistency: Option<v1::Consistency>) -> v1::QueryRequest {
        v1::QueryRequest {
            keyspace: self.work.keyspace().to_owned(),
            index: INDEX.to_owned(),
            limit: PAGE_ROWS,
            consistency,
            ..v1::QueryRequest::default()
        }
    }

    /// Returns the rows of all pages, sorted by key and value, and their snapshot's revision.
    async fn query(self, mut request: v1::QueryRequest) -> Option<(Vec<(Bytes, i64)>, u64)> {
        let mut rows = Vec::new();
        loop {
            let asked = Request::Query(request.clone());
            let Asked::Done(Response::Query(page)) =
                self.world.ask(self.at, self.within, asked).await
            else {
                return None;
            };
            rows.extend(page.entries.into_iter().map(row));
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                rows.sort();
                return Some((rows, page.at_revision));
            }
        }
    }

    async fn scan(self, like: v1::QueryRequest) -> Option<Vec<(Bytes, i64)>> {
        let mut request = v1::ScanRequest {
            keyspace: like.keyspace,
            at_revision: like.at_revision,
            consistency: like.consistency,
            ..v1::ScanRequest::default()
        };
        let mut rows = Vec::new();
        loop {
            let asked = Request::Scan(request.clone());
            let Asked::Done(Response::Scan(page)) =
                self.world.ask(self.at, self.within, asked).await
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
    async fn compare(self, consistency: Option<v1::Consistency>, is_at_rest: bool) -> Option<()> {
        let mut request = self.everything(consistency);
        request.first_values = true;
        let (indexed, at) = self.query(request.clone()).await?;
        if at == 0 && !is_at_rest {
            return None;
        }
        request.at_revision = at;
        let scanned = self.scan(request).await?;
        let (work, node) = (self.work.name(), self.at + 1);
        if indexed != scanned {
            let lacking = |all: &[(Bytes, i64)], other: &[(Bytes, i64)]| {
                Vec::from_iter(all.iter().filter(|row| !other.contains(row)).cloned())
            };
            let (missed, extra) = (lacking(&scanned, &indexed), lacking(&indexed, &scanned));
            self.world.report_violation(format!(
                "{work}: at node {node} the index lacks {missed:?} and has extra {extra:?}"
            ));
        }
        let mut terms = BTreeSet::new();
        let twin = scanned.iter().find(|(_, value)| !terms.insert(value / 10));
        if let Some((_, value)) = twin.filter(|_| self.work == Work::Unique) {
            let problem = format!("{work}: two keys have the term of {value}");
            self.world.report_violation(problem);
        }
        Some(())
    }
}

fn row(entry: v1::KeyValue) -> (Bytes, i64) {
    (entry.key, number(&entry.value))
}

impl Client {
    pub(super) async fn indexed(&mut self, key: i64) {
        let work = self.tape.work();
        match (work, self.dice.below(100)) {
            (Work::Unique, 0..10) | (Work::Index, 0..8) => self.compare_index().await,
            (Work::Unique, _) => self.register(key).await,
            (Work::Index, 8..28) => self.read_by_index(key).await,
            (_, 28..31) => self.tend_index().await,
            (_, 31..45) => self.replace(key).await,
            (Work::Index, _) => self.mixed(key).await,
            (_, _) => self.sibling(key).await,
        }
    }

    fn asking(&mut self) -> Asking<'_> {
        let (at, within) = (self.node(), self.within());
        Asking {
            world: &self.world,
            work: self.tape.work(),
            at,
            within,
        }
    }

    /// Creates the index if it does not exist, and occasionally drops it.
    async fn tend_index(&mut self) {
        let (at, work) = (self.node(), self.tape.work());
        if is_ready(&self.world, at, work).await
            && self.dice.percent(4)
            && let Some(mut process) = self.world.process(at)
        {
            let request = v1::DropIndexRequest {
                keyspace: work.keyspace().to_owned(),
                name: INDEX.to_owned(),
            };
            let gateway = process.gateway.clone();
            let asked = gateway
                .boxed()
                .drop_index(request, Instant::now() + FINAL_WITHIN);
            process.outlive(asked).await;
        }
    }

    async fn compare_index(&mut self) {
        let (level, staleness_max_ms) = match self.dice.below(3) {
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
        self.asking().compare(Some(consistency), false).await;
    }

    /// A linearizable read of one key through the index.
    async fn read_by_index(&mut self, key: i64) {
        let call = self.call("read", key, Json::Null);
        let asking = self.asking();
        let request = v1::QueryRequest {
            start: name(key),
            end: [&name(key)[..], b"\0"].concat().into(),
            ..asking.everything(Level::Linearizable.wire())
        };
        let read = asking
            .query(request)
            .await
            .map_or(Asked::Refused, Asked::Done);
        let (end, shown) = told(&read, |(rows, _)| {
            json!(Vec::from_iter(rows.iter().map(|row| row.1)))
        });
        self.end(&call, end, &shown);
    }

    /// Checks that a quorum query does not find a value that a quorum write has replaced.
    async fn replace(&mut self, key: i64) {
        let seen = self.seen.get(&key).cloned().unwrap_or_default();
        let is_mixed = self.tape.work() == Work::Index;
        let f = if is_mixed { "eventual-write" } else { "write" };
        if self.write(f, key, true, QUORUM).await != End::Ok {
            return;
        }
        for dead in seen.values {
            let term = Some(v1::Term {
                term: Some(v1::term::Term::Text(text(dead))),
            });
            let asking = self.asking();
            let mut request = asking.everything(super::for_reads(QUORUM).wire());
            request.terms.push(v1::TermSpan {
                from: term.clone(),
                to: term,
            });
            let found = asking.query(request).await;
            if found.is_some_and(|(rows, _)| rows.contains(&(name(key), dead))) {
                let problem = format!("the index returned {dead}, which was replaced");
                self.world.report_violation(problem);
            }
        }
    }
}

/// Checks that after healing, the index is ready on every node and agrees with the values.
pub(super) async fn finish(world: &World, work: Work) {
    for at in world.sound() {
        let asking = Asking {
            world,
            at,
            work,
            within: FINAL_WITHIN,
        };
        let level = match work {
            Work::Unique => Level::Linearizable,
            _ => Level::Eventual {
                copies: v1::Copies::One,
                strict: false,
            },
        };
        let deadline = Instant::now() + WHOLE_MAX;
        while !is_ready(world, at, work).await || asking.compare(level.wire(), true).await.is_none()
        {
            if Instant::now() >= deadline {
                let (name, node) = (work.name(), at + 1);
                return world.report_violation(format!("{name}: node {node} served no query"));
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
    }
}

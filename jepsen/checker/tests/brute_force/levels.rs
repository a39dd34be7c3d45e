//! Compares the checker of `levels` with an enumeration of all executions of one key.
//!
//! An execution states which writes replace which, and which writes each read sees. The histories have gets, puts and
//! deletes with sessions, contexts, fallbacks, failures and partitions, but no retries, ladders or watches.

use std::path::Path;

use quorate_jepsen::history::{Outcome, operations};
use quorate_jepsen::levels::Level::{All, Bounded, Linearizable, One, Quorum, Stale};
use quorate_jepsen::levels::{Call, Failure, Health, Period, Read, Replaces, Write};
use quorate_jepsen::{Budget, Model, Options, check};
use serde_json::json;

use super::recording::{Slot, schedule};
use super::rng::SeededRng;
use super::{Agreement, FULL_HISTORIES, QUICK_HISTORIES, seeds};

/// The time between two events, which exceeds the error of timestamps.
const TICK_NS: u64 = 10_000_000;
const WRITES_MAX: usize = 4;
const ISOLATED_NODE: u64 = 0;

/// A set of writes, with one bit for each. A put's value is its index.
type Set = usize;

fn has(set: Set, write: usize) -> bool {
    (set >> write) & 1 == 1
}

struct History {
    writes: Vec<Call>,
    reads: Vec<Call>,
}

fn draw_call(rng: &mut SeededRng, slot: &Slot, health: Health, is_write: bool) -> Call {
    let call = Call {
        operation: if is_write { "put" } else { "get" }.to_owned(),
        start_ns: slot.invoked * TICK_NS,
        end_ns: slot.completed.unwrap_or(100 + slot.invoked) * TICK_NS,
        ..Call::default()
    };
    if slot.outcome != Outcome::Ok {
        let failure = Some(Failure {
            may_apply: slot.outcome == Outcome::Unknown,
            is_transient: true,
            ..Failure::default()
        });
        return Call { failure, ..call };
    }
    let bounded = Bounded { bound_ms: 50, staleness_ms: rng.below(50) };
    let levels = [Linearizable, Linearizable, Quorum, All, One, Stale, bounded];
    let node = rng.below(3);
    let level = if health == Health::Isolated(node) {
        One
    } else {
        levels[rng.below(if is_write { 5 } else { 7 }) as usize]
    };
    let falls_back = health != Health::Healthy && level == Quorum && rng.percent(50);
    Call {
        level: Some(level),
        node,
        period: Period { number: 0, health },
        session: rng.percent(30).then_some(1),
        fallback: if falls_back { ["leader", "primaries"][rng.below(2) as usize] } else { "" }
            .to_owned(),
        revision: if is_write && level == Linearizable {
            slot.effect * 100 + slot.invoked + 1
        } else {
            0
        },
        ..call
    }
}

/// Draws calls whose reads mostly return the latest write.
fn draw(rng: &mut SeededRng) -> History {
    let count = 4 + rng.below(4) as usize;
    let mut slots = schedule(rng, count);
    slots.sort_by_key(|slot| slot.effect);
    let health =
        [Health::Healthy, Health::Faulty, Health::Isolated(ISOLATED_NODE)][rng.below(3) as usize];
    let (mut writes, mut reads) = (Vec::<Call>::new(), Vec::new());
    for slot in &slots {
        let (key, next) = ("k".to_owned(), writes.len() as i64);
        let is_write = next == 0 || writes.len() < WRITES_MAX && rng.percent(40);
        let mut call = draw_call(rng, slot, health, is_write);
        if is_write {
            let replaces = if call.level != Some(Linearizable) && rng.percent(25) {
                let earlier = writes.iter().filter(|it| precedes(it, &call) && rng.percent(60));
                Replaces::Context(earlier.filter_map(|it| it.writes[0].value).collect())
            } else {
                Replaces::All
            };
            let value = rng.percent(80).then_some(next);
            call.writes.push(Write { key, value, replaces });
            writes.push(call);
        } else if call.failure.is_none() {
            let mut values: Vec<i64> =
                writes.iter().rev().filter_map(|it| it.writes[0].value).collect();
            values.retain(|value| (value + 1 == next) != rng.percent(20));
            values.extend(rng.percent(5).then_some(next));
            call.reads.push(Read { key, values, has_more: false });
            reads.push(call);
        }
    }
    History { writes, reads }
}

fn precedes(first: &Call, then: &Call) -> bool {
    first.failure.is_none() && first.end_ns < then.start_ns
}

fn share_session(one: &Call, other: &Call) -> bool {
    one.session.and(other.session).is_some()
}

/// Sessions and linearizable calls never go back.
fn continues(first: &Call, then: &Call) -> bool {
    precedes(first, then)
        && (share_session(first, then) || [first.level, then.level] == [Some(Linearizable); 2])
}

/// The tables of levels and of fallbacks in the reference.
fn overlaps(write: &Call, then: &Call) -> bool {
    let lacks = |what: &str| write.fallback == what || then.fallback == what;
    precedes(write, then)
        && match write.level.zip(then.level) {
            Some((One, All) | (All, One)) => then.period.health == Health::Healthy,
            Some((Quorum | All, Quorum | All)) => !lacks("primaries"),
            Some((Linearizable, Quorum | All) | (Quorum | All, Linearizable)) => {
                !lacks("primaries") && !lacks("leader")
            }
            Some((Linearizable, Bounded { staleness_ms, .. })) => {
                then.start_ns - write.end_ns > staleness_ms * 1_000_000
            }
            _ => false,
        }
}

fn is_logged_before(first: &Call, then: &Call) -> bool {
    (1..then.revision).contains(&first.revision)
}

impl History {
    fn writes_where(&self, condition: impl Fn(usize) -> bool) -> Set {
        (0..self.writes.len()).filter(|it| condition(*it)).map(|it| 1_usize << it).sum()
    }

    /// Every set of writes from `min` to `max`.
    fn sets(&self, min: Set, max: Set) -> Vec<Set> {
        (0..1_usize << self.writes.len())
            .filter(|set| set & min == min && set | max == max)
            .collect()
    }

    fn puts(&self) -> Set {
        self.writes_where(|it| self.writes[it].writes[0].value.is_some())
    }

    fn may_apply(&self, write: usize) -> bool {
        self.writes[write].failure.as_ref().is_none_or(|it| it.may_apply)
    }

    /// A write, and the reads that returned it.
    fn witnesses(&self, write: usize) -> impl Iterator<Item = &Call> {
        let readers =
            self.reads.iter().filter(move |it| it.reads[0].values.contains(&(write as i64)));
        readers.chain([&self.writes[write]])
    }

    fn must_see(&self, call: &Call) -> Set {
        self.writes_where(|write| {
            self.writes[write] != *call
                && (overlaps(&self.writes[write], call)
                    || is_logged_before(&self.writes[write], call)
                    || self.witnesses(write).any(|it| continues(it, call)))
        })
    }

    /// Every set of values that a write can replace.
    fn replacements(&self, new: usize) -> Vec<Set> {
        let call = &self.writes[new];
        if let Replaces::Context(values) = &call.writes[0].replaces {
            return vec![self.writes_where(|it| values.contains(&(it as i64)))];
        }
        let reachable = self.writes_where(|old| {
            let other = &self.writes[old];
            let is_across = [call.period.health, other.period.health]
                == [Health::Isolated(ISOLATED_NODE); 2]
                && (call.node == ISOLATED_NODE) != (other.node == ISOLATED_NODE);
            old != new
                && !is_logged_before(call, other)
                && !self.witnesses(new).any(|it| precedes(it, other))
                && (!is_across || self.witnesses(old).any(|it| share_session(it, call)))
        });
        self.sets(self.must_see(call) & self.puts(), reachable & self.puts())
    }

    /// Tries every choice for the writes after those in `replaced`, which has the values that each replaces.
    fn has_execution(&self, replaced: &[Set]) -> bool {
        if replaced.len() < self.writes.len() {
            let mut choices = self.replacements(replaced.len()).into_iter();
            return choices.any(|set| self.has_execution(&[replaced, &[set]].concat()));
        }
        let cyclic = replaced
            .iter()
            .fold(Set::MAX, |rest, _| self.writes_where(|it| replaced[it] & rest != 0));
        cyclic == 0 && self.explains_reads(replaced, &[])
    }

    /// Tries every choice for the reads after those in `seen`, which has the writes that each sees.
    fn explains_reads(&self, replaced: &[Set], seen: &[Set]) -> bool {
        let Some(read) = self.reads.get(seen.len()) else {
            return true;
        };
        let returned: Set = read.reads[0].values.iter().map(|it| 1_usize << *it).sum();
        let earlier = self.reads.iter().zip(seen).filter(|(it, _)| continues(it, read));
        let required = earlier.fold(self.must_see(read), |set, (_, seen)| set | seen);
        let begun = self.writes_where(|it| self.may_apply(it) && !precedes(read, &self.writes[it]));
        self.sets(required, begun).into_iter().any(|set| {
            let hidden = self.writes_where(|old| {
                (0..replaced.len()).any(|new| has(set, new) && has(replaced[new], old))
            });
            set & self.puts() & !hidden == returned
                && self.explains_reads(replaced, &[seen, &[set]].concat())
        })
    }

    fn is_valid(&self) -> bool {
        self.has_execution(&[])
            && self.reads.iter().all(|read| {
                let values = &read.reads[0].values;
                // The newest sibling is first.
                !values.iter().any(|it| {
                    precedes(&self.writes[values[0] as usize], &self.writes[*it as usize])
                })
            })
    }

    fn json_lines(&self) -> String {
        let mut events = Vec::new();
        for (process, call) in self.writes.iter().chain(&self.reads).enumerate() {
            let f = if call.writes.is_empty() { "read" } else { "put" };
            let end = match &call.failure {
                None => "ok",
                Some(failure) if failure.may_apply => "info",
                Some(_) => "fail",
            };
            for (time, kind) in [(call.start_ns, "invoke"), (call.end_ns, end)] {
                let event = json!({"process": process, "type": kind, "f": f, "value": call});
                events.push((time, format!("{event}\n")));
            }
        }
        events.sort();
        events.into_iter().map(|(_, line)| line).collect()
    }
}

fn agree(histories: u64) {
    let mut agreement = Agreement::new("levels", "");
    for seed in seeds(histories) {
        let mut rng = SeededRng::new(seed);
        let history = std::iter::repeat_with(|| draw(&mut rng))
            .find(|it| it.reads.len() > 1 && it.writes.len() > 1)
            .expect("the draws never end");
        let text = history.json_lines();
        let stream = operations(text.as_bytes(), Path::new("history.jsonl"));
        let report = check(stream, Model::Levels, &Options::default(), &mut Budget::unbounded());
        agreement.record(seed, &report.expect(&text), history.is_valid(), || {
            let calls = history.writes.iter().chain(&history.reads);
            Vec::from_iter(calls.map(ToString::to_string)).join("\n")
        });
    }
    Agreement::assert_all(&[agreement]);
}

#[test]
fn levels_agree_with_all_executions() {
    agree(QUICK_HISTORIES);
}

#[test]
#[ignore = "slow"]
fn levels_agree_on_many_histories() {
    agree(FULL_HISTORIES);
}

//! Checks watches: each watcher receives each change to its keys once, in the store's order, and
//! nothing else.
//!
//! Writers record their changes and the assigned revisions; watchers record the events that they
//! receive. A watcher that starts from *now* must receive every write invoked after it started, and one
//! that starts from the *beginning* must receive all writes. Watchers are also checked against each
//! other: within a range, a watcher that received two events must receive any change between them, even
//! if its writer got no response.

use std::collections::{BTreeMap, BTreeSet};

use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch};
use crate::hash::FastMap;
use crate::history::{Operation, Outcome};
use crate::report::{Finding, Location, Report};
use crate::value::Value;

/// Identifies a change: its range, its revision in that range, and its key.
type ChangeId = (i64, i64, Value);

/// Checks watch events against writes.
#[derive(Default)]
pub struct Watch {
    writes: Vec<Write>,
    watchers: BTreeMap<i64, Watcher>,
    operations: u64,
}

/// A put, or a delete of an existing key.
struct Write {
    key: Value,
    /// `None` for a delete.
    value: Option<Value>,
    outcome: Outcome,
    /// The revision in the acknowledgement, if there was one.
    revision: Option<i64>,
    invoked: u64,
    returned: u64,
    location: Location,
}

#[derive(Default)]
struct Watcher {
    begin: Option<WatchStart>,
    events: Vec<ReceivedEvent>,
    /// The invocation of `last-events`, which must deliver all writes acknowledged before it.
    end: Option<(u64, Location)>,
}

#[derive(Clone, Copy)]
struct WatchStart {
    invoked: u64,
    returned: u64,
    from_beginning: bool,
}

/// An event received by a watcher.
struct ReceivedEvent {
    id: ChangeId,
    value: Option<Value>,
    position: u64,
    location: Location,
}

/// A change that at least one watcher received.
struct Change {
    value: Option<Value>,
    /// The index of the matching write, if there is one.
    write: Option<usize>,
}

impl Watch {
    fn write(&mut self, operation: &Operation, is_put: bool) -> Result<(), ModelMismatch> {
        let key = operation.key.clone();
        let key = key.ok_or_else(|| ModelMismatch::new(operation, "missing `key`"))?;
        let output = &operation.output;
        let revision = match (operation.outcome, output.field("revision")) {
            (Outcome::Ok, Some(Value::Int(revision))) => Some(*revision),
            // The key did not exist, so nothing changed.
            (Outcome::Ok, Some(Value::Nil)) if !is_put => return Ok(()),
            (Outcome::Ok, _) => {
                let message = format!("expected a result {{revision}}, found `{output}`");
                return Err(ModelMismatch::new(operation, message));
            }
            (Outcome::Fail | Outcome::Unknown, _) => None,
        };
        self.writes.push(Write {
            key,
            value: is_put.then(|| operation.input.clone()),
            outcome: operation.outcome,
            revision,
            invoked: operation.invoked.position,
            returned: operation.returned(),
            location: Location::from_operation(operation),
        });
        Ok(())
    }

    fn watcher(&mut self, operation: &Operation) -> Result<&mut Watcher, ModelMismatch> {
        let number = operation.input.field("watcher").and_then(Value::as_int);
        let number = number.ok_or_else(|| ModelMismatch::new(operation, "missing `watcher`"))?;
        Ok(self.watchers.entry(number).or_default())
    }

    fn begin(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        let from = operation.input.field("from").and_then(Value::as_text);
        let from_beginning = match from {
            Some("now") => false,
            Some("beginning") => true,
            _ => {
                return Err(ModelMismatch::new(operation, "`from` must be now or beginning"));
            }
        };
        let begin = WatchStart {
            invoked: operation.invoked.position,
            returned: operation.returned(),
            from_beginning,
        };
        let watcher = self.watcher(operation)?;
        if watcher.begin.replace(begin).is_some() {
            return Err(ModelMismatch::new(operation, "this watcher has already started"));
        }
        Ok(())
    }

    fn record_events(&mut self, operation: &Operation, is_last: bool) -> Result<(), ModelMismatch> {
        let mismatch = || {
            let message = "expected a result {events [[RANGE REVISION KEY VALUE] …]}";
            ModelMismatch::new(operation, message)
        };
        let events = operation.output.field("events").and_then(Value::as_list);
        let mut received = Vec::new();
        for event in events.ok_or_else(mismatch)? {
            let Some([Value::Int(range), Value::Int(revision), key, value]) = event.as_list()
            else {
                return Err(mismatch());
            };
            received.push(ReceivedEvent {
                id: (*range, *revision, key.clone()),
                value: (!value.is_nil()).then(|| value.clone()),
                position: operation.returned(),
                location: Location::from_operation(operation),
            });
        }
        let watcher = self.watcher(operation)?;
        watcher.events.extend(received);
        if is_last {
            watcher.end = Some((operation.invoked.position, Location::from_operation(operation)));
        }
        Ok(())
    }

    /// Collects all changes that any watcher received, and reports those that match no write.
    fn changes(&self, report: &mut Report) -> BTreeMap<ChangeId, Change> {
        let mut matcher = WriteMatcher::new(&self.writes);
        let mut changes: BTreeMap<ChangeId, Change> = BTreeMap::new();
        for (number, watcher) in &self.watchers {
            for event in &watcher.events {
                if let Some(change) = changes.get(&event.id) {
                    if change.value != event.value {
                        let summary = format!(
                            "{event} ({}, watcher {number}); another watcher received {}",
                            event.location,
                            format_value(change.value.as_ref())
                        );
                        report.invalid(
                            Finding::new("disagreement", summary).citing([event.location]),
                        );
                    }
                    continue;
                }
                let write = matcher.match_event(event).map_err(|(anomaly, reason)| {
                    let summary =
                        format!("{event} ({}, watcher {number}): {reason}", event.location);
                    report.invalid(Finding::new(anomaly, summary).citing([event.location]));
                });
                let value = event.value.clone();
                let write = write.ok();
                changes.insert(event.id.clone(), Change { value, write });
            }
        }
        changes
    }

    /// Checks that a watcher received its events once and in order, and none from before it started.
    fn check_order(&self, number: i64, changes: &BTreeMap<ChangeId, Change>, report: &mut Report) {
        let watcher = &self.watchers[&number];
        let mut seen = BTreeSet::new();
        let mut last: BTreeMap<i64, &ReceivedEvent> = BTreeMap::new();
        for event in &watcher.events {
            let mut add_finding = |anomaly, reason: String| {
                let summary = format!("{event} ({}, watcher {number}): {reason}", event.location);
                report.invalid(Finding::new(anomaly, summary).citing([event.location]));
            };
            let (range, revision, _) = event.id;
            if !seen.insert(&event.id) {
                add_finding("twice", "it was already delivered".to_owned());
                continue;
            }
            match last.get(&range) {
                Some(before) if before.id.1 > revision => {
                    add_finding(
                        "disorder",
                        format!("delivered after {before} ({})", before.location),
                    );
                }
                _ => {
                    last.insert(range, event);
                }
            }
            let write = changes.get(&event.id).and_then(|change| change.write);
            let write = write.map(|write| &self.writes[write]);
            let begin = watcher.begin.filter(|begin| !begin.from_beginning);
            if let (Some(write), Some(begin)) = (write, begin)
                && write.returned < begin.invoked
            {
                let reason = "it was acknowledged before the watch from `now` was invoked";
                add_finding("early", format!("{reason} ({})", write.location));
            }
        }
    }

    /// Reports changes that a watcher should have received but did not.
    fn check_losses(&self, number: i64, changes: &BTreeMap<ChangeId, Change>, report: &mut Report) {
        let watcher = &self.watchers[&number];
        let Some(begin) = watcher.begin else {
            return;
        };
        let seen: BTreeSet<&ChangeId> = watcher.events.iter().map(|event| &event.id).collect();
        let mut spans: BTreeMap<i64, (i64, i64)> = BTreeMap::new();
        for (range, revision, _) in &seen {
            let span = spans.entry(*range).or_insert((*revision, *revision));
            span.1 = *revision;
        }
        for (id, change) in changes.iter().filter(|(id, _)| !seen.contains(id)) {
            let write = change.write.map(|write| &self.writes[write]);
            let span = spans.get(&id.0);
            let is_late = span.is_none_or(|(_, last)| id.1 > *last);
            let is_after_start = begin.from_beginning
                || span.is_some_and(|(first, _)| id.1 > *first)
                || write.is_some_and(|write| write.invoked > begin.returned);
            let is_before_end = !is_late || write.is_some_and(|write| watcher.ends_after(write));
            if is_after_start && is_before_end {
                let message = describe_change(&id.2, change.value.as_ref(), Some(id.1));
                let location = write.map(|write| format!(" ({})", write.location));
                let rest = "was delivered to other watchers, but not to watcher";
                let summary = format!("{message}{} {rest} {number}", location.unwrap_or_default());
                report.invalid(
                    Finding::new("lost", summary).citing(write.map(|write| write.location)),
                );
            }
        }
        self.check_undelivered(number, changes, begin, report);
    }

    /// Reports acknowledged writes that no watcher received.
    fn check_undelivered(
        &self,
        number: i64,
        changes: &BTreeMap<ChangeId, Change>,
        begin: WatchStart,
        report: &mut Report,
    ) {
        let delivered: BTreeSet<usize> =
            changes.values().filter_map(|change| change.write).collect();
        let watcher = &self.watchers[&number];
        for (at, write) in self.writes.iter().enumerate() {
            let is_after_start = begin.from_beginning || write.invoked > begin.returned;
            let is_before_end = write.outcome == Outcome::Ok && watcher.ends_after(write);
            if is_after_start && is_before_end && !delivered.contains(&at) {
                let message = describe_change(&write.key, write.value.as_ref(), write.revision);
                let location = write.location;
                let summary = format!(
                    "{message} ({location}) was not delivered to watcher {number} or any other"
                );
                report.invalid(Finding::new("lost", summary).citing([location]));
            }
        }
    }
}

impl Watcher {
    /// Whether its `last-events` was invoked after `write` was acknowledged.
    fn ends_after(&self, write: &Write) -> bool {
        self.end.is_some_and(|(end, _)| write.returned < end)
    }
}

/// Matches events to writes, using each write at most once.
struct WriteMatcher<'a> {
    writes: &'a [Write],
    puts: FastMap<&'a Value, Vec<usize>>,
    deletes: FastMap<&'a Value, Vec<usize>>,
    taken: BTreeSet<usize>,
}

impl<'a> WriteMatcher<'a> {
    fn new(writes: &'a [Write]) -> Self {
        let (mut puts, mut deletes) = (FastMap::default(), FastMap::default());
        for (at, write) in writes.iter().enumerate() {
            let found: &mut Vec<usize> = match &write.value {
                Some(value) => puts.entry(value).or_default(),
                None => deletes.entry(&write.key).or_default(),
            };
            found.push(at);
        }
        Self { writes, puts, deletes, taken: BTreeSet::new() }
    }

    /// Returns the write that matches an event, or an anomaly's name and explanation.
    fn match_event(
        &mut self,
        event: &ReceivedEvent,
    ) -> Result<usize, (&'static str, &'static str)> {
        let (_, revision, key) = &event.id;
        let candidates = match &event.value {
            Some(value) => self.puts.get(value),
            None => self.deletes.get(key),
        };
        let candidates = candidates.map(Vec::as_slice).unwrap_or_default();
        let is_possible = |at: &&usize| {
            let write = &self.writes[**at];
            write.key == *key && write.outcome != Outcome::Fail && write.invoked < event.position
        };
        let at_revision = |at: &&usize| self.writes[**at].revision == Some(*revision);
        let is_open = |at: &&usize| self.writes[**at].revision.is_none();
        let possible = || candidates.iter().filter(is_possible);
        if let Some(at) = possible().find(at_revision) {
            self.taken.insert(*at);
            return Ok(*at);
        }
        // A write without a response may have taken effect at any revision.
        let left = possible().filter(is_open).find(|at| !self.taken.contains(at));
        if let Some(at) = left {
            self.taken.insert(*at);
            return Ok(*at);
        }
        Err(match possible().next() {
            Some(_) => ("repeated", "its write took effect at another revision"),
            None if candidates.is_empty() => ("invented", "it was never written"),
            None => {
                ("invented", "it matches no write to this key that could have taken effect by then")
            }
        })
    }
}

fn format_value(value: Option<&Value>) -> String {
    value.map_or_else(|| "a delete".to_owned(), ToString::to_string)
}

fn describe_change(key: &Value, value: Option<&Value>, revision: Option<i64>) -> String {
    let at = revision.map(|revision| format!(" at revision {revision}"));
    let at = at.unwrap_or_default();
    match value {
        Some(value) => format!("the put of {value} to key {key}{at}"),
        None => format!("the delete of key {key}{at}"),
    }
}

impl std::fmt::Display for ReceivedEvent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (range, revision, key) = &self.id;
        f.write_str(&describe_change(key, self.value.as_ref(), Some(*revision)))?;
        write!(f, " of range {range}")
    }
}

impl Checker for Watch {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        let is_done = operation.outcome == Outcome::Ok;
        match &*operation.f {
            "put" => self.write(operation, true),
            "delete" => self.write(operation, false),
            "watch" if is_done => self.begin(operation),
            "events" if is_done => self.record_events(operation, false),
            "last-events" if is_done => self.record_events(operation, true),
            "watch" | "events" | "last-events" => Ok(()),
            _ => {
                let known = "put, delete, watch, events, last-events";
                Err(ModelMismatch::unknown_function(operation, known))
            }
        }
    }

    fn check(self: Box<Self>, _budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        let changes = self.changes(&mut report);
        for number in self.watchers.keys() {
            self.check_order(*number, &changes, &mut report);
            self.check_losses(*number, &changes, &mut report);
        }
        let deliveries: usize = self.watchers.values().map(|watcher| watcher.events.len()).sum();
        let watchers = self.watchers.values();
        let ended =
            watchers.filter(|watcher| watcher.begin.is_some() && watcher.end.is_some()).count();
        report.remarks.push(format!(
            "{} changes, {deliveries} deliveries to {} watchers, {ended} of which ran to the end",
            changes.len(),
            self.watchers.len()
        ));
        match ended {
            0 => report.inconclusive("no watcher ran to the end"),
            _ => report,
        }
    }
}

//! Compact storage for transactions and their steps.

use super::graph::{Edges, Ground, Kind, Why};
use crate::checker::Misfit;
use crate::hash::QuickMap;
use crate::history::{Operation, Outcome, Process};
use crate::intern::Interner;
use crate::report::Place;
use crate::value::Value;

/// Marks a read without a result, in a transaction that did not complete successfully.
pub(super) const UNREAD: u32 = u32::MAX;

/// What one step of a transaction did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Act {
    /// Wrote or appended a value.
    Write(u32),
    /// A read, as the offset and length of its result. The offset is `UNREAD` if there is no result.
    Read(u32, u32),
}

/// One step of a transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) key: u32,
    pub(super) act: Act,
}

/// One transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) outcome: Outcome,
    pub(super) process: u32,
    pub(super) invoked: u64,
    pub(super) returned: u64,
    pub(super) place: Place,
    steps: u32,
}

fn is_read(name: &Value) -> bool {
    matches!(name.as_text(), Some("r" | "read"))
}

/// Whether a completed step matches the invoked one. A read may have any result.
fn same(asked: &Value, answered: &Value) -> bool {
    match (asked.as_list(), answered.as_list()) {
        (Some([asked, key, ..]), Some([answered, answered_key, ..])) if is_read(asked) => {
            asked == answered && key == answered_key
        }
        _ => asked == answered,
    }
}

/// Checks that a completion has the same steps as its invocation and includes the read results.
fn answered(operation: &Operation, parts: &[Value]) -> Result<(), Misfit> {
    if operation.key.is_some() {
        let what = "steps contain their own keys; a separate `key` field requires --independent";
        return Err(Misfit::new(operation, what));
    }
    if operation.outcome != Outcome::Ok {
        return Ok(());
    }
    let is_step_read = |part: &Value| {
        part.as_list()
            .and_then(<[Value]>::first)
            .is_some_and(is_read)
    };
    if operation.answered.is_nil() && parts.iter().any(is_step_read) {
        let what = "the completion has no value, so the read results are unknown";
        return Err(Misfit::new(operation, what));
    }
    let asked = operation.asked.as_list().unwrap_or(parts);
    let mut steps = asked.iter().zip(parts);
    if asked.len() == parts.len() && steps.all(|(asked, answered)| same(asked, answered)) {
        return Ok(());
    }
    let (asked, answered) = (operation.asked.shortened(), operation.answered.shortened());
    let what =
        format!("it was invoked with `{asked}` but completed with different steps, `{answered}`");
    Err(Misfit::new(operation, what))
}

/// All transactions of a history.
#[derive(Default)]
pub(super) struct Store {
    pub(super) rows: Vec<Row>,
    steps: Vec<Step>,
    /// The results of all reads, concatenated.
    pub(super) seen: Vec<u32>,
    pub(super) keys: Interner,
    pub(super) values: Interner,
    processes: QuickMap<Process, u32>,
    /// For each key, the offset and length of the longest list read so far.
    longest: Vec<(u32, u32)>,
}

impl Store {
    /// Parses and stores a transaction. `write` is the model's name for a write step. Reads return
    /// lists if `lists`, otherwise single values.
    pub(super) fn add(
        &mut self,
        operation: &Operation,
        write: &str,
        lists: bool,
    ) -> Result<u32, Misfit> {
        let Some(parts) = operation.known().as_list() else {
            let what = format!(
                "a transaction must be a list of steps, not `{}`",
                operation.known().shortened()
            );
            return Err(Misfit::new(operation, what));
        };
        answered(operation, parts)?;
        let number = self.rows.len() as u32;
        for part in parts {
            let step = self.step(operation, part, write, lists)?;
            self.steps.push(step);
        }
        let next = self.processes.len() as u32;
        let process = *self
            .processes
            .entry(operation.process.clone())
            .or_insert(next);
        self.rows.push(Row {
            outcome: operation.outcome,
            process,
            invoked: operation.invoked.position,
            returned: operation.returned(),
            place: Place::of(operation),
            steps: self.steps.len() as u32,
        });
        Ok(number)
    }

    fn step(
        &mut self,
        operation: &Operation,
        part: &Value,
        write: &str,
        lists: bool,
    ) -> Result<Step, Misfit> {
        let wrong = || {
            let part = part.shortened();
            let what =
                format!("invalid step `{part}`: expected [r KEY VALUE] or [{write} KEY VALUE]");
            Misfit::new(operation, what)
        };
        let Some([name, key, value]) = part.as_list() else {
            return Err(wrong());
        };
        let name = name.as_text().ok_or_else(wrong)?;
        let key = self.keys.id(key);
        let act = match name {
            "r" | "read" if operation.outcome != Outcome::Ok => Act::Read(UNREAD, 0),
            "r" | "read" => self.read(key, value, lists).ok_or_else(wrong)?,
            _ if name == write || (!lists && name == "write") => Act::Write(self.values.id(value)),
            _ => return Err(wrong()),
        };
        Ok(Step { key, act })
    }

    fn read(&mut self, key: u32, value: &Value, lists: bool) -> Option<Act> {
        if lists {
            let list = if value.is_nil() {
                &[]
            } else {
                value.as_list()?
            };
            return Some(self.read_list(key, list));
        }
        let begin = self.seen.len() as u32;
        let value = self.values.id(value);
        self.seen.push(value);
        Some(Act::Read(begin, 1))
    }

    /// Stores a list read. Most lists share a prefix with the longest one so far. Comparing that prefix
    /// is faster than interning it, and a list that is only a prefix is not stored again.
    fn read_list(&mut self, key: u32, list: &[Value]) -> Act {
        let key = key as usize;
        if self.longest.len() <= key {
            self.longest.resize(key + 1, (0, 0));
        }
        let (begin, length) = self.longest[key];
        let known = begin as usize..(begin + length) as usize;
        let same = list.iter().zip(&self.seen[known]);
        let same = same.take_while(|(value, id)| self.values.value(**id) == *value);
        let same = same.count();
        if same == list.len() {
            return Act::Read(begin, same as u32);
        }
        let fresh = self.seen.len() as u32;
        self.seen
            .extend_from_within(begin as usize..begin as usize + same);
        for value in &list[same..] {
            let id = self.values.id(value);
            self.seen.push(id);
        }
        let count = list.len() as u32;
        if count > length {
            self.longest[key] = (fresh, count);
        }
        Act::Read(fresh, count)
    }

    /// The steps of a transaction.
    pub(super) fn steps(&self, number: u32) -> &[Step] {
        let number = number as usize;
        let begin = number
            .checked_sub(1)
            .map_or(0, |before| self.rows[before].steps);
        &self.steps[begin as usize..self.rows[number].steps as usize]
    }

    /// The result of a read.
    pub(super) fn list(&self, begin: u32, length: u32) -> &[u32] {
        &self.seen[begin as usize..(begin + length) as usize]
    }

    /// Whether a transaction completed successfully.
    pub(super) fn is_ok(&self, number: u32) -> bool {
        self.rows[number as usize].outcome == Outcome::Ok
    }

    /// Adds process-order and real-time edges between committed transactions.
    pub(super) fn orders(
        &self,
        edges: &mut Edges,
        ground: Ground,
        took_place: &dyn Fn(u32) -> bool,
    ) {
        let numbers = 0..self.rows.len() as u32;
        let mut rows: Vec<u32> = numbers.filter(|number| took_place(*number)).collect();
        rows.sort_unstable_by_key(|number| self.rows[*number as usize].invoked);
        if ground >= Ground::Session {
            self.sessions(edges, &rows);
        }
        if ground >= Ground::Realtime {
            self.realtime(edges, &rows);
        }
    }

    fn sessions(&self, edges: &mut Edges, rows: &[u32]) {
        let mut last: QuickMap<u32, u32> = QuickMap::default();
        for number in rows {
            if let Some(before) = last.insert(self.rows[*number as usize].process, *number) {
                edges.add(before, *number, Kind::on(Why::Order, Ground::Session));
            }
        }
    }

    /// Adds real-time edges through a chain of joints. Each return points to its joint, each joint to
    /// the next, and the last joint before an invocation to the invoked transaction.
    fn realtime(&self, edges: &mut Edges, rows: &[u32]) {
        let mut returns: Vec<(u64, u32)> = rows
            .iter()
            .map(|number| (self.rows[*number as usize].returned, *number))
            .filter(|(returned, _)| *returned != u64::MAX)
            .collect();
        returns.sort_unstable();
        let link = Kind::of(Why::Link);
        let mut joint: Option<u32> = None;
        let mut returns = returns.into_iter().peekable();
        for number in rows {
            let invoked = self.rows[*number as usize].invoked;
            let mut fresh = None;
            while let Some((_, before)) = returns.next_if(|(returned, _)| *returned < invoked) {
                let next = *fresh.get_or_insert_with(|| edges.joint());
                edges.add(before, next, Kind::on(Why::Order, Ground::Realtime));
            }
            if let Some(fresh) = fresh {
                if let Some(joint) = joint {
                    edges.add(joint, fresh, link);
                }
                joint = Some(fresh);
            }
            if let Some(joint) = joint {
                edges.add(joint, *number, link);
            }
        }
    }

    /// Describes a transaction for a finding.
    pub(super) fn describe(&self, number: u32, write: &str, lists: bool) -> String {
        const ELEMENTS_SHOWN_MAX: usize = 12;
        let steps = self.steps(number).iter().map(|step| {
            let key = self.keys.value(step.key);
            match step.act {
                Act::Write(value) => format!("{write} {key} {}", self.values.value(value)),
                Act::Read(UNREAD, _) => format!("r {key} ?"),
                Act::Read(begin, length) => {
                    let list = self.list(begin, length).iter();
                    let mut shown: Vec<String> = list
                        .map(|value| self.values.value(*value).to_string())
                        .collect();
                    if shown.len() > ELEMENTS_SHOWN_MAX {
                        let cut = shown.len() - ELEMENTS_SHOWN_MAX;
                        shown.splice(..cut, [format!("…{cut} more")]);
                    }
                    if lists {
                        format!("r {key} [{}]", shown.join(" "))
                    } else {
                        format!("r {key} {}", shown.join(" "))
                    }
                }
            }
        });
        let steps: Vec<String> = steps.collect();
        let place = self.rows[number as usize].place;
        format!("[{}] ({place})", steps.join(", "))
    }
}

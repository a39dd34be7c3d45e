//! Compact storage for transactions and their steps.

use super::graph::{Assumption, Dependency, EdgeKind, Edges};
use crate::checker::ModelMismatch;
use crate::hash::FastMap;
use crate::history::{Operation, Outcome, Process};
use crate::intern::Interner;
use crate::report::Location;
use crate::value::Value;

/// Marks a read without a result, in a transaction that did not complete successfully.
pub(super) const UNREAD: u32 = u32::MAX;

/// What one step of a transaction did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepAction {
    /// Wrote or appended a value.
    Write(u32),
    /// A read, as the offset and length of its result. The offset is `UNREAD` if there is no result.
    Read(u32, u32),
}

/// One step of a transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) key: u32,
    pub(super) action: StepAction,
}

/// One transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) outcome: Outcome,
    pub(super) process: u32,
    pub(super) invoked: u64,
    pub(super) returned: u64,
    pub(super) location: Location,
    steps: u32,
}

fn is_read(name: &Value) -> bool {
    matches!(name.as_text(), Some("r" | "read"))
}

/// Whether a completed step matches the invoked one. A read may have any result.
fn is_same_step(input: &Value, output: &Value) -> bool {
    match (input.as_list(), output.as_list()) {
        (Some([input, key, ..]), Some([output, output_key, ..])) if is_read(input) => {
            input == output && key == output_key
        }
        _ => input == output,
    }
}

/// Checks that a completion has the same steps as its invocation and includes the read results.
fn check_completion(operation: &Operation, parts: &[Value]) -> Result<(), ModelMismatch> {
    if operation.key.is_some() {
        let message = "steps contain their own keys; a separate `key` field requires --independent";
        return Err(ModelMismatch::new(operation, message));
    }
    if operation.outcome != Outcome::Ok {
        return Ok(());
    }
    let is_step_read =
        |part: &Value| part.as_list().and_then(<[Value]>::first).is_some_and(is_read);
    if operation.output.is_nil() && parts.iter().any(is_step_read) {
        let message = "the completion has no value, so the read results are unknown";
        return Err(ModelMismatch::new(operation, message));
    }
    let input = operation.input.as_list().unwrap_or(parts);
    let mut steps = input.iter().zip(parts);
    if input.len() == parts.len()
        && steps.all(|(input, check_completion)| is_same_step(input, check_completion))
    {
        return Ok(());
    }
    let (input, check_completion) = (operation.input.shortened(), operation.output.shortened());
    let message = format!(
        "it was invoked with `{input}` but completed with different steps, `{check_completion}`"
    );
    Err(ModelMismatch::new(operation, message))
}

/// All transactions of a history.
#[derive(Default)]
pub(super) struct Store {
    pub(super) rows: Vec<Row>,
    steps: Vec<Step>,
    /// The results of all reads, concatenated.
    pub(super) read_values: Vec<u32>,
    pub(super) keys: Interner,
    pub(super) values: Interner,
    processes: FastMap<Process, u32>,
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
    ) -> Result<u32, ModelMismatch> {
        let Some(parts) = operation.result_or_input().as_list() else {
            let message = format!(
                "a transaction must be a list of steps, not `{}`",
                operation.result_or_input().shortened()
            );
            return Err(ModelMismatch::new(operation, message));
        };
        check_completion(operation, parts)?;
        let number = self.rows.len() as u32;
        for part in parts {
            let step = self.step(operation, part, write, lists)?;
            self.steps.push(step);
        }
        let next = self.processes.len() as u32;
        let process = *self.processes.entry(operation.process.clone()).or_insert(next);
        self.rows.push(Row {
            outcome: operation.outcome,
            process,
            invoked: operation.invoked.position,
            returned: operation.returned(),
            location: Location::from_operation(operation),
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
    ) -> Result<Step, ModelMismatch> {
        let mismatch = || {
            let part = part.shortened();
            let message =
                format!("invalid step `{part}`: expected [r KEY VALUE] or [{write} KEY VALUE]");
            ModelMismatch::new(operation, message)
        };
        let Some([name, key, value]) = part.as_list() else {
            return Err(mismatch());
        };
        let name = name.as_text().ok_or_else(mismatch)?;
        let key = self.keys.id(key);
        let action = match name {
            "r" | "read" if operation.outcome != Outcome::Ok => StepAction::Read(UNREAD, 0),
            "r" | "read" => self.read(key, value, lists).ok_or_else(mismatch)?,
            _ if name == write || (!lists && name == "write") => {
                StepAction::Write(self.values.id(value))
            }
            _ => return Err(mismatch()),
        };
        Ok(Step { key, action })
    }

    fn read(&mut self, key: u32, value: &Value, lists: bool) -> Option<StepAction> {
        if lists {
            let list = if value.is_nil() { &[] } else { value.as_list()? };
            return Some(self.read_list(key, list));
        }
        let begin = self.read_values.len() as u32;
        let value = self.values.id(value);
        self.read_values.push(value);
        Some(StepAction::Read(begin, 1))
    }

    /// Stores a list read. Most lists share a prefix with the longest one so far. Comparing that prefix
    /// is faster than interning it, and a list that is only a prefix is not stored again.
    fn read_list(&mut self, key: u32, list: &[Value]) -> StepAction {
        let key = key as usize;
        if self.longest.len() <= key {
            self.longest.resize(key + 1, (0, 0));
        }
        let (begin, length) = self.longest[key];
        let known = begin as usize..(begin + length) as usize;
        let common = list.iter().zip(&self.read_values[known]);
        let common = common.take_while(|(value, id)| self.values.value(**id) == *value);
        let common = common.count();
        if common == list.len() {
            return StepAction::Read(begin, common as u32);
        }
        let fresh = self.read_values.len() as u32;
        self.read_values.extend_from_within(begin as usize..begin as usize + common);
        for value in &list[common..] {
            let id = self.values.id(value);
            self.read_values.push(id);
        }
        let count = list.len() as u32;
        if count > length {
            self.longest[key] = (fresh, count);
        }
        StepAction::Read(fresh, count)
    }

    /// The steps of a transaction.
    pub(super) fn steps(&self, number: u32) -> &[Step] {
        let number = number as usize;
        let begin = number.checked_sub(1).map_or(0, |before| self.rows[before].steps);
        &self.steps[begin as usize..self.rows[number].steps as usize]
    }

    /// The result of a read.
    pub(super) fn list(&self, begin: u32, length: u32) -> &[u32] {
        &self.read_values[begin as usize..(begin + length) as usize]
    }

    /// Whether a transaction completed successfully.
    pub(super) fn is_ok(&self, number: u32) -> bool {
        self.rows[number as usize].outcome == Outcome::Ok
    }

    /// Adds process-order and real-time edges between committed transactions.
    pub(super) fn add_order_edges(
        &self,
        edges: &mut Edges,
        assumption: Assumption,
        is_committed: &dyn Fn(u32) -> bool,
    ) {
        let numbers = 0..self.rows.len() as u32;
        let mut rows: Vec<u32> = numbers.filter(|number| is_committed(*number)).collect();
        rows.sort_unstable_by_key(|number| self.rows[*number as usize].invoked);
        if assumption >= Assumption::Session {
            self.sessions(edges, &rows);
        }
        if assumption >= Assumption::Realtime {
            self.realtime(edges, &rows);
        }
    }

    fn sessions(&self, edges: &mut Edges, rows: &[u32]) {
        let mut last: FastMap<u32, u32> = FastMap::default();
        for number in rows {
            if let Some(before) = last.insert(self.rows[*number as usize].process, *number) {
                edges.add(
                    before,
                    *number,
                    EdgeKind::assuming(Dependency::Order, Assumption::Session),
                );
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
        let link = EdgeKind::new(Dependency::Link);
        let mut joint: Option<u32> = None;
        let mut returns = returns.into_iter().peekable();
        for number in rows {
            let invoked = self.rows[*number as usize].invoked;
            let mut fresh = None;
            while let Some((_, before)) = returns.next_if(|(returned, _)| *returned < invoked) {
                let next = *fresh.get_or_insert_with(|| edges.joint());
                edges.add(
                    before,
                    next,
                    EdgeKind::assuming(Dependency::Order, Assumption::Realtime),
                );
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
            match step.action {
                StepAction::Write(value) => format!("{write} {key} {}", self.values.value(value)),
                StepAction::Read(UNREAD, _) => format!("r {key} ?"),
                StepAction::Read(begin, length) => {
                    let list = self.list(begin, length).iter();
                    let mut shown: Vec<String> =
                        list.map(|value| self.values.value(*value).to_string()).collect();
                    if shown.len() > ELEMENTS_SHOWN_MAX {
                        let omitted = shown.len() - ELEMENTS_SHOWN_MAX;
                        shown.splice(..omitted, [format!("…{omitted} more")]);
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
        let location = self.rows[number as usize].location;
        format!("[{}] ({location})", steps.join(", "))
    }

    /// The locations of transactions in the history.
    pub(super) fn locations<const N: usize>(&self, numbers: [u32; N]) -> [Location; N] {
        numbers.map(|number| self.rows[number as usize].location)
    }
}

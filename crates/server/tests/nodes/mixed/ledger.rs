//! A record of all writes: what each client had seen, what was acknowledged, and the real-time intervals of
//! strong operations. Reads are checked as they complete.
//!
//! The final checks are in `checks`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_seeds::number_from;
use quorate_types::causal::{Actor, Delta, Dot, Dots, Intervals};
use tokio::time::Instant;

use crate::mixed::requests::ReadResult;

/// The outcome of a write, as its client knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteStatus {
    /// It may have taken effect, and may still.
    Unknown,
    Acknowledged,
    /// It has no effect.
    NoEffect,
}

/// One logical write. Retries may give it several dots.
#[derive(Clone, Debug)]
pub struct Write {
    pub key: String,
    /// Unique; none for a delete.
    pub value: Option<Bytes>,
    /// The dots that its client had read, which it replaces in both stores.
    pub replaces: BTreeSet<Dot>,
    /// The transitive closure of `replaces`.
    past: BTreeSet<Dot>,
    /// A strong put or delete replaces all that is committed as well.
    pub strong: bool,
    pub status: WriteStatus,
    pub started: Instant,
    /// When its client received the acknowledgement.
    pub ended: Option<Instant>,
    /// Whether a read from the log has returned it. A write seen only by eventual reads may be lost with
    /// its coordinator's memory.
    pub committed: bool,
    /// Set for an acknowledged strong write.
    pub revision: u64,
    /// The revision that a compare-and-set expects; 0 expects no key.
    pub expected: Option<u64>,
}

/// A strong operation and its real-time interval.
#[derive(Clone, Debug)]
pub struct StrongOperation {
    pub key: String,
    pub started: Instant,
    pub ended: Instant,
    /// The revision read or written; `None` if the key was absent.
    pub revision: Option<u64>,
}

#[derive(Debug, Default)]
pub struct Ledger {
    /// The event trace, if `QUORATE_TRACE` is set.
    pub trace: Vec<String>,
    pub writes: Vec<Write>,
    by_value: BTreeMap<Bytes, usize>,
    by_dot: BTreeMap<Dot, usize>,
    /// The dots of acknowledged puts.
    pub acknowledged_dots: BTreeMap<Dot, usize>,
    pub strong_operations: Vec<StrongOperation>,
    /// The dots that reads from the log returned for each version.
    pub versions: BTreeMap<(String, u64), BTreeSet<Dot>>,
}

/// Whether tracing is enabled.
fn is_traced() -> bool {
    number_from("QUORATE_TRACE").is_some()
}

/// Formats dots on one line.
pub fn format_dots(dots: &Dots) -> String {
    let part = |(actor, counters): (Actor, &Intervals)| {
        let ranges: Vec<String> = counters.ranges().map(|(a, b)| format!("{a}-{b}")).collect();
        format!("{actor}:{}", ranges.join(","))
    };
    dots.actors().map(part).collect::<Vec<_>>().join(" ")
}

impl Ledger {
    /// Adds a line to the trace, for debugging.
    pub fn note(&mut self, line: impl FnOnce() -> String) {
        if is_traced() {
            self.trace.push(line());
        }
    }

    /// Records the dots that a coordinator has assigned.
    pub fn record_dots(&mut self, deltas: &[Bytes]) {
        for delta in deltas {
            let delta = Delta::decode(delta).unwrap();
            self.note(|| {
                format!(
                    "{} assigned to {:?}, context {}",
                    delta.dot,
                    delta.value,
                    format_dots(&delta.context)
                )
            });
            let value = delta.value.as_ref();
            if let Some(write) = value.and_then(|value| self.by_value.get(value)) {
                self.by_dot.insert(delta.dot, *write);
            }
        }
    }

    /// A client is about to write.
    pub fn begin(
        &mut self,
        key: &str,
        value: Option<&str>,
        replaces: BTreeSet<Dot>,
        strong: bool,
        expected: Option<u64>,
    ) -> usize {
        let number = self.writes.len();
        let mut past = replaces.clone();
        for dot in &replaces {
            if let Some(write) = self.by_dot.get(dot) {
                past.extend(&self.writes[*write].past);
            }
        }
        let value = value.map(|value| Bytes::copy_from_slice(value.as_bytes()));
        if let Some(value) = &value {
            self.by_value.insert(value.clone(), number);
        }
        self.writes.push(Write {
            key: key.to_owned(),
            value,
            replaces,
            past,
            strong,
            status: WriteStatus::Unknown,
            started: Instant::now(),
            ended: None,
            committed: false,
            revision: 0,
            expected,
        });
        number
    }

    /// Records that a write was acknowledged with this dot.
    pub fn record_acknowledged(&mut self, number: usize, dot: Dot, revision: u64) {
        let write = &mut self.writes[number];
        write.status = WriteStatus::Acknowledged;
        write.ended = Some(Instant::now());
        write.revision = revision;
        if write.value.is_some() {
            self.by_dot.insert(dot, number);
            self.acknowledged_dots.insert(dot, number);
        }
    }

    /// Records that a write had no effect.
    pub fn record_no_effect(&mut self, number: usize) {
        self.writes[number].status = WriteStatus::NoEffect;
    }

    pub fn record_strong(&mut self, key: &str, started: Instant, revision: Option<u64>) {
        self.strong_operations.push(StrongOperation {
            key: key.to_owned(),
            started,
            ended: Instant::now(),
            revision,
        });
    }

    /// The known dots of a key's writes.
    pub fn dots_of<'a>(&'a self, key: &'a str) -> impl Iterator<Item = Dot> + 'a {
        let ours = move |(_, number): &(&Dot, &usize)| self.writes[**number].key == key;
        self.by_dot.iter().filter(ours).map(|(dot, _)| *dot)
    }

    /// The write that has this dot.
    pub fn write_of(&self, dot: Dot) -> Option<&Write> {
        self.by_dot.get(&dot).map(|number| &self.writes[*number])
    }

    /// Reports a value that a read's context covers but the read omits, although no write can have replaced
    /// it. The next write with that context would erase it.
    pub fn check_context(&self, key: &str, read: &ReadResult, context: &Dots) -> Option<String> {
        let hidden = |dot: &Dot| context.contains(*dot) && !read.values.contains_key(dot);
        let hidden = self.acknowledged_dots.iter().find(|(dot, number)| {
            let written = &self.writes[**number];
            let may_replace = |write: &Write| {
                let overwrites = write.strong && write.ended.is_none_or(|at| at >= written.started);
                write.status != WriteStatus::NoEffect
                    && (overwrites || write.replaces.contains(dot))
            };
            let ours = written.key == key && hidden(dot);
            ours && !self.writes.iter().any(|w| w.key == key && may_replace(w))
        });
        let (dot, _) = hidden?;
        Some(format!("{key}: {dot} is in the context but not returned"))
    }

    /// Describes what is wrong with a read's result, if anything.
    pub fn check_read(&mut self, key: &str, read: &ReadResult, committed: bool) -> Option<String> {
        for (dot, value) in &read.values {
            let Some(number) = self.by_value.get(value).copied() else {
                return Some(format!("{key} shows {value:?}, which was never written"));
            };
            if *self.by_dot.entry(*dot).or_insert(number) != number {
                return Some(format!("{key} shows {value:?} with another write's dot"));
            }
            let write = &mut self.writes[number];
            write.committed |= committed;
            if write.key != key {
                return Some(format!("{key} shows {value:?}, which is another key's"));
            }
            if write.status == WriteStatus::NoEffect {
                return Some(format!("{key} shows {value:?}, which was refused"));
            }
        }
        let dots: BTreeSet<Dot> = read.values.keys().copied().collect();
        for dot in &dots {
            let past = &self.write_of(*dot)?.past;
            if let Some(replaced) = dots.iter().find(|other| past.contains(other)) {
                return Some(format!(
                    "{key} shows {replaced} together with {dot}, which had replaced it"
                ));
            }
        }
        if committed && read.revision != 0 {
            let version = (key.to_owned(), read.revision);
            let before = self.versions.entry(version).or_insert_with(|| dots.clone());
            if *before != dots {
                let revision = read.revision;
                return Some(format!("{key} at {revision} shows {before:?}, and {dots:?}"));
            }
        }
        None
    }
}

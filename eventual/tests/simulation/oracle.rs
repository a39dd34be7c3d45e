//! Records all writes: their dots, their causal past, and their acknowledgements. Checks reads and
//! the final state by the same rules as the randomized model.
//!
//! Not here: the cluster (`world`) and the workload (`clients`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_types::causal::{Delta, Dot, KeyState};

/// A write that was assigned a dot.
#[derive(Clone, Debug)]
struct WriteRecord {
    key: Bytes,
    value: Option<Bytes>,
    /// The dots that it replaces, transitively.
    past: BTreeSet<Dot>,
}

/// The guarantee with which a write was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acknowledgement {
    /// The number of nodes that had the write.
    pub holders: usize,
    /// Whether they had it on disk.
    pub durable: bool,
}

/// All writes so far.
#[derive(Debug, Default)]
pub struct Oracle {
    written: BTreeMap<Dot, WriteRecord>,
    by_key: BTreeMap<Bytes, BTreeSet<Dot>>,
    acknowledged: BTreeMap<Dot, Acknowledgement>,
    /// Violations found in the writes themselves.
    pub problems: Vec<String>,
}

impl Oracle {
    /// Records a write to which a coordinator has assigned dots.
    pub fn record_write(&mut self, key: &Bytes, deltas: &[Bytes]) {
        for delta in deltas {
            let delta = Delta::decode(delta).unwrap();
            let mut past = BTreeSet::new();
            let known = self.by_key.entry(key.clone()).or_default();
            for dot in known.iter().filter(|dot| delta.context.contains(**dot)) {
                past.insert(*dot);
                past.extend(&self.written[dot].past);
            }
            known.insert(delta.dot);
            if delta.value.is_none() {
                past.insert(delta.dot);
            }
            let written = WriteRecord { key: key.clone(), value: delta.value, past };
            if self.written.insert(delta.dot, written).is_some() {
                self.problems.push(format!("dot {} was issued twice", delta.dot));
            }
        }
    }

    /// Records that a write was acknowledged to a client.
    pub fn record_ack(&mut self, dot: Dot, ack: Acknowledgement) {
        let best = self.acknowledged.entry(dot).or_insert(ack);
        best.holders = best.holders.max(ack.holders);
        best.durable |= ack.durable;
    }

    /// The dots of all writes.
    pub fn dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.written.keys().copied()
    }

    fn past_of(&self, dot: Dot) -> Option<&BTreeSet<Dot>> {
        self.written.get(&dot).map(|written| &written.past)
    }

    /// Checks a read, and returns the violation, if any.
    pub fn check_read(&self, key: &Bytes, state: &KeyState) -> Option<String> {
        for (dot, value) in state.live() {
            let Some(written) = self.written.get(dot) else {
                return Some(format!("{key:?} shows {dot}, which was never written"));
            };
            if written.key != *key || written.value.as_ref() != Some(&value.payload) {
                return Some(format!("{key:?} shows the wrong value for {dot}"));
            }
            let has_replaced = |(other, _): &&(Dot, _)| {
                self.past_of(*other).is_some_and(|past| past.contains(dot))
            };
            if let Some((other, _)) = state.live().find(has_replaced) {
                return Some(format!(
                    "{key:?} shows {dot} along with {other}, which had replaced it"
                ));
            }
        }
        None
    }

    /// Checks a key's final state, after all messages are delivered. `must_be_kept` returns whether
    /// an acknowledged write must have survived the disk faults.
    pub fn check_final_state(
        &self,
        key: &Bytes,
        state: &KeyState,
        must_be_kept: impl Fn(Acknowledgement) -> bool,
    ) -> Option<String> {
        if let Some(problem) = self.check_read(key, state) {
            return Some(problem);
        }
        let live: BTreeSet<Dot> = state.live().map(|(dot, _)| *dot).collect();
        let of_key = self.written.iter().filter(|(_, w)| w.key == *key);
        // A write whose dot no replica knows was lost before it could replace anything.
        let survivors = of_key.clone().filter(|(dot, _)| state.context().contains(**dot));
        // A context covers all writes of a closed incarnation, including lost ones. Such a write
        // has certainly replaced its past only if it is live, or had to survive.
        let is_kept = |dot: &Dot| self.acknowledged.get(dot).copied().is_some_and(&must_be_kept);
        let is_certain =
            |dot: &Dot| !state.context().is_closed(dot.actor) || live.contains(dot) || is_kept(dot);
        let mut replaced = BTreeSet::new();
        let mut replaced_by = BTreeMap::new();
        for (dot, written) in survivors {
            for past in &written.past {
                replaced.insert(*past);
                if is_certain(dot) {
                    replaced_by.insert(*past, *dot);
                }
            }
        }
        for (dot, written) in of_key {
            if live.contains(dot)
                && let Some(by) = replaced_by.get(dot)
            {
                return Some(format!("{key:?}: {dot} came back, which {by} had replaced"));
            }
            let kept = self.acknowledged.get(dot).copied().filter(|p| must_be_kept(*p));
            let is_accounted_for = live.contains(dot) || replaced.contains(dot);
            if let Some(ack) = kept
                && !is_accounted_for
            {
                let value = &written.value;
                return Some(format!("{key:?}: {dot} ({value:?}) is lost: {ack:?}"));
            }
        }
        None
    }
}

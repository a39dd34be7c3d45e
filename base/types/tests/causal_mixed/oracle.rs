//! The oracle against which every primary is checked: all writes, and which of them were replaced. It does
//! not model how writes reach a primary.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::causal::{Dots, KeyState};
use quorate_types::{Actor, Dot, Revision, Timestamp};

use crate::causal_mixed::config::ValueKind;
use crate::causal_mixed::exact::DotSet;
use crate::causal_mixed::primary::Primary;
use crate::causal_mixed::table::KEYS;

pub struct Write {
    pub key: usize,
    /// The dots that it replaces, directly or transitively.
    pub replaced_dots: DotSet,
    pub value: Option<u64>,
    /// For a counter: the steps of the increments that its amount sums.
    pub counted: BTreeSet<u64>,
    /// When the value expires.
    pub expiry: Option<Timestamp>,
}

#[derive(Default)]
pub struct Oracle {
    pub writes: BTreeMap<Dot, Write>,
    /// The dots that were replaced by a write or expired by an entry.
    removed: DotSet,
    /// The amounts of increments, by their steps.
    pub increments: BTreeMap<u64, u64>,
    pub kind: ValueKind,
}

impl Oracle {
    pub fn new(kind: ValueKind) -> Self {
        Self { kind, ..Self::default() }
    }

    pub fn add(&mut self, dot: Dot, write: Write) {
        self.removed.extend(&write.replaced_dots);
        self.writes.insert(dot, write);
    }

    /// These dots of the key, and all dots that they replace.
    pub fn replaced_dots(&self, key: usize, dots: &Dots) -> DotSet {
        let seen = self.writes_to(key).filter(|(dot, _)| dots.contains(**dot));
        seen.flat_map(|(dot, write)| write.replaced_dots.iter().copied().chain([*dot])).collect()
    }

    /// Records that the entry at this revision expired these dots.
    pub fn expired(&mut self, at: Revision, dots: &DotSet) -> Result<(), String> {
        for dot in dots {
            let expiry = self.writes.get(dot).and_then(|write| write.expiry);
            if expiry.is_none_or(|expiry| expiry.0 > at.0) {
                return Err(format!("{dot} expired too early"));
            }
            self.removed.insert(*dot);
        }
        Ok(())
    }

    /// Whether a write replaced it, or it expired.
    pub fn is_removed(&self, dot: Dot) -> bool {
        self.removed.contains(&dot)
    }

    fn writes_to(&self, key: usize) -> impl Iterator<Item = (&Dot, &Write)> {
        let writes = self.writes.iter();
        writes.filter(move |(_, write)| write.key == key)
    }

    /// Checks a read: no value appears together with one that replaced it, and no value is dead unless it was
    /// replaced.
    pub fn check(&self, key: usize, state: &KeyState) -> Result<(), String> {
        let live: DotSet = state.live().map(|(dot, _)| *dot).collect();
        for (dot, value) in state.live() {
            let write = self.writes.get(dot);
            let write = write.ok_or_else(|| format!("{dot} was never written"))?;
            if write.key != key || write.value != Some(self.kind.decode_value(&value.payload)) {
                return Err(format!("{dot} has the wrong key or value"));
            }
            if let Some(replaced) = write.replaced_dots.intersection(&live).next() {
                return Err(format!(
                    "{replaced} is returned together with {dot}, which replaced it"
                ));
            }
        }
        self.check_counted(state)?;
        self.check_dead(key, state)
    }

    /// Each increment is counted once, with its amount.
    fn check_counted(&self, state: &KeyState) -> Result<(), String> {
        if self.kind != ValueKind::Counters {
            return Ok(());
        }
        let mut all = BTreeSet::new();
        for (dot, value) in state.live() {
            let counted = &self.writes[dot].counted;
            if let Some(twice) = counted.intersection(&all).next() {
                return Err(format!("the increment of step {twice} counts twice"));
            }
            all.extend(counted);
            let sum: u64 = counted.iter().map(|step| self.increments[step]).sum();
            if sum != self.kind.decode_value(&value.payload) {
                return Err(format!("{dot} has the wrong sum"));
            }
        }
        Ok(())
    }

    /// Checks that every known value that is not live was replaced.
    fn check_dead(&self, key: usize, state: &KeyState) -> Result<(), String> {
        let live: DotSet = state.live().map(|(dot, _)| *dot).collect();
        let lost = self.writes_to(key).find(|(dot, write)| {
            let dead = state.context().contains(**dot) && !live.contains(*dot);
            dead && write.value.is_some() && !self.removed.contains(*dot)
        });
        lost.map_or(Ok(()), |(dot, _)| {
            Err(format!("{dot} of key {key} is dead, and nothing replaced it"))
        })
    }

    /// Checks that the overlay's clock contains only dots that its rows or the committed state on disk know.
    /// Otherwise a late copy would be treated as a new write, or a live value as dead.
    pub fn check_claims(&self, node: &Primary) -> Result<(), String> {
        for (key, row) in &node.rows {
            self.check_dead(*key, &row.state(&node.clock))?;
        }
        let states: Vec<KeyState> = (0..KEYS).map(|key| node.durable().state(key)).collect();
        for (dot, write) in &self.writes {
            let row = node.rows.get(&write.key);
            let known = row.is_some_and(|row| row.knows(&node.clock, *dot))
                || states[write.key].context().contains(*dot);
            if node.clock.contains(*dot) && !known && dot.actor != Actor::LOG {
                return Err(format!("{dot} could be resurrected"));
            }
        }
        Ok(())
    }

    /// Checks the final state, after all messages are delivered.
    pub fn check_end(&self, key: usize, state: &KeyState) -> Result<(), String> {
        self.check(key, state)?;
        if self.kind == ValueKind::Counters {
            return self.check_all_counted(key, state);
        }
        let live: DotSet = state.live().map(|(dot, _)| *dot).collect();
        let mut values: Vec<u64> =
            state.live().map(|(_, value)| self.kind.decode_value(&value.payload)).collect();
        for (dot, write) in self.writes_to(key) {
            let Some(value) = write.value else { continue };
            match (live.contains(dot), self.removed.contains(dot)) {
                (true, true) => return Err(format!("resurrected: {dot}")),
                (false, false) => return Err(format!("lost: {dot}")),
                (false, true) if values.contains(&value) => {
                    return Err(format!("the value of {dot} was resurrected under another dot"));
                }
                (false, true) | (true, false) => {}
            }
        }
        let shown = values.len();
        values.sort_unstable();
        values.dedup();
        if values.len() == shown {
            Ok(())
        } else {
            Err("duplicate value among siblings".to_owned())
        }
    }

    /// Checks that the sum includes every increment that no delete had seen.
    fn check_all_counted(&self, key: usize, state: &KeyState) -> Result<(), String> {
        let counted = |dot: &Dot| self.writes[dot].counted.iter().copied();
        let live: DotSet = state.live().map(|(dot, _)| *dot).collect();
        let deletes = self.writes_to(key).filter(|(_, write)| write.value.is_none());
        let deleted: BTreeSet<u64> =
            deletes.flat_map(|(_, write)| write.replaced_dots.iter().flat_map(counted)).collect();
        let in_sum: BTreeSet<u64> = live.iter().flat_map(counted).collect();
        for (dot, write) in self.writes_to(key) {
            if live.contains(dot) && self.removed.contains(dot) {
                return Err(format!("resurrected: {dot}"));
            }
            let lost = |step: &&u64| !in_sum.contains(*step) && !deleted.contains(*step);
            if let Some(step) = write.counted.iter().find(lost) {
                return Err(format!("lost: the increment of step {step}"));
            }
        }
        Ok(())
    }
}

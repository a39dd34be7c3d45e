//! Safety invariants, checked while a run is in progress: the internal consistency of each replica, and
//! agreement between replicas.
//!
//! Conditions that hold only after healing are in `final_checks`.

use std::collections::BTreeMap;

use quorate_raft::Group;
use quorate_types::RangeId;

use crate::world::{SharedWorld, World};

/// Number of entries checked before the last entry of a log.
const TAIL_ENTRIES: u64 = 64;
const TAIL_BYTES: u64 = 1 << 20;

/// A range and a log index or term.
type RangePosition = (RangeId, u64);

/// The observations of all replicas so far.
#[derive(Default)]
pub(crate) struct InvariantChecker {
    /// The state hash observed at each applied index.
    states: BTreeMap<RangePosition, [u8; 16]>,
    /// The leader of each term.
    leaders: BTreeMap<RangePosition, usize>,
    /// For each entry, by index and term: its payload's checksum and the previous entry's term.
    entries: BTreeMap<(RangePosition, u64), (u32, Option<u64>)>,
}

impl InvariantChecker {
    /// Checks every replica once and returns the first violation, if any.
    pub(crate) fn check_all(&mut self, world: &SharedWorld) -> Result<(), String> {
        for (range, primaries) in world.ranges() {
            for at in primaries {
                let Some(group) = world.group(at, range) else {
                    continue;
                };
                let with_context =
                    |message: String| format!("range {}, node {}: {message}", range.0, at + 1);
                group.validate().map_err(with_context)?;
                self.check_state(range, &group).map_err(with_context)?;
                self.check_leader(range, at, &group).map_err(with_context)?;
                self.check_log(world, at, range).map_err(with_context)?;
                check_eventual(world, at, range).map_err(with_context)?;
            }
        }
        Ok(())
    }

    /// State machine safety: replicas at the same applied index have the same state.
    fn check_state(&mut self, range: RangeId, group: &Group) -> Result<(), String> {
        // A read error is a disk fault, not a violation.
        let Ok((position, hash)) = group.table().hash() else {
            return Ok(());
        };
        let index = position.index;
        match *self.states.entry((range, index)).or_insert(hash) {
            // Index 0 is no position in the log: a replica has either inherited its rows, or awaits a snapshot of them.
            known if known == hash || index == 0 => Ok(()),
            _ => Err(format!("state at entry {index} differs from the one seen before")),
        }
    }

    /// Election safety: at most one leader per term.
    fn check_leader(&mut self, range: RangeId, at: usize, group: &Group) -> Result<(), String> {
        let Some(term) = group.leader_term() else {
            return Ok(());
        };
        match *self.leaders.entry((range, term)).or_insert(at) {
            known if known == at => Ok(()),
            other => Err(format!("term {term} has a second leader: node {}", other + 1)),
        }
    }

    /// Log matching: entries with the same index and term are identical, and so are all preceding entries.
    fn check_log(&mut self, world: &World, at: usize, range: RangeId) -> Result<(), String> {
        let Some(process) = world.process(at) else {
            return Ok(());
        };
        let log = process.raft.log().group(range.0);
        let Some((last, first)) = log.last().zip(log.first_index()) else {
            return Ok(());
        };
        let from = first.max(last.index.saturating_sub(TAIL_ENTRIES));
        // A read error is a disk fault, not a violation.
        let Ok(entries) = log.read(from..last.index + 1, TAIL_BYTES) else {
            return Ok(());
        };
        let mut before = None;
        for entry in entries {
            let sum = crc32fast::hash(&entry.payload);
            let key = ((range, entry.index), entry.term);
            let (known, known_before) = self.entries.entry(key).or_insert((sum, before));
            *known_before = known_before.or(before);
            let (index, term) = (entry.index, entry.term);
            if *known != sum {
                return Err(format!("entry {index} of term {term} has another payload"));
            }
            if before.is_some() && *known_before != before {
                return Err(format!("entry {index} of term {term} has a different predecessor"));
            }
            before = Some(entry.term);
        }
        Ok(())
    }
}

/// Checks the invariants of an eventual store replica, or of the overlay of a mixed range.
fn check_eventual(world: &World, at: usize, range: RangeId) -> Result<(), String> {
    let Some(process) = world.process(at) else {
        return Ok(());
    };
    let catalog = process.raft.catalog();
    let is_serving = catalog.serves(range) && process.eventual.has_replica(range);
    if is_serving && !world.has_faulty_disk(at) && process.eventual.hash(range).is_ok() {
        process.eventual.validate(range)
    } else {
        Ok(())
    }
}

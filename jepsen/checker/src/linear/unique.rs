//! Checks registers in which each value is written once, in O(n log n) time and without a search.
//!
//! The operations on one value form a cluster. Let `f` be its earliest return and `s` its latest
//! invocation. If `f < s`, the register must have held the value from `f` to `s` (a forward zone).
//! Otherwise all its operations overlap, and one point between `s` and `f` is enough (a backward zone).
//! A linearization exists if no read returns before its write is invoked, no two forward zones overlap,
//! and no backward zone lies within a forward zone. (Gibbons and Korach, "Testing Shared Memories",
//! 1997.)

use super::register::Action;
use super::{Call, NEVER_RETURNED, State};
use crate::hash::FastMap;

/// The result of checking a register with unique values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UniqueResult {
    /// The algorithm does not apply: a value is written twice, or there is a compare-and-set.
    NotApplicable,
    /// A linearization exists.
    Valid,
    /// The index of a read that returned a value that was never written.
    Unwritten(u32),
    /// The indexes of a read and its write, where the read returned before the write was invoked.
    FutureRead(u32, u32),
    /// Two values whose zones conflict. Each has the indexes of its first call to return and its last
    /// call to be invoked. If one zone contains the other, the inner one is second.
    ZoneConflict([(u32, u32); 2]),
}

/// A summary of the calls on one value. Positions are shifted by one; 0 is the initial write.
#[derive(Clone, Copy, Debug)]
struct Cluster {
    write: Option<u32>,
    write_invoked: u64,
    /// The earliest return and its call. The initial write has no call.
    first_return: (u64, u32),
    /// The latest invocation and its call.
    last_invocation: (u64, u32),
    reads: u32,
    written: bool,
}

const NO_CALL: u32 = u32::MAX;

impl Cluster {
    const EMPTY: Self = Self {
        write: None,
        write_invoked: 0,
        first_return: (u64::MAX, NO_CALL),
        last_invocation: (0, NO_CALL),
        reads: 0,
        written: false,
    };

    fn call(&mut self, number: u32, call: &Call<Action>) {
        let returned = match call.returned {
            NEVER_RETURNED => u64::MAX,
            position => position + 1,
        };
        self.first_return = self.first_return.min((returned, number));
        self.last_invocation = self.last_invocation.max((call.invoked + 1, number));
    }

    fn is_forward(&self) -> bool {
        self.first_return.0 < self.last_invocation.0
    }

    fn ends(&self) -> (u32, u32) {
        (self.first_return.1, self.last_invocation.1)
    }
}

/// Checks linearizability of a register whose values are unique.
pub fn unique(calls: &[Call<Action>], initial: State) -> UniqueResult {
    let Some(clusters) = clusters(calls, initial) else {
        return UniqueResult::NotApplicable;
    };
    if let Some(violation) = find_invalid_read(calls, &clusters) {
        return violation;
    }
    let seen = clusters.values().filter(|cluster| {
        // Ignore unread values of indeterminate writes, which may not have happened, and an unread
        // initial value.
        let is_optional = cluster.first_return.0 == u64::MAX || cluster.write.is_none();
        cluster.reads > 0 || !is_optional
    });
    let (mut forward, backward): (Vec<Cluster>, Vec<Cluster>) =
        seen.copied().partition(Cluster::is_forward);
    forward.sort_unstable_by_key(|cluster| cluster.first_return);
    for pair in forward.windows(2) {
        if pair[1].first_return.0 < pair[0].last_invocation.0 {
            return UniqueResult::ZoneConflict([pair[0].ends(), pair[1].ends()]);
        }
    }
    for cluster in &backward {
        let before = forward.partition_point(|zone| zone.first_return < cluster.last_invocation);
        let Some(zone) = before.checked_sub(1).map(|at| &forward[at]) else {
            continue;
        };
        if cluster.first_return.0 < zone.last_invocation.0 {
            return UniqueResult::ZoneConflict([zone.ends(), cluster.ends()]);
        }
    }
    UniqueResult::Valid
}

/// Groups the calls by value. Returns `None` if the algorithm does not apply.
fn clusters(calls: &[Call<Action>], initial: State) -> Option<FastMap<State, Cluster>> {
    let mut clusters: FastMap<State, Cluster> = FastMap::default();
    let mut first = Cluster::EMPTY;
    first.first_return = (0, NO_CALL);
    first.written = true;
    clusters.insert(initial, first);
    for (number, call) in calls.iter().enumerate() {
        let number = number as u32;
        match call.action {
            Action::Cas(..) => return None,
            Action::Write(value) => {
                let cluster = clusters.entry(value).or_insert(Cluster::EMPTY);
                if cluster.written {
                    return None;
                }
                cluster.written = true;
                cluster.write = Some(number);
                cluster.write_invoked = call.invoked + 1;
                cluster.call(number, call);
            }
            Action::Read(value) => {
                let cluster = clusters.entry(value).or_insert(Cluster::EMPTY);
                cluster.reads += 1;
                cluster.call(number, call);
            }
        }
    }
    Some(clusters)
}

/// Finds a read of a value that had not been written yet.
fn find_invalid_read(
    calls: &[Call<Action>],
    clusters: &FastMap<State, Cluster>,
) -> Option<UniqueResult> {
    calls.iter().enumerate().find_map(|(number, call)| {
        let Action::Read(value) = call.action else {
            return None;
        };
        let number = number as u32;
        let cluster = &clusters[&value];
        match cluster.write {
            None if !cluster.written => Some(UniqueResult::Unwritten(number)),
            Some(write) if call.returned < cluster.write_invoked - 1 => {
                Some(UniqueResult::FutureRead(number, write))
            }
            _ => None,
        }
    })
}

//! The definitions of the isolation models, evaluated on every commit order of every set of transactions that
//! may have committed. They refer to the states that a read can have seen, not to dependency cycles. (Crooks et
//! al., "Seeing is Believing: A Client-Centric Specification of Database Isolation", 2017.)

use quorate_jepsen::history::Outcome;

use super::recording::Slot;
use super::transactions::Step;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    Uncommitted,
    Committed,
    MonotonicView,
    Atomic,
    Cursor,
    ConsistentView,
    Snapshot,
    Serial,
}

/// The order that the commits must also respect.
#[derive(Clone, Copy)]
pub enum Order {
    Any,
    Session,
    Time,
}

pub const MODELS: [(&str, Isolation, Order); 17] = [
    ("read-uncommitted", Isolation::Uncommitted, Order::Any),
    ("read-committed", Isolation::Committed, Order::Any),
    ("monotonic-atomic-view", Isolation::MonotonicView, Order::Any),
    ("read-atomic", Isolation::Atomic, Order::Any),
    ("cursor-stability", Isolation::Cursor, Order::Any),
    ("consistent-view", Isolation::ConsistentView, Order::Any),
    ("snapshot-isolation", Isolation::Snapshot, Order::Any),
    ("repeatable-read", Isolation::Serial, Order::Any),
    ("serializable", Isolation::Serial, Order::Any),
    ("strong-session-read-uncommitted", Isolation::Uncommitted, Order::Session),
    ("strong-session-read-committed", Isolation::Committed, Order::Session),
    ("strong-session-snapshot-isolation", Isolation::Snapshot, Order::Session),
    ("strong-session-serializable", Isolation::Serial, Order::Session),
    ("strong-read-uncommitted", Isolation::Uncommitted, Order::Time),
    ("strong-read-committed", Isolation::Committed, Order::Time),
    ("strong-snapshot-isolation", Isolation::Snapshot, Order::Time),
    ("strict-serializable", Isolation::Serial, Order::Time),
];

pub struct Definition<'a> {
    pub slots: &'a [Slot],
    pub transactions: &'a [Vec<Step>],
    pub lists: bool,
    pub isolation: Isolation,
    pub order: Order,
}

struct Read<'a> {
    key: u64,
    /// A list's elements, or a register's value.
    seen: &'a [i64],
    /// The transaction's earlier writes of the key.
    own: Vec<i64>,
}

fn written(steps: &[Step], key: u64) -> Vec<i64> {
    let values = steps.iter().filter_map(|step| match step {
        Step::Write(other, value) if *other == key => Some(*value),
        _ => None,
    });
    values.collect()
}

impl Definition<'_> {
    /// Whether the commit order `done` can be completed.
    pub fn holds(&self, done: &[usize]) -> bool {
        let open = || {
            (0..self.slots.len())
                .filter(|it| !done.contains(it) && self.slots[*it].outcome != Outcome::Fail)
        };
        let required = || open().filter(|it| self.slots[*it].outcome == Outcome::Ok);
        if required().next().is_none() {
            return self.isolation != Isolation::Uncommitted
                || done.iter().all(|it| self.has_possible_dirty_reads(done, *it));
        }
        open().any(|next| {
            !required().any(|other| self.precedes(other, next))
                && self.may_commit(done, next)
                && self.holds(&[done, &[next]].concat())
        })
    }

    fn precedes(&self, one: usize, other: usize) -> bool {
        let (one, other) = (&self.slots[one], &self.slots[other]);
        match self.order {
            Order::Any => false,
            Order::Session => one.process == other.process && one.invoked < other.invoked,
            Order::Time => one.returned() < other.invoked,
        }
    }

    fn visible<'v>(&self, values: &'v [i64]) -> &'v [i64] {
        if self.lists { values } else { &values[values.len().saturating_sub(1)..] }
    }

    fn reads(&self, transaction: usize) -> Vec<Read<'_>> {
        let steps = &self.transactions[transaction];
        let reads = steps.iter().enumerate().filter_map(|(index, step)| match step {
            Step::Read(key, seen) if self.slots[transaction].outcome == Outcome::Ok => Some(Read {
                key: *key,
                seen: self.visible(seen),
                own: written(&steps[..index], *key),
            }),
            _ => None,
        });
        reads.collect()
    }

    /// All values that these transactions write to a key.
    fn state(&self, commits: &[usize], key: u64) -> Vec<i64> {
        commits.iter().flat_map(|it| written(&self.transactions[*it], key)).collect()
    }

    fn writes(&self, transaction: usize, key: u64) -> bool {
        !self.state(&[transaction], key).is_empty()
    }

    fn conflict(&self, one: usize, other: usize) -> bool {
        self.transactions[one]
            .iter()
            .any(|step| matches!(step, Step::Write(key, _) if self.writes(other, *key)))
    }

    fn observes(&self, reads: &[Read<'_>], writer: usize) -> bool {
        reads.iter().any(|read| {
            self.state(&[writer], read.key).iter().any(|value| read.seen.contains(value))
        })
    }

    /// Whether `later` has read or overwritten the writes of `commits[0]`, directly or through the other commits.
    fn depends(&self, commits: &[usize], later: usize) -> bool {
        commits.iter().enumerate().any(|(index, &earlier)| {
            (self.conflict(earlier, later) || self.observes(&self.reads(later), earlier))
                && (index == 0 || self.depends(&commits[..index], earlier))
        })
    }

    fn may_commit(&self, done: &[usize], next: usize) -> bool {
        let (reads, now) = (self.reads(next), done.len());
        let sees_state = |read: &Read<'_>, commits: usize| {
            // A write applies to the latest state.
            let commits = if read.own.is_empty() { commits } else { now };
            self.visible(&[self.state(&done[..commits], read.key), read.own.clone()].concat())
                == read.seen
        };
        // Whether each read sees a committed state that includes the commits that it is required to see.
        let sees_all = |is_required: &dyn Fn(usize, usize) -> bool| {
            reads.iter().enumerate().all(|(index, read)| {
                let last = (0..now).rfind(|commit| {
                    self.writes(done[*commit], read.key) && is_required(index, *commit)
                });
                (last.map_or(0, |last| last + 1)..=now).any(|commits| sees_state(read, commits))
            })
        };
        match self.isolation {
            Isolation::Uncommitted => true,
            Isolation::Committed => sees_all(&|_, _| false),
            Isolation::MonotonicView => {
                sees_all(&|read, commit| self.observes(&reads[..read], done[commit]))
            }
            Isolation::Atomic => sees_all(&|_, commit| self.observes(&reads, done[commit])),
            Isolation::Cursor => sees_all(&|read, _| self.writes(next, reads[read].key)),
            Isolation::ConsistentView => sees_all(&|_, commit| self.depends(&done[commit..], next)),
            Isolation::Snapshot => (0..=now).any(|snapshot| {
                done[snapshot..]
                    .iter()
                    .all(|it| !self.conflict(*it, next) && !self.precedes(*it, next))
                    && reads.iter().all(|read| sees_state(read, snapshot))
            }),
            Isolation::Serial => reads.iter().all(|read| sees_state(read, now)),
        }
    }

    /// A dirty read shows exactly the reader's earlier writes. Apart from elements that were rolled back, a
    /// list is a prefix of the final list.
    fn has_possible_dirty_reads(&self, done: &[usize], reader: usize) -> bool {
        self.reads(reader).iter().all(|read| {
            let last = self.state(done, read.key);
            let kept: Vec<i64> = read.seen.iter().copied().filter(|it| last.contains(it)).collect();
            let future = &self.state(&[reader], read.key)[read.own.len()..];
            kept.ends_with(self.visible(&read.own))
                && !future.iter().any(|it| kept.contains(it))
                && (1..read.seen.len()).all(|index| !read.seen[..index].contains(&read.seen[index]))
                && (!self.lists || last.starts_with(&kept))
        })
    }
}

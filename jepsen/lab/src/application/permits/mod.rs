//! Derives from the levels of a write and a read which fault can make the read miss the write. Pure code.
//!
//! A read can miss a write if a partition has one side that serves the write, and another that serves the read, or
//! if it keeps an eventual write from the log that the read uses.
//!
//! [`SEPARATIONS`] lists such partitions, and `quorate-availability` decides what a side serves.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::{LazyLock, Mutex};

use quorate_availability::{Layout, LayoutNode, LayoutRange};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{Level, Mode, NodeId, Operation};

use super::fault::Trial;

/// The primaries of a key, in a keyspace with the default options.
const PRIMARIES: usize = 3;

/// What a request needs from the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Demand {
    pub(super) is_write: bool,
    pub(super) is_fenced: bool,
    /// Any of these levels will do. Empty if it needs the whole cluster.
    pub(super) levels: Vec<Level>,
}

/// One side of a partition, as a key sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Side {
    pub(super) primaries: usize,
    /// The other nodes.
    pub(super) stand_ins: usize,
}

/// A partition that begins just before a write, and lasts until after a read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Separation {
    pub(super) trial: Trial,
    pub(super) writer: Side,
    pub(super) reader: Side,
}

/// The smaller side of [`Trial::SplitBrain`].
pub(super) const SPLIT_MINORITY: Side = side(1, 1);
/// Its larger side.
pub(super) const SPLIT_MAJORITY: Side = side(2, 1);
/// A replica that is cut off.
pub(super) const LONE_REPLICA: Side = side(1, 0);

/// A pair of levels gets the first of these that serves both.
pub(super) const SEPARATIONS: [Separation; 5] = [
    Separation { trial: Trial::MissedCreation, writer: side(2, 0), reader: LONE_REPLICA },
    Separation { trial: Trial::MinorityRead, writer: side(2, 1), reader: side(1, 2) },
    Separation { trial: Trial::MinorityWrite, writer: side(1, 2), reader: side(2, 1) },
    Separation { trial: Trial::HintedWrite, writer: side(0, 3), reader: side(3, 0) },
    // Both are on the same side, but use different stores.
    Separation { trial: Trial::UnabsorbedWrite, writer: side(2, 0), reader: side(2, 0) },
];

const fn side(primaries: usize, stand_ins: usize) -> Side {
    Side { primaries, stand_ins }
}

impl Side {
    pub(super) const fn nodes(self) -> usize {
        self.primaries + self.stand_ins
    }

    /// Whether it serves a request in the first moments of a partition.
    pub(super) fn serves(self, demand: &Demand) -> bool {
        // Each request asks about every side, and there are few distinct levels.
        type Predictions = HashMap<(Side, bool, Level), bool>;
        static PREDICTIONS: LazyLock<Mutex<Predictions>> = LazyLock::new(Mutex::default);
        let mut predictions = PREDICTIONS.lock().expect("lock is not poisoned");
        demand.levels.iter().any(|level| {
            let level = match *level {
                // The prediction is for a lasting outage, in which every bound has passed.
                Level::Bounded(age) if age > CLOCK_OFFSET_MAX => Level::Stale,
                Level::Bounded(_) => Level::Linearizable,
                level => level,
            };
            let prediction = predictions.entry((self, demand.is_write, level));
            *prediction.or_insert_with(|| self.predict(demand.is_write, level))
        })
    }

    fn predict(self, is_write: bool, level: Level) -> bool {
        let ids = |count: usize| (1..=count as u64).map(NodeId);
        let node = |id| LayoutNode { id, zone: String::new(), region: String::new(), is_up: true };
        let layout = Layout {
            mode: Mode::Mixed,
            nodes: ids(PRIMARIES + self.stand_ins).map(node).collect(),
            ranges: vec![LayoutRange { primaries: ids(PRIMARIES).collect(), weight: 1.0 }],
        };
        let nodes = Vec::from_iter(ids(layout.nodes.len()).skip(PRIMARIES - self.primaries));
        let operation = if is_write { Operation::Write } else { Operation::Read };
        // A node rejects a level that the operation does not have, wherever it is.
        layout.share(&nodes, operation, &level.into()).is_none_or(|share| share.served > 0.0)
    }
}

impl Separation {
    /// The partition of a trial, if it separates writes from reads.
    pub(super) fn of(trial: Trial) -> Option<Self> {
        let trial = if trial == Trial::MissedUpdate { Trial::MissedCreation } else { trial };
        SEPARATIONS.into_iter().find(|it| it.trial == trial)
    }

    /// Whether a read on one side succeeds after a write on the other.
    pub(super) fn separates(self, write: &Demand, read: &Demand) -> bool {
        let bypasses_log = write.levels.iter().any(Level::is_eventual);
        let needs_log = !read.is_fenced && !read.levels.iter().all(Level::is_eventual);
        (!self.cuts_off_leader() || bypasses_log && needs_log)
            && self.writer.serves(write)
            && self.reader.serves(read)
    }

    /// Whether it cuts off the leader alone, which gets neither request.
    pub(super) const fn cuts_off_leader(self) -> bool {
        self.writer.primaries + self.reader.primaries > PRIMARIES
    }

    /// Whether the write is on the side without a majority of the primaries.
    pub(super) const fn cuts_off_writer(self) -> bool {
        self.writer.primaries < self.reader.primaries
    }

    /// The side without a majority of the primaries.
    pub(super) const fn minority(self) -> Side {
        if self.cuts_off_writer() { self.writer } else { self.reader }
    }

    /// Whether the partition must end for a request, because not even the majority serves it.
    pub(super) fn blocks(self, demand: &Demand) -> bool {
        let majority = if self.cuts_off_writer() { self.reader } else { self.writer };
        !majority.serves(demand)
    }
}

//! The lab's workloads: their names, the levels and keyspaces that they support, and their parameters.
//!
//! Their operations are in `quorate-workloads` and `quorate-levels`.

mod foreign;
mod levels;

use std::str::FromStr;
use std::sync::Arc;

use quorate_types::{ConflictPolicy, Copies, KeyspaceOptions, Ladder, Level, Mode, Partitioning};
use quorate_workloads::index::{Index, Indexed};
use quorate_workloads::lock::{GuardedList, Lock};
use quorate_workloads::watch::{Watch, WatchSettings};
use quorate_workloads::{
    EventualLevels, Keys, Workload, append, bank, batch, bounded, counter, expiring, fence,
    ladders, lease_lock, mixed, register, sessions, set, siblings,
};

pub(crate) use self::foreign::{Foreign, WriteAudit};
use crate::error::LabError;
use crate::nemesis::Nemesis;
use crate::plan::PlanOptions;

/// The keyspace that clients work in.
pub(crate) const KEYSPACE: &str = "lab";

/// The available workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkloadKind {
    /// Registers: read, write, delete and, at `linearizable`, compare-and-set.
    Register,
    /// Transactions that append to lists and read them.
    Append,
    /// Batches that read and write several keys of one range.
    Batch,
    /// Transfers between accounts, and reads of all accounts.
    Bank,
    /// Negative control for `Bank`: updates the two accounts in separate transactions.
    BankControl,
    /// Adds elements to a set and reads the whole set.
    Set,
    /// Increments, and reads of the sum.
    Counter,
    /// Sessions that move between nodes and carry their tokens.
    Sessions,
    /// Negative control for `Sessions`: omits the tokens.
    SessionsControl,
    /// Writes, and bounded-staleness reads at any node.
    Bounded,
    /// Values with a TTL, overwritten by values without one.
    Expiring,
    /// Writes and deletes with causal contexts in the eventual store.
    Siblings,
    /// Strong and eventual calls on the same keys.
    Mixed,
    /// Eventual writes to a quorum of primaries, then fenced reads at other nodes.
    Fence,
    /// Negative control for `Fence`: omits the quorums and the fences.
    FenceControl,
    /// Writes and reads with ladders, whose receipts must be accurate.
    Ladders,
    /// Every operation at every level on the same keys, with lost responses, splits and moves.
    Levels,
    /// A list protected by a lock with leases and fencing tokens.
    Lock,
    /// Negative control for `Lock`: omits the fencing tokens.
    LockControl,
    /// A list protected by the client library's lease-based lock and its fencing tokens.
    LeaseLock,
    /// Negative control for `LeaseLock`: omits the fencing tokens.
    LeaseLockControl,
    /// Puts and deletes, and watchers that receive them.
    Watch,
    /// Negative control for `Watch`: watchers resume without their positions.
    WatchControl,
    /// Keys that are read through an index of their values.
    Index,
    /// Negative control for `Index`: callers write the index entries themselves, after the values.
    IndexControl,
}

impl WorkloadKind {
    /// All workloads.
    pub const ALL: [Self; 25] = [
        Self::Register,
        Self::Append,
        Self::Batch,
        Self::Bank,
        Self::BankControl,
        Self::Set,
        Self::Counter,
        Self::Sessions,
        Self::SessionsControl,
        Self::Bounded,
        Self::Expiring,
        Self::Siblings,
        Self::Mixed,
        Self::Fence,
        Self::FenceControl,
        Self::Ladders,
        Self::Levels,
        Self::Lock,
        Self::LockControl,
        Self::LeaseLock,
        Self::LeaseLockControl,
        Self::Watch,
        Self::WatchControl,
        Self::Index,
        Self::IndexControl,
    ];

    /// Its name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Register => "register",
            Self::Append => "append",
            Self::Batch => "batch",
            Self::Bank => "bank",
            Self::BankControl => "bank-control",
            Self::Set => "set",
            Self::Counter => "counter",
            Self::Sessions => "sessions",
            Self::SessionsControl => "sessions-control",
            Self::Bounded => "bounded",
            Self::Expiring => "expiring",
            Self::Siblings => "siblings",
            Self::Mixed => "mixed",
            Self::Fence => "fence",
            Self::FenceControl => "fence-control",
            Self::Ladders => "ladders",
            Self::Levels => "levels",
            Self::Lock => "lock",
            Self::LockControl => "lock-control",
            Self::LeaseLock => "lease-lock",
            Self::LeaseLockControl => "lease-lock-control",
            Self::Watch => "watch",
            Self::WatchControl => "watch-control",
            Self::Index => "index",
            Self::IndexControl => "index-control",
        }
    }

    /// Whether this is a negative control, which breaks a guarantee on purpose to show that it is detected.
    pub const fn is_control(self) -> bool {
        match self {
            Self::SessionsControl
            | Self::FenceControl
            | Self::LockControl
            | Self::BankControl
            | Self::LeaseLockControl
            | Self::IndexControl
            | Self::WatchControl => true,
            Self::Register
            | Self::Append
            | Self::Batch
            | Self::Bank
            | Self::Set
            | Self::Counter
            | Self::Sessions
            | Self::Bounded
            | Self::Expiring
            | Self::Siblings
            | Self::Mixed
            | Self::Fence
            | Self::Levels
            | Self::Ladders
            | Self::Lock
            | Self::LeaseLock
            | Self::Index
            | Self::Watch => false,
        }
    }

    /// Describes the levels that it supports.
    const fn levels(self) -> &'static str {
        match self {
            Self::Append
            | Self::Batch
            | Self::Bank
            | Self::BankControl
            | Self::IndexControl
            | Self::Expiring => "linearizable",
            Self::Bounded => "bounded:AGE",
            Self::Register | Self::Set | Self::Counter | Self::Index => {
                "linearizable or eventual:W"
            }
            Self::Sessions | Self::SessionsControl => "session, or eventual:W to mix with it",
            Self::Siblings => "eventual:W",
            Self::Mixed
            | Self::Fence
            | Self::FenceControl
            | Self::Levels
            | Self::Ladders
            | Self::Lock
            | Self::LockControl
            | Self::LeaseLock
            | Self::LeaseLockControl
            | Self::Watch
            | Self::WatchControl => "no --level (the workload chooses its own)",
        }
    }

    /// The default level of its eventual writes, for workloads in which losing one is an anomaly.
    pub(crate) const fn default_level(self) -> Option<Level> {
        match self {
            Self::Siblings | Self::Ladders => Some(Level::eventual(Copies::One)),
            Self::Register
            | Self::Append
            | Self::Batch
            | Self::Bank
            | Self::BankControl
            | Self::Set
            | Self::Counter
            | Self::Sessions
            | Self::SessionsControl
            | Self::Bounded
            | Self::Expiring
            | Self::Mixed
            | Self::Fence
            | Self::FenceControl
            | Self::Lock
            | Self::LockControl
            | Self::LeaseLock
            | Self::LeaseLockControl
            | Self::Watch
            | Self::WatchControl
            | Self::Index
            | Self::IndexControl
            | Self::Levels => None,
        }
    }

    fn supports_level(self, level: &Level) -> bool {
        match self {
            Self::Append
            | Self::Batch
            | Self::Bank
            | Self::BankControl
            | Self::IndexControl
            | Self::Expiring => *level == Level::Linearizable,
            Self::Bounded => matches!(level, Level::Bounded(_)),
            Self::Register | Self::Set | Self::Counter | Self::Index => {
                *level == Level::Linearizable || level.is_eventual()
            }
            Self::Sessions | Self::SessionsControl => {
                *level == Level::Session || level.is_eventual()
            }
            Self::Siblings => level.is_eventual(),
            Self::Mixed
            | Self::Fence
            | Self::FenceControl
            | Self::Levels
            | Self::Ladders
            | Self::Lock
            | Self::LockControl
            | Self::LeaseLock
            | Self::LeaseLockControl
            | Self::Watch
            | Self::WatchControl => false,
        }
    }

    /// The keyspace modes that it supports, with the default first.
    fn modes(self, level: Option<Level>) -> &'static [Mode] {
        let eventual = level.is_some_and(|level| level.is_eventual());
        match self {
            Self::Register if eventual => &[Mode::Mixed, Mode::Eventual],
            Self::Register
            | Self::Append
            | Self::Batch
            | Self::Bank
            | Self::BankControl
            | Self::Bounded
            | Self::Expiring
            | Self::Lock
            | Self::LockControl => &[Mode::Mixed, Mode::Strong],
            // Leases need a keyspace in this mode.
            Self::LeaseLock | Self::LeaseLockControl => &[Mode::Strong],
            Self::Watch | Self::WatchControl => &[Mode::Strong, Mode::Mixed],
            Self::Set | Self::Counter | Self::Index if eventual => &[Mode::Mixed, Mode::Eventual],
            Self::Set | Self::Index | Self::IndexControl => &[Mode::Mixed, Mode::Strong],
            Self::Sessions | Self::SessionsControl if eventual => &[Mode::Mixed],
            Self::Sessions | Self::SessionsControl => &[Mode::Mixed, Mode::Strong],
            Self::Siblings => &[Mode::Mixed, Mode::Eventual],
            Self::Counter
            | Self::Mixed
            | Self::Fence
            | Self::FenceControl
            | Self::Levels
            | Self::Ladders => &[Mode::Mixed],
        }
    }

    /// Checks that the workload supports the level and mode.
    ///
    /// # Errors
    ///
    /// [`LabError::Refused`] lists the supported ones.
    pub(crate) fn check(self, options: &PlanOptions) -> Result<(), LabError> {
        let level = requested_level(options)?;
        if options.foreign.is_some() {
            return self.check_foreign(options);
        }
        if let Some(level) = level.filter(|level| !self.supports_level(level)) {
            let message = format!("the workload {} does not support level {level}", self.name());
            return Err(LabError::refused(message, format!("supported: {}", self.levels())));
        }
        let modes = self.modes(level);
        if let Some(mode) = options.mode.filter(|mode| !modes.contains(mode)) {
            let message = format!("the workload {} does not support mode {mode}", self.name());
            let modes: Vec<String> = modes.iter().map(Mode::to_string).collect();
            return Err(LabError::refused(message, format!("supported: {}", modes.join(", "))));
        }
        Ok(())
    }

    /// Checks the options for a third-party store, which has no levels or modes.
    fn check_foreign(self, options: &PlanOptions) -> Result<(), LabError> {
        let refused = |message: &str, hint: &str| {
            let message = format!("{message} with a store that is not Quorate");
            Err(LabError::refused(message, hint))
        };
        if !foreign::SUPPORTED.contains(&self) {
            let message = format!("the workload {} is not supported", self.name());
            let names = foreign::SUPPORTED.map(Self::name).join(", ");
            return refused(&message, &format!("supported: {names}"));
        }
        if options.level.is_some() || options.mode.is_some() || options.replication.is_some() {
            return refused(
                "--level, --mode and --replication are not supported",
                "--read-level and --write-level select an adapter's levels",
            );
        }
        let unsupported = options.nemeses.iter().find(|nemesis| !nemesis.supports_foreign_stores());
        match unsupported {
            Some(nemesis) => {
                let message = format!("the nemesis {} is not supported", nemesis.name());
                refused(&message, "it needs Quorate's status or control interfaces")
            }
            None => Ok(()),
        }
    }

    /// The options of the workload's keyspace.
    pub(crate) fn keyspace(self, options: &PlanOptions) -> Result<KeyspaceOptions, LabError> {
        let level = requested_level(options)?;
        let eventual = level.is_some_and(|level| level.is_eventual());
        let nodes = u8::try_from(options.nodes).expect("the node count is small");
        // Nodes that are not primaries are needed to exercise stand-ins and forwarding.
        let replication = options.replication.unwrap_or(nodes.min(3));
        let defaults = KeyspaceOptions::default();
        let has_splits = options.nemeses.contains(&Nemesis::Split);
        let modes = self.modes(level);
        let default_mode =
            if has_splits && modes.contains(&Mode::Strong) { Mode::Strong } else { modes[0] };
        let mode = options.mode.unwrap_or(default_mode);
        Ok(KeyspaceOptions {
            mode,
            conflict: match self {
                Self::Counter => ConflictPolicy::Counter,
                Self::Set if eventual => ConflictPolicy::Set,
                // A register has one value.
                Self::Register if eventual => ConflictPolicy::LastWriteWins,
                Self::Register
                | Self::Append
                | Self::Batch
                | Self::Bank
                | Self::BankControl
                | Self::Set
                | Self::Sessions
                | Self::SessionsControl
                | Self::Bounded
                | Self::Expiring
                | Self::Siblings
                | Self::Mixed
                | Self::Fence
                | Self::FenceControl
                | Self::Levels
                | Self::Ladders
                | Self::Lock
                | Self::LockControl
                | Self::LeaseLock
                | Self::LeaseLockControl
                | Self::Watch
                | Self::WatchControl
                | Self::Index
                | Self::IndexControl => ConflictPolicy::Siblings,
            },
            partitioning: match self {
                // Hash-partitioned keyspaces have a fixed number of ranges.
                _ if has_splits => Partitioning::Ordered,
                // Spread transactions over many ranges where possible.
                Self::Append | Self::Bank | Self::BankControl | Self::Lock | Self::LockControl
                    if mode == Mode::Strong =>
                {
                    Partitioning::Hash(16)
                }
                Self::Append
                | Self::Batch
                | Self::Bank
                | Self::BankControl
                | Self::Lock
                | Self::LockControl
                | Self::LeaseLock
                | Self::LeaseLockControl
                | Self::Levels => defaults.partitioning,
                Self::Register
                | Self::Set
                | Self::Counter
                | Self::Sessions
                | Self::SessionsControl
                | Self::Bounded
                | Self::Expiring
                | Self::Siblings
                | Self::Mixed
                | Self::Fence
                | Self::FenceControl
                | Self::Ladders
                | Self::Watch
                | Self::WatchControl
                | Self::Index
                | Self::IndexControl => Partitioning::Hash(2),
            },
            replication,
            history: if self == Self::Levels { quorate_levels::HISTORY } else { defaults.history },
            ..defaults
        })
    }

    /// Creates the workload for a Quorate cluster.
    pub(crate) fn create(self, options: &PlanOptions) -> Result<Arc<dyn Workload>, LabError> {
        let level = requested_level(options)?;
        let eventual = level.filter(Level::is_eventual).map(EventualLevels::Only);
        let has_splits = options.nemeses.contains(&Nemesis::Split);
        let is_sound = !self.is_control();
        let values = Keys::new(1, u64::MAX);
        let list = |keys| GuardedList { keys, fenced: is_sound };
        let registers = |calls_per_key| register::Register::new(Keys::new(4, calls_per_key));
        let siblings = |calls_per_key| siblings::Siblings {
            keys: Keys::new(4, calls_per_key),
            levels: eventual.unwrap_or(EventualLevels::Only(Level::eventual(Copies::One))),
        };
        let index = |indexed| Arc::new(Index::new(indexed, false));
        Ok(match self {
            Self::Register => {
                Arc::new(registers(150).at(level.unwrap_or(Level::Linearizable)).with_deletes())
            }
            Self::Append => Arc::new(append::Append(Keys::new(5, 120))),
            Self::Batch => Arc::new(batch::Batch(Keys::new(4, 80))),
            Self::Bank | Self::BankControl => Arc::new(bank::Bank {
                ranges: if has_splits { options.ranges } else { 1 },
                is_atomic: is_sound,
            }),
            Self::Set => Arc::new(set::Set {
                keys: values,
                level: level.unwrap_or(Level::Linearizable),
                page_rows: 100,
            }),
            Self::Counter => Arc::new(counter::Counter(level.unwrap_or(Level::Linearizable))),
            Self::Sessions | Self::SessionsControl => {
                Arc::new(sessions::Sessions::new(eventual, is_sound))
            }
            Self::Bounded => Arc::new(bounded::Bounded::new(level)),
            Self::Expiring => Arc::new(expiring::Expiring::default()),
            Self::Siblings => Arc::new(siblings(60)),
            Self::Mixed => {
                Arc::new(mixed::Mixed { keys: Keys::new(4, 80), levels: EventualLevels::Any })
            }
            Self::Fence | Self::FenceControl => {
                Arc::new(fence::Fence { keys: values, fenced: is_sound })
            }
            Self::Lock | Self::LockControl => Arc::new(Lock::new(list(values))),
            Self::LeaseLock | Self::LeaseLockControl => {
                Arc::new(lease_lock::LeaseLock { list: list(values), uses_library: true })
            }
            Self::Watch | Self::WatchControl => {
                let settings = WatchSettings {
                    resumes_from_positions: is_sound,
                    by_key: has_splits,
                    checks_range_order: is_sound && !has_splits,
                    checks_total_order: is_sound,
                };
                Arc::new(Watch::new(Keys::new(12, 1_000), settings))
            }
            Self::Index if eventual.is_some() => index(Indexed::Siblings(siblings(100))),
            Self::Index => index(Indexed::Registers(registers(100))),
            Self::IndexControl => index(Indexed::Manual(registers(100))),
            Self::Ladders => Arc::new(ladders::Ladders::default()),
            Self::Levels => Arc::new(levels::Levels::new()),
        })
    }
}

impl FromStr for WorkloadKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == text);
        found.ok_or_else(|| {
            let names: Vec<&str> = Self::ALL.iter().map(|kind| kind.name()).collect();
            format!("valid values are {}", names.join(", "))
        })
    }
}

/// The requested level. Ladders are rejected, because no model covers them.
fn requested_level(options: &PlanOptions) -> Result<Option<Level>, LabError> {
    match options.level.as_ref().map(Ladder::rungs) {
        None => Ok(None),
        Some([rung]) => Ok(Some(rung.level)),
        Some(_) => {
            let message = "a workload cannot be checked against a ladder";
            Err(LabError::refused(message, "specify a single level"))
        }
    }
}

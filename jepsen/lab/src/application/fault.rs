//! The kinds of faults, and their variants.
//!
//! Not here: which requests they hit (`coverage`), and how they are injected (`injectors`).

use std::str::FromStr;

/// What happens to an application's requests during one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// Weak reads go to a replica that has missed the latest writes.
    Lag,
    /// The requests for a key go to different sides of a partition, if their levels permit it.
    SplitBrain,
    /// Writes are delayed, so that they overlap those of other clients.
    SlowWrites,
    /// A lock's holder is delayed until it has lost the lock.
    StalledHolder,
    /// Writes are applied, but their responses are lost.
    LostResponses,
    /// Requests reach only a node that is cut off.
    Minority,
    /// The leader is cut off, and requests reach all nodes.
    Partition,
    /// The leader is killed, and restarted.
    Kill,
    /// The leader is frozen, and resumed.
    Pause,
}

impl FaultKind {
    /// All kinds.
    pub const ALL: [Self; 9] = [
        Self::Lag,
        Self::SplitBrain,
        Self::SlowWrites,
        Self::StalledHolder,
        Self::LostResponses,
        Self::Minority,
        Self::Partition,
        Self::Kill,
        Self::Pause,
    ];

    /// Its name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Lag => "lag",
            Self::SplitBrain => "split-brain",
            Self::SlowWrites => "slow-writes",
            Self::StalledHolder => "stalled-holder",
            Self::LostResponses => "lost-responses",
            Self::Minority => "minority",
            Self::Partition => "partition",
            Self::Kill => "kill",
            Self::Pause => "pause",
        }
    }

    /// What it does, for a report.
    pub(super) const fn description(self) -> &'static str {
        match self {
            Self::Lag => "weak reads go to a replica that has missed the latest writes",
            Self::SplitBrain => "the requests for a key go to different sides of a partition",
            Self::SlowWrites => "writes are delayed",
            Self::StalledHolder => "a lock's holder is delayed until it has lost the lock",
            Self::LostResponses => "writes are applied, but their responses are lost",
            Self::Minority => "requests reach only a node that is cut off",
            Self::Partition => "the leader is cut off",
            Self::Kill => "the leader is killed",
            Self::Pause => "the leader is frozen",
        }
    }

    /// Whether it makes nodes unreachable, so that levels differ in their availability.
    pub(super) const fn disrupts_cluster(self) -> bool {
        !matches!(self, Self::SlowWrites | Self::StalledHolder | Self::LostResponses)
    }

    /// Why a command is immune to it.
    pub(super) const fn obstacle(self) -> &'static str {
        match self {
            Self::Lag => "no read that accepts stale data follows a write within 1.5 s",
            Self::SplitBrain => "no request without a session token accepts stand-ins",
            Self::StalledHolder => "no write is under a lock that another request tries",
            Self::SlowWrites | Self::LostResponses => "the command writes nothing",
            Self::Minority | Self::Partition | Self::Kill | Self::Pause => {
                "the command sent no request"
            }
        }
    }
}

impl FromStr for FaultKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == text);
        found.ok_or_else(|| format!("valid values are {}", Self::ALL.map(Self::name).join(", ")))
    }
}

/// A variant of a fault, which has runs of its own. They are in the order of the runs: faults that return wrong data come
/// before those that return errors, which are easier to notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trial {
    /// A lagging replica may lack a key altogether.
    MissedCreation,
    /// The writes of a key alternate between the sides of a partition.
    SplitBrain,
    /// A primary and its stand-ins serve a read, after a write on the other side.
    MinorityRead,
    /// They accept a write, and the other side serves a read.
    MinorityWrite,
    /// Stand-ins alone accept a write, and the primaries serve a read.
    HintedWrite,
    SlowWrites,
    StalledHolder,
    /// A write loses one response.
    SingleLoss,
    /// A lagging replica only has old values, so that a test gets past its setup.
    MissedUpdate,
    Minority,
    Partition,
    /// The followers accept an eventual write without their log, and a new leader serves a read before it absorbs that.
    UnabsorbedWrite,
    /// A write's retries lose their responses too.
    LastingLoss,
    Kill,
    Pause,
}

impl Trial {
    pub(super) const ALL: [Self; 15] = [
        Self::MissedCreation,
        Self::SplitBrain,
        Self::MinorityRead,
        Self::MinorityWrite,
        Self::HintedWrite,
        Self::SlowWrites,
        Self::StalledHolder,
        Self::SingleLoss,
        Self::MissedUpdate,
        Self::Minority,
        Self::Partition,
        Self::UnabsorbedWrite,
        Self::LastingLoss,
        Self::Kill,
        Self::Pause,
    ];

    pub(super) const fn fault(self) -> FaultKind {
        match self {
            Self::MissedCreation | Self::MissedUpdate => FaultKind::Lag,
            Self::SplitBrain | Self::MinorityRead | Self::MinorityWrite | Self::HintedWrite => {
                FaultKind::SplitBrain
            }
            Self::SlowWrites => FaultKind::SlowWrites,
            Self::StalledHolder => FaultKind::StalledHolder,
            Self::SingleLoss | Self::LastingLoss => FaultKind::LostResponses,
            Self::Minority => FaultKind::Minority,
            Self::Partition | Self::UnabsorbedWrite => FaultKind::Partition,
            Self::Kill => FaultKind::Kill,
            Self::Pause => FaultKind::Pause,
        }
    }

    /// The size of its cluster. A sloppy quorum on both sides of a partition needs stand-ins, and `all` needs more.
    pub(super) const fn nodes(self) -> usize {
        match self {
            Self::SplitBrain => 5,
            Self::MinorityRead | Self::MinorityWrite | Self::HintedWrite => 6,
            _ => 3,
        }
    }

    pub(super) const fn is_outage(self) -> bool {
        matches!(self, Self::Minority | Self::Partition | Self::Kill | Self::Pause)
    }

    /// The number of runs after which its hits count. A race needs several, because the read can lose it.
    pub(super) const fn runs_min(self) -> u32 {
        if matches!(self, Self::UnabsorbedWrite) { 4 } else { 1 }
    }

    /// Whether one hit keeps a client waiting for a large part of its timeout.
    pub(super) const fn is_long(self) -> bool {
        self.is_outage() || matches!(self, Self::LastingLoss)
    }

    /// Maximum number of keys of one scenario that it hits beyond what coverage requires. Cheap faults hit more.
    pub(super) const fn extra_keys(self) -> usize {
        match self {
            Self::MissedCreation | Self::MissedUpdate | Self::SingleLoss => 256,
            Self::SplitBrain | Self::SlowWrites => 64,
            Self::MinorityRead | Self::MinorityWrite | Self::HintedWrite => 64,
            Self::StalledHolder => 4,
            _ => 0,
        }
    }

    /// Maximum number of hits in a run on one operation on such a key.
    pub(super) const fn extra_hits(self) -> usize {
        match self {
            Self::MissedCreation | Self::MissedUpdate | Self::SingleLoss => 4,
            Self::SplitBrain | Self::SlowWrites => 2,
            Self::MinorityRead | Self::MinorityWrite | Self::HintedWrite => 4,
            _ => 1,
        }
    }

    /// The same for a key that coverage requires.
    pub(super) const fn required_hits(self) -> usize {
        match self {
            // These end after a time, or cost none.
            Self::MissedCreation | Self::MissedUpdate => usize::MAX,
            Self::MinorityRead | Self::MinorityWrite | Self::HintedWrite => usize::MAX,
            Self::SingleLoss => 20,
            Self::SlowWrites => 8,
            _ => self.extra_hits(),
        }
    }
}

/// A set of trials.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Trials(u16);

impl Trials {
    pub(super) fn add_if(&mut self, trial: Trial, condition: bool) {
        self.0 |= u16::from(condition) << trial as u16;
    }

    pub(super) fn extend(&mut self, other: Self) {
        self.0 |= other.0;
    }

    pub(super) const fn contains(self, trial: Trial) -> bool {
        self.0 & 1 << trial as u16 != 0
    }

    pub(super) const fn is_empty(self) -> bool {
        self.0 == 0
    }
}

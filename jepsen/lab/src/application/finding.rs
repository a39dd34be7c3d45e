//! The kinds of anomalies that an application can meet, and their remedies.

use std::str::FromStr;

use super::probes::Probe;

/// A kind of anomaly. The most specific explanations of a failure come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindingKind {
    /// A write took effect after another client had taken its sender's lock.
    UnfencedWrite,
    /// A write that followed a read replaced a value which that read had not returned.
    LostUpdate,
    /// A key had siblings, and no write replaced them.
    UnmergedSiblings,
    /// A read missed an acknowledged write of the same client.
    MissedOwnWrite,
    /// A read missed an acknowledged write of another client.
    StaleRead,
    /// A client never learned whether its write took effect.
    UnknownOutcome,
    /// A request could not be served at its level.
    Refused,
}

impl FindingKind {
    /// All kinds.
    pub const ALL: [Self; 7] = [
        Self::UnfencedWrite,
        Self::LostUpdate,
        Self::UnmergedSiblings,
        Self::MissedOwnWrite,
        Self::StaleRead,
        Self::UnknownOutcome,
        Self::Refused,
    ];

    /// Its name on the command line and in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::UnfencedWrite => "unfenced-write",
            Self::LostUpdate => "lost-update",
            Self::UnmergedSiblings => "unmerged-siblings",
            Self::MissedOwnWrite => "missed-own-write",
            Self::StaleRead => "stale-read",
            Self::UnknownOutcome => "unknown-outcome",
            Self::Refused => "refused",
        }
    }

    pub(super) const fn description(self) -> &'static str {
        match self {
            Self::UnfencedWrite => "A write took effect after another client had taken the lock.",
            Self::LostUpdate => {
                "A client read a key, and then overwrote a value that it had not seen."
            }
            Self::UnmergedSiblings => {
                "Concurrent writes left several values, and no write merged them."
            }
            Self::MissedOwnWrite => "A client did not see its own acknowledged write.",
            Self::StaleRead => "A read missed a write that had been acknowledged before it began.",
            Self::UnknownOutcome => "A client never learned whether its write took effect.",
            Self::Refused => {
                "A request could not be served at its level. Clients may have retried it."
            }
        }
    }

    pub(super) const fn remedy(self) -> &'static str {
        match self {
            Self::UnfencedWrite => {
                "Write through the lock, which checks its fencing token: `lock.put`, or a transaction that compares \
                 the lock's revision. Treat a failed write as a lost lock."
            }
            Self::LostUpdate => {
                "Read at `linearizable` and write with compare-and-set. To stay writable without a majority, send the \
                 read's context with the write and merge the siblings, as `read_modify_write` does."
            }
            Self::UnmergedSiblings => {
                "Use all values of a get, not only the first, and write their merge with the get's context, as \
                 `read_modify_write` does. Or use compare-and-set, or a counter, set or map keyspace."
            }
            Self::MissedOwnWrite => {
                "Use a session for the write and the read, or use `linearizable` for both."
            }
            Self::StaleRead => {
                "If a decision depends on the value, use `linearizable` for the write and the read, or make the \
                 resulting write conditional on the value's revision."
            }
            Self::UnknownOutcome => {
                "Do not repeat the write as a new one. Retry with the error's request ID, or make it idempotent: \
                 record an ID of your own in the same transaction, or in a set."
            }
            Self::Refused => {
                "Retry until your deadline. If weaker guarantees will do, use a ladder: `linearizable@500ms > stale` \
                 for reads, `linearizable@500ms > eventual:one` for writes."
            }
        }
    }

    /// The probes that show what the remedy costs or gains in availability.
    pub(super) const fn probes(self) -> &'static [Probe] {
        match self {
            Self::LostUpdate | Self::UnmergedSiblings => {
                &[Probe::LinearizableWrite, Probe::EventualWrite]
            }
            Self::MissedOwnWrite => {
                &[Probe::SessionRead, Probe::LinearizableRead, Probe::StaleRead]
            }
            Self::StaleRead => &[Probe::LinearizableRead, Probe::StaleRead],
            Self::Refused => &[Probe::StaleRead, Probe::EventualWrite],
            Self::UnfencedWrite | Self::UnknownOutcome => &[],
        }
    }
}

impl FromStr for FindingKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == text);
        found.ok_or_else(|| format!("valid values are {}", Self::ALL.map(Self::name).join(", ")))
    }
}

//! The configuration of one run: the kind of values, whether incarnations are closed, and which bug is
//! planted in the primaries.

use bytes::Bytes;
use quorate_types::Timestamp;
use quorate_types::causal::Part;

/// A bug that can be planted in a primary of a `mixed` range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// A strong write also replaces the tentative writes that a replica happens to hold.
    Unseen,
    /// A context contains only the live dots of a read.
    LiveOnly,
    /// A context contains the base and the live dots, but not the replaced dots beyond the base.
    Compact,
    /// The dot of a replaced value is removed from the committed clock.
    Forget,
    /// The overlay is dropped when absorption is proposed, not when it is applied.
    Trim,
    /// Installing a snapshot replaces the overlay too.
    Wipe,
    /// A retry of an applied strong write is applied again.
    Repeat,
    /// The strong attempt of a ladder is a put.
    BlindLadder,
    /// An absorption carries a base that is newer than its records.
    ClockNewer,
    /// A writer's context is reduced to one maximum per actor.
    Maxima,
    /// The rungs of one ladder use different dots.
    TwoDots,
    /// A retry gets a new dot.
    NewDot,
    /// A snapshot omits the clock of absorbed writes.
    SnapshotWithoutClock,
    /// A finished incarnation is closed before the required repair.
    CloseEarly,
    /// A finished incarnation is closed after that repair, but before the log absorbs the repaired writes.
    CloseUnabsorbed,
    /// A finished incarnation is closed in the overlay without a log entry.
    CloseUncommitted,
    /// The overlay closes the incarnations that the log has closed, before its rows join the committed state.
    CloseWithStaleRows,
    /// The overlay closes incarnations based on committed state that is not on disk yet.
    CloseBeforeFlush,
    /// A new row starts empty, even if the committed state has live values.
    NoSeed,
    /// A peer's clock is merged before the committed state on disk has caught up with that peer's.
    MergeBeforeFlush,
    /// A row is dropped once the in-memory committed state covers it.
    TrimBeforeFlush,
    /// The view applies the overlay's clock to keys that have no row.
    AbsentClaims,
    /// Rows are not proposed again after the overlay merges a peer's clock.
    NoProposalAfterMerge,
    /// A row that was settled counts as unchanged.
    SettledAsUnchanged,
    /// Rows are dropped while a repair is comparing them.
    TrimInRepair,
    /// A row created during a repair does not join the committed state before the peer's clock is merged.
    StaleRowInRepair,
    /// After a restart, rows count as absorbed even if no applied entry is known to contain them.
    ForgetDirtyKeys,
    /// The base is proposed in an entry that does not contain all dirty keys.
    BaseTooEarly,
    /// An increment folds the amounts of other actors too.
    FoldOthers,
    /// An increment folds amounts, but omits them from its context.
    FoldWithoutContext,
    /// An increment's context lists the amounts that it folds, but not those folded earlier.
    FoldForgets,
    /// An expiry removes all values of its key.
    ExpireAll,
    /// Expired dots are removed from the committed clock.
    ExpireForgets,
    /// An expiry is not checked against the revision of its entry.
    ExpireEarly,
    /// The log keeps only the latest of several concurrent values.
    LatestOnly,
}

impl PlantedBug {
    /// The run configuration that exposes this bug.
    pub const fn run_config(self) -> RunConfig {
        let closes = matches!(
            self,
            Self::CloseEarly
                | Self::CloseUnabsorbed
                | Self::CloseUncommitted
                | Self::CloseWithStaleRows
                | Self::CloseBeforeFlush
        );
        let kind = match self {
            Self::FoldOthers | Self::FoldWithoutContext | Self::FoldForgets => ValueKind::Counters,
            Self::ExpireAll | Self::ExpireForgets | Self::ExpireEarly | Self::LatestOnly => {
                ValueKind::Timed
            }
            _ => ValueKind::Values,
        };
        RunConfig { planted_bug: Some(self), closes, kind }
    }
}

/// The kind of values that a run writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ValueKind {
    /// Plain values, with no clock skew.
    #[default]
    Values,
    /// Values that may expire, with clock skew that is occasionally large.
    Timed,
    /// Counters.
    Counters,
}

/// Maximum skew of most clocks, in steps.
const SKEW_STEPS: u64 = 20;
/// How far ahead the outlier clocks are, in steps.
const FAR_STEPS: u64 = 400;
/// One in this many values expires.
const EXPIRY_ONE_IN: u64 = 3;
const EXPIRY_MAX_STEPS: u64 = 80;

/// A pseudorandom number derived from a step number, so that timestamps can be computed from values.
const fn pseudo_random(step: u64) -> u64 {
    (step.wrapping_mul(0x9e37_79b9_7f4a_7c15)) >> 40
}

impl ValueKind {
    /// The wall clock of the node that acts in a step.
    pub const fn clock(self, step: u64) -> u64 {
        match self {
            Self::Values | Self::Counters => step,
            Self::Timed => {
                (step + pseudo_random(step) % (2 * SKEW_STEPS)).saturating_sub(SKEW_STEPS)
            }
        }
    }

    /// The timestamp that the coordinator assigns to a step's value.
    pub const fn timestamp_of(self, step: u64) -> Timestamp {
        match self {
            Self::Timed if pseudo_random(step).is_multiple_of(16) => Timestamp(step + FAR_STEPS),
            Self::Values | Self::Timed | Self::Counters => Timestamp(self.clock(step)),
        }
    }

    /// When a step's value expires.
    pub const fn expiry_of(self, step: u64) -> Option<Timestamp> {
        let draw = pseudo_random(step ^ 0xffff);
        match self {
            Self::Timed if draw.is_multiple_of(EXPIRY_ONE_IN) => {
                Some(Timestamp(step + 1 + draw % EXPIRY_MAX_STEPS))
            }
            Self::Values | Self::Timed | Self::Counters => None,
        }
    }

    pub fn payload(self, value: u64) -> Bytes {
        match self {
            Self::Values | Self::Timed => Bytes::copy_from_slice(&value.to_be_bytes()),
            Self::Counters => {
                Part::Amount(i64::try_from(value).expect("amounts are small")).encode()
            }
        }
    }

    /// The inverse of [`ValueKind::payload`].
    pub fn decode_value(self, payload: &Bytes) -> u64 {
        match self {
            Self::Values | Self::Timed => {
                u64::from_be_bytes(payload[..].try_into().expect("model payloads are eight bytes"))
            }
            Self::Counters => match Part::decode(payload) {
                Ok(Part::Amount(amount)) => u64::try_from(amount).expect("no amount is negative"),
                other => panic!("a counter holds {other:?}"),
            },
        }
    }
}

/// The configuration of one run.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunConfig {
    pub planted_bug: Option<PlantedBug>,
    /// Whether some dots are issued but never used, and finished incarnations are closed.
    pub closes: bool,
    pub kind: ValueKind,
}

impl RunConfig {
    pub fn has(&self, planted_bug: PlantedBug) -> bool {
        self.planted_bug == Some(planted_bug)
    }
}

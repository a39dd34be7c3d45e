//! The record of one call and its response. All metrics and charts are derived from these samples.

use std::fmt;
use std::time::Duration;

use quorate_types::Partitioning;

/// A time in microseconds since the start of measurement. It is negative during the warm-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Moment(pub(crate) i64);

impl Moment {
    /// Later than every other moment.
    pub(crate) const NEVER: Self = Self(i64::MAX);

    /// The moment that is `time` after the start of measurement.
    pub(crate) fn after(time: Duration) -> Self {
        Self(i64::try_from(time.as_micros()).unwrap_or(i64::MAX))
    }

    /// The time since `earlier`, or zero if `earlier` is later.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        let micros = self.0.saturating_sub(earlier.0).max(0);
        Duration::from_micros(micros.unsigned_abs())
    }
}

/// A side of the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Side {
    /// The side with most nodes. It has a majority of the voters, if there is only one range.
    Majority,
    /// The other side.
    Minority,
}

impl Side {
    pub(crate) const BOTH: [Self; 2] = [Self::Majority, Self::Minority];

    /// The display name.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Majority => "majority",
            Self::Minority => "minority",
        }
    }

    /// Its index in per-side arrays.
    pub(crate) const fn index(self) -> usize {
        match self {
            Self::Majority => 0,
            Self::Minority => 1,
        }
    }
}

/// A key of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    /// Written by a single stream on one side. Used to measure staleness.
    Own { probe: usize, side: Side, number: usize },
    /// Written by one level's streams on both sides during one round. Used to create conflicts.
    Shared { probe: usize, round: usize },
}

impl Key {
    /// The index of the probe that writes it.
    pub(crate) const fn probe(self) -> usize {
        match self {
            Self::Own { probe, .. } | Self::Shared { probe, .. } => probe,
        }
    }

    /// The index of its range among `ranges`.
    pub(crate) const fn range(self, ranges: usize) -> usize {
        match self {
            Self::Own { number: index, .. } | Self::Shared { round: index, .. } => index % ranges,
        }
    }

    /// Its name in a keyspace of `ranges` hash buckets, with a suffix that puts it into its range.
    pub(crate) fn name(self, ranges: u16) -> String {
        let mut names = (0_u32..).map(|suffix| match suffix {
            0 => self.to_string(),
            suffix => format!("{self}~{suffix}"),
        });
        let bucket_of = |name: &String| Partitioning::Hash(ranges).bucket_of(name.as_bytes());
        let range = Some(self.range(ranges.into()));
        let name = names.find(|name| bucket_of(name).map(usize::from) == range);
        name.expect("a hash reaches every bucket")
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Own { probe, side, number } => write!(f, "own/{probe}/{}/{number}", side.name()),
            Self::Shared { probe, round } => write!(f, "shared/{probe}/{round}"),
        }
    }
}

/// The outcome of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallOutcome {
    /// Served, at this rung of its ladder.
    Done { rung: u32 },
    /// The store rejected the call.
    Refused,
    /// The call got no response in time.
    NoResponse,
}

impl CallOutcome {
    /// Its name in the samples file.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Done { .. } => "done",
            Self::Refused => "refused",
            Self::NoResponse => "silent",
        }
    }

    /// The rung on which it was served.
    pub(crate) const fn rung(self) -> Option<u32> {
        match self {
            Self::Done { rung } => Some(rung),
            Self::Refused | Self::NoResponse => None,
        }
    }
}

/// One call.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    /// The index of its probe.
    pub(crate) probe: usize,
    pub(crate) side: Side,
    /// The node that the client called.
    pub(crate) node: usize,
    pub(crate) key: Key,
    pub(crate) begin: Moment,
    pub(crate) end: Moment,
    pub(crate) outcome: CallOutcome,
    /// For an unserved write: whether it may still take effect.
    pub(crate) may_apply: bool,
    /// Whether its receipt reported a fallback.
    pub(crate) has_fallback: bool,
    /// For a write: the value written.
    pub(crate) written: Option<i64>,
    /// For a read: all values returned.
    pub(crate) read: Vec<i64>,
    /// The error, if the call was not served.
    pub(crate) problem: Option<String>,
}

impl Sample {
    pub(crate) fn is_done(&self) -> bool {
        matches!(self.outcome, CallOutcome::Done { .. })
    }
}

/// A half-open time interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) begin: Moment,
    pub(crate) end: Moment,
}

impl Span {
    pub(crate) fn contains(self, moment: Moment) -> bool {
        self.begin <= moment && moment < self.end
    }
}

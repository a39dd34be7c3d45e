//! How long faults last, and the pauses between them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use quorate_types::{format_duration, parse_duration};

/// A duration that is drawn at random, written `MIN..MAX`, or a fixed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeRange {
    min: Duration,
    max: Duration,
}

impl TimeRange {
    pub(super) fn bounds(self) -> (Duration, Duration) {
        (self.min, self.max)
    }
}

impl FromStr for TimeRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (min, max) = text.split_once("..").unwrap_or((text, text));
        let parse = |text| parse_duration(text).map_err(|error| error.to_string());
        let (min, max) = (parse(min)?, parse(max)?);
        if min.is_zero() || min > max {
            return Err(
                "expected a duration above 0, or an ascending range such as 5s..20s".to_owned()
            );
        }
        Ok(Self { min, max })
    }
}

impl fmt::Display for TimeRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..{}", format_duration(self.min), format_duration(self.max))
    }
}

/// The timing of a run's faults. `None` selects the default.
#[derive(Clone, Copy, Debug, Default)]
pub struct FaultTiming {
    /// The duration of each fault. By default it depends on the nemesis and the store.
    pub duration: Option<TimeRange>,
    /// The pause between two faults of a nemesis.
    pub interval: Option<TimeRange>,
    /// How long a leader fault without a `duration` waits for a failover.
    pub failover_timeout: Option<Duration>,
}

impl FaultTiming {
    /// The flags that select this timing, each preceded by a space.
    pub(crate) fn flags(&self) -> String {
        let flags = [
            self.duration.map(|it| format!(" --fault-time {it}")),
            self.interval.map(|it| format!(" --fault-interval {it}")),
            self.failover_timeout.map(|it| format!(" --failover-timeout {}", format_duration(it))),
        ];
        flags.into_iter().flatten().collect()
    }
}

//! Parses the argument of `--at`: a timestamp, a revision, or a relative time.

use quorate_cluster::environment::{Clock, SystemClock};
use quorate_types::{Timestamp, parse_duration};

/// Smaller numbers are Unix seconds, as printed by `date +%s`. Revisions are far larger.
const SECONDS_MAX: u64 = 1 << 36;

/// A parsed argument of `--at`.
#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct PointInTime {
    pub(in crate::cli) at: Timestamp,
    /// Whether it is a time instead of a revision. Revisions can be ahead after a wrong clock.
    pub(in crate::cli) is_wall_time: bool,
}

impl PointInTime {
    pub(in crate::cli) fn parse(text: &str) -> Result<PointInTime, String> {
        let at = parse_point_in_time(text)?;
        let is_wall_time = text.parse::<u64>() != Ok(at.0);
        Ok(PointInTime { at, is_wall_time })
    }
}

/// Rejects a time without a time zone, because a guess could select the wrong hour.
pub(in crate::cli) fn parse_point_in_time(text: &str) -> Result<Timestamp, String> {
    if let Some(Ok(ago)) = text.strip_prefix('-').map(parse_duration) {
        return Ok(SystemClock.now().saturating_sub(ago));
    }
    if let Ok(number) = text.parse::<u64>() {
        return Ok(Timestamp(if number < SECONDS_MAX { number * 1_000_000 } else { number }));
    }
    let time = chrono::DateTime::parse_from_rfc3339(text).ok();
    let micros = time.and_then(|time| u64::try_from(time.timestamp_micros()).ok());
    micros.map(Timestamp).ok_or_else(|| {
        "expected 2026-12-24T12:15:00Z, 2026-12-24T13:15:00+01:00, a revision, or -10m".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_times_are_rejected() {
        for text in
            ["2026-12-24T12:15:00Z", "2026-12-24 13:15:00+01:00", "1798114500", "1798114500000000"]
        {
            assert_eq!(parse_point_in_time(text), Ok(Timestamp(1_798_114_500_000_000)), "{text}");
        }
        for text in ["2026-12-24T12:15:00", "10m", "1969-01-01T00:00:00Z"] {
            assert!(parse_point_in_time(text).is_err(), "{text}");
        }
    }
}

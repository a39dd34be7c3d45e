//! Dates and timestamps. In a query they are text in the Postgres output format, in UTC, which sorts
//! chronologically for the years 1 to 9999.

use chrono::{Datelike, NaiveDate, NaiveDateTime, NaiveTime, SubsecRound, TimeDelta};

use crate::value::Kind;

/// The origin of dates and timestamps in the Postgres binary format.
pub(crate) const EPOCH: NaiveDateTime =
    NaiveDate::from_ymd_opt(2000, 1, 1).expect("the date exists").and_time(NaiveTime::MIN);

/// An ISO 8601 date with an optional time and UTC offset.
pub(crate) struct Time {
    /// The date and time as written, rounded to microseconds.
    pub(crate) local: NaiveDateTime,
    pub(crate) offset: Option<TimeDelta>,
}

impl Time {
    /// Returns `None` for other formats, including ambiguous ones such as `01/02/2026`.
    pub(crate) fn parse(text: &str) -> Option<Time> {
        let (date, rest) = text.trim().split_at_checked(10)?;
        if !date.bytes().take(4).all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let date: NaiveDate = date.parse().ok()?;
        let rest = rest.trim_start_matches(['T', 't', ' ']);
        let (time, zone) =
            rest.split_at(rest.find(['+', '-', 'Z', 'z', 'U']).unwrap_or(rest.len()));
        let time = match time.trim() {
            "" => NaiveTime::MIN,
            time => time.parse().ok()?,
        };
        let offset = match zone {
            "" => None,
            "Z" | "z" | "UTC" => Some(TimeDelta::zero()),
            _ => Some(parse_offset(zone)?),
        };
        let local = date.and_time(time).round_subsecs(6);
        Some(Time { local, offset })
    }

    /// Formats the time as a value of `kind`. As in Postgres, only `timestamptz` applies the offset.
    pub(crate) fn format(&self, kind: Kind) -> Option<String> {
        let (time, zone) = match kind {
            Kind::TimestampTz => (self.local - self.offset.unwrap_or_default(), "+00"),
            _ => (self.local, ""),
        };
        (1..=9999).contains(&time.year()).then(|| {
            if kind == Kind::Date {
                return time.date().to_string();
            }
            let text = time.format("%F %T%.6f").to_string();
            format!("{}{zone}", text.trim_end_matches('0').trim_end_matches('.'))
        })
    }
}

/// Parses `+02`, `+0230`, `+02:30` or `+02:30:15`.
fn parse_offset(zone: &str) -> Option<TimeDelta> {
    let digits = zone.strip_prefix(['+', '-'])?.replace(':', "");
    if !matches!(digits.len(), 2 | 4 | 6) || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: i64 = format!("{digits:0<6}").parse().ok()?;
    let (hours, minutes, seconds) = (number / 10_000, number / 100 % 100, number % 100);
    let sign = if zone.starts_with('-') { -1 } else { 1 };
    (hours < 16 && minutes < 60 && seconds < 60)
        .then(|| TimeDelta::seconds(sign * (hours * 3600 + minutes * 60 + seconds)))
}

//! The settings of `SET` and `SHOW`: a session's consistency level and read time, and the settings that
//! Postgres clients send and query.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::ReadOptions;
use quorate_types::{Ladder, Level, Revision, format_duration, parse_duration};

use crate::error::SqlError;
use crate::text::isolation_error;

/// Parses a human-readable time into a revision. The caller supplies it, because this crate has no clock.
pub type TimeParser = fn(&str) -> Result<Revision, String>;

/// The Postgres version whose catalog is emulated. Clients choose their queries based on it.
pub(crate) const SERVER_VERSION: &str = "15.0";
/// Settings that are accepted but have no effect, with their defaults.
const IGNORED: [(&str, &str); 9] = [
    ("application_name", ""),
    ("bytea_output", "hex"),
    ("client_min_messages", "notice"),
    ("datestyle", "ISO, MDY"),
    ("default_transaction_read_only", "on"),
    ("extra_float_digits", "1"),
    ("intervalstyle", "postgres"),
    ("search_path", "public"),
    ("timezone", "UTC"),
];
/// Settings whose value is fixed.
const FIXED: [(&str, &str); 12] = [
    ("client_encoding", "UTF8"),
    ("default_transaction_isolation", "read committed"),
    ("idle_in_transaction_session_timeout", "0"),
    ("integer_datetimes", "on"),
    ("jit", "off"),
    ("lock_timeout", "0"),
    ("max_identifier_length", "128"),
    ("server_encoding", "UTF8"),
    ("server_version", SERVER_VERSION),
    ("server_version_num", "150000"),
    ("standard_conforming_strings", "on"),
    ("transaction_isolation", "read committed"),
];

/// The settings of one session.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) read: ReadOptions,
    /// The session's initial options, which `RESET` restores.
    defaults: ReadOptions,
    /// How long a query may run. Zero: without a limit.
    pub(crate) statement_timeout: Duration,
    default_statement_timeout: Duration,
    parse_time: TimeParser,
    others: BTreeMap<String, String>,
}

impl Settings {
    pub(crate) fn new(parse_time: TimeParser) -> Self {
        Self {
            read: ReadOptions::default(),
            defaults: ReadOptions::default(),
            statement_timeout: Duration::ZERO,
            default_statement_timeout: Duration::ZERO,
            parse_time,
            others: BTreeMap::new(),
        }
    }

    /// Makes the current level, read time and timeout the defaults that `RESET` restores.
    pub(crate) fn save_defaults(&mut self) {
        self.defaults = self.read.clone();
        self.default_statement_timeout = self.statement_timeout;
    }

    /// Whether the session's time zone is UTC, which queries always use.
    pub(crate) fn is_utc(&self) -> bool {
        let zone = self.others.get("timezone").map(|it| it.to_ascii_lowercase());
        zone.is_none_or(|it| {
            matches!(it.trim_start_matches("etc/"), "utc" | "gmt" | "+00:00" | "default" | "local")
        })
    }

    pub(crate) fn reset(&mut self) {
        self.read = self.defaults.clone();
        self.statement_timeout = self.default_statement_timeout;
        self.others.clear();
    }

    /// Changes a setting. `None` restores its default.
    pub(crate) fn set(&mut self, name: &str, value: Option<&str>) -> Result<(), SqlError> {
        let name = normalize_name(name);
        match (name.as_str(), value) {
            ("level", None) => self.read.ladder.clone_from(&self.defaults.ladder),
            ("level", Some(text)) => self.read.ladder = Some(ladder(text)?),
            ("at", None) => self.read.at = self.defaults.at,
            ("at", Some(text)) => {
                let invalid = |problem| SqlError::Invalid(format!("at `{text}`: {problem}"));
                // Revision 0 would mean "latest".
                let at = (self.parse_time)(text).map_err(invalid)?;
                self.read.at = Some(at.max(Revision(1)));
            }
            ("statement_timeout", None) => self.statement_timeout = self.default_statement_timeout,
            ("statement_timeout", Some(text)) => self.statement_timeout = duration(text)?,
            (_, None) if find(&IGNORED, &name).is_some() => drop(self.others.remove(&name)),
            (_, Some(text)) if find(&IGNORED, &name).is_some() => {
                self.others.insert(name, text.to_owned());
            }
            _ => {
                let fixed = find(&FIXED, &name).ok_or_else(|| unknown(&name))?;
                if value.is_some_and(|text| !text.replace('-', "").eq_ignore_ascii_case(fixed)) {
                    return Err(if name.ends_with("isolation") {
                        isolation_error()
                    } else {
                        SqlError::Invalid(format!("{name} is always {fixed}"))
                    });
                }
            }
        }
        Ok(())
    }

    pub(crate) fn show(&self, name: &str) -> Result<String, SqlError> {
        let name = normalize_name(name);
        Ok(match name.as_str() {
            "level" => (self.read.ladder.as_ref()).map_or("default".to_owned(), Ladder::to_string),
            "at" => (self.read.at).map_or("default".to_owned(), |at| at.0.to_string()),
            "statement_timeout" => format_duration(self.statement_timeout),
            _ => {
                let overridden = self.others.get(&name).map(String::as_str);
                let found = overridden.or(find(&IGNORED, &name)).or(find(&FIXED, &name));
                found.ok_or_else(|| unknown(&name))?.to_owned()
            }
        })
    }
}

/// Normalizes a setting's name. The `quorate.` prefix is accepted because Postgres tools forward custom
/// settings only if their name contains a dot.
fn normalize_name(name: &str) -> String {
    match name.to_ascii_lowercase().trim_start_matches("quorate.") {
        "transaction isolation level" => "transaction_isolation".to_owned(),
        "time zone" => "timezone".to_owned(),
        other => other.to_owned(),
    }
}

fn find(table: &[(&str, &'static str)], name: &str) -> Option<&'static str> {
    table.iter().find(|row| row.0 == name).map(|row| row.1)
}

fn unknown(name: &str) -> SqlError {
    SqlError::Invalid(format!("unknown setting `{name}`; Quorate's own settings are level and at"))
}

/// Parses a duration as Postgres writes it: `500` (milliseconds), `5s` or `1 min`.
fn duration(text: &str) -> Result<Duration, SqlError> {
    let text = text.replace(' ', "").replace("min", "m");
    let parsed = text.parse::<u32>().map(|it| Duration::from_millis(it.into()));
    parsed.or_else(|_| parse_duration(&text)).map_err(|error| SqlError::Invalid(error.to_string()))
}

fn ladder(text: &str) -> Result<Ladder, SqlError> {
    let invalid = |error: &dyn ToString| SqlError::Invalid(error.to_string());
    let ladder: Ladder = text.parse().map_err(|error| invalid(&error))?;
    for rung in ladder.rungs() {
        rung.level.read().map_err(|error| invalid(&error))?;
        if rung.level == Level::Session {
            let hint = "SQL is read-only, so a session has no writes to wait for: use linearizable";
            return Err(SqlError::unsupported("level session", hint));
        }
    }
    Ok(ladder)
}

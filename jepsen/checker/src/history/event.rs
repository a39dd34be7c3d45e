//! Converts EDN and JSON maps to events.

use super::error::ReadError;
use super::{Event, Kind, Name, Process};
use crate::value::Value;

/// Maximum number of interned names. Further names are allocated on each use.
const NAMES_MAX: usize = 64;

/// An event field that checkers use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    Type,
    F,
    Process,
    Value,
    Key,
    Index,
    Time,
}

impl Field {
    const ALL: [Self; 7] =
        [Self::Type, Self::F, Self::Process, Self::Value, Self::Key, Self::Index, Self::Time];

    const fn name(self) -> &'static str {
        match self {
            Self::Type => "type",
            Self::F => "f",
            Self::Process => "process",
            Self::Value => "value",
            Self::Key => "key",
            Self::Index => "index",
            Self::Time => "time",
        }
    }

    /// Names that other recorders use for this field. They are not accepted as aliases. An event that
    /// has one of them but lacks the real field is rejected, so that its data is not silently ignored.
    const fn misnomers(self) -> &'static [&'static str] {
        match self {
            Self::Type | Self::Index | Self::Time => &[],
            Self::F => &["op", "operation", "function", "func", "method", "command"],
            Self::Process => &[
                "client",
                "client_id",
                "clientid",
                "client-id",
                "process_id",
                "processid",
                "thread",
                "worker",
                "session",
            ],
            Self::Value => &[
                "values", "val", "v", "result", "output", "input", "return", "ret", "response",
                "answer", "arg", "args",
            ],
            Self::Key => &["keys", "k", "object", "register"],
        }
    }

    /// Looks up a field by name, ignoring case.
    fn from_name(name: &str) -> Option<Self> {
        let mut fields = Self::ALL.into_iter();
        fields.find(|field| field.name().eq_ignore_ascii_case(name))
    }

    fn from_misnomer(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|field| {
            let mut names = field.misnomers().iter();
            names.any(|other| other.eq_ignore_ascii_case(name))
        })
    }
}

/// Builds events from maps.
#[derive(Default)]
pub(super) struct Builder {
    names: Vec<Name>,
}

impl Builder {
    /// Builds an event from a map that starts at `line`.
    pub(super) fn event(&mut self, value: Value, line: u64) -> Result<Event, ReadError> {
        let value = match value {
            Value::Tagged(record) => record.1,
            other => other,
        };
        let Value::Map(entries) = value else {
            let message = format!("expected an event map, found `{}`", value.shortened());
            return Err(ReadError::event(line, message));
        };
        let mut event = self.blank(line);
        let mut kind = None;
        let mut given = Vec::with_capacity(Field::ALL.len());
        let mut misnamed = Vec::new();
        for (key, value) in entries {
            let Some(name) = key.as_text() else {
                continue;
            };
            let Some(field) = Field::from_name(name) else {
                let intended = Field::from_misnomer(name);
                misnamed.extend(intended.map(|field| (field, name.to_owned())));
                continue;
            };
            if given.contains(&field) {
                let message = format!("field `{}` appears twice in one event", field.name());
                return Err(ReadError::event(line, message));
            }
            given.push(field);
            match field {
                Field::Type => kind = Some(parse_kind(&value, line)?),
                Field::F => event.f = self.name(&value),
                Field::Process => event.process = self.process(&value),
                Field::Value => event.value = value,
                Field::Key => event.key = Some(value).filter(|key| !key.is_nil()),
                Field::Index => event.index = parse_integer(&value, field, line)?,
                Field::Time => event.time_nanoseconds = parse_integer(&value, field, line)?,
            }
        }
        event.kind = kind.ok_or_else(|| {
            let message = "event has no `type`: expected invoke, ok, fail or info";
            ReadError::event(line, message)
        })?;
        let missing = misnamed.iter().find(|(field, _)| !given.contains(field));
        if let (Some((field, name)), false) = (missing, event.process.is_nemesis()) {
            let field = field.name();
            let message = format!("unknown field `{name}`: rename it to `{field}` if equivalent");
            return Err(ReadError::event(line, message));
        }
        ensure_comparable(event)
    }

    /// Builds an event from a parsed log line.
    pub(super) fn logged(
        &mut self,
        logged: super::log::Line,
        line: u64,
    ) -> Result<Event, ReadError> {
        ensure_comparable(Event {
            kind: logged.kind,
            f: self.name(&logged.f),
            process: self.process(&logged.process),
            value: logged.value,
            ..self.blank(line)
        })
    }

    fn blank(&mut self, line: u64) -> Event {
        Event {
            line,
            index: None,
            time_nanoseconds: None,
            process: Process::Unnamed,
            kind: Kind::Info,
            f: self.name(&Value::Nil),
            key: None,
            value: Value::Nil,
        }
    }

    fn name(&mut self, value: &Value) -> Name {
        let written;
        let text = match value {
            Value::Nil => "",
            other => match other.as_text() {
                Some(text) => text,
                None => {
                    written = other.to_string();
                    &written
                }
            },
        };
        if let Some(name) = self.names.iter().find(|name| &***name == text) {
            return name.clone();
        }
        let name = Name::from(text);
        if self.names.len() < NAMES_MAX {
            self.names.push(name.clone());
        }
        name
    }

    fn process(&mut self, value: &Value) -> Process {
        match value {
            Value::Int(number) => Process::Client(*number),
            Value::Nil => Process::Unnamed,
            other => {
                let name = self.name(other);
                if name.to_ascii_lowercase().contains("nemesis") {
                    Process::Nemesis(name)
                } else {
                    Process::Named(name)
                }
            }
        }
    }
}

/// Rejects a client's `invoke` or `ok` event if its key or value cannot be compared for equality.
fn ensure_comparable(event: Event) -> Result<Event, ReadError> {
    let is_checked = matches!(event.kind, Kind::Invoke | Kind::Ok) && !event.process.is_nemesis();
    for value in event.key.iter().chain([&event.value]).filter(|_| is_checked) {
        if let Some(reason) = value.incomparable() {
            let message = format!("`{}` cannot be compared: {reason}", value.shortened());
            return Err(ReadError::event(event.line, message));
        }
    }
    Ok(event)
}

/// Parses an event's `type`, ignoring case.
pub(super) fn parse_kind(value: &Value, line: u64) -> Result<Kind, ReadError> {
    let kinds =
        [("invoke", Kind::Invoke), ("ok", Kind::Ok), ("fail", Kind::Fail), ("info", Kind::Info)];
    let text = value.as_text().unwrap_or_default();
    let mut kinds = kinds.into_iter();
    let found = kinds.find(|(name, _)| name.eq_ignore_ascii_case(text));
    found.map(|(_, kind)| kind).ok_or_else(|| {
        let found = value.shortened();
        let message = format!("`type` must be invoke, ok, fail or info, not `{found}`");
        ReadError::event(line, message)
    })
}

/// Parses an integer, which may be given as a string.
fn parse_integer(value: &Value, field: Field, line: u64) -> Result<Option<i64>, ReadError> {
    let number = match value {
        Value::Nil => return Ok(None),
        Value::Text(text) => text.parse().ok(),
        other => other.as_int(),
    };
    number.map(Some).ok_or_else(|| {
        let (name, found) = (field.name(), value.shortened());
        let unit = match field {
            Field::Time => " of nanoseconds",
            _ => "",
        };
        let message = format!(
            "`{name}` must be a whole number{unit}, not `{found}`: omit it if there is none; \
             events are ordered as in the file"
        );
        ReadError::event(line, message)
    })
}

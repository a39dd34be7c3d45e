//! The values in a history, parsed from EDN or JSON.
//!
//! Equality is semantic: numbers are compared by numeric value, and maps and sets regardless of entry
//! order. A keyword never equals a string, and a string of digits never equals a number. Each checker
//! interprets the values itself.

use std::fmt;

/// Maximum characters of a value shown in a message.
const SHOWN_MAX_CHARACTERS: usize = 60;

/// One value of a history.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Value {
    /// Nothing: `nil`, `null`.
    #[default]
    Nil,
    /// True or false.
    Bool(bool),
    /// An integer that fits in an `i64`.
    Int(i64),
    /// Any other number, stored losslessly in canonical form.
    Number(Box<str>),
    /// A string or character.
    Text(Box<str>),
    /// A keyword or symbol, as it is written: `:ok`.
    Name(Box<str>),
    /// A list, vector or array, in its order.
    List(Box<[Value]>),
    /// A set, sorted.
    Set(Box<[Value]>),
    /// A map, sorted by its keys.
    Map(Box<[(Value, Value)]>),
    /// An EDN tagged value: the tag and the value.
    Tagged(Box<(Box<str>, Value)>),
}

impl Value {
    /// Creates a string value.
    pub fn text(text: &str) -> Self {
        Self::Text(text.into())
    }

    /// A list of values.
    pub fn list(values: impl Into<Box<[Value]>>) -> Self {
        Self::List(values.into())
    }

    /// Creates a set. Fails with the duplicate element if there is one.
    pub(crate) fn set(mut values: Vec<Value>) -> Result<Self, Self> {
        values.sort_unstable();
        match values.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(pair[0].clone()),
            None => Ok(Self::Set(values.into())),
        }
    }

    /// Creates a map. Fails with the duplicate key if there is one.
    pub(crate) fn map(mut entries: Vec<(Value, Value)>) -> Result<Self, Self> {
        entries.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        match entries.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            Some(pair) => Err(pair[0].0.clone()),
            None => Ok(Self::Map(entries.into())),
        }
    }

    /// Whether this is [`Value::Nil`].
    pub fn is_nil(&self) -> bool {
        matches!(self, Self::Nil)
    }

    /// Returns the integer, if this is one.
    pub fn as_int(&self) -> Option<i64> {
        match self {
            Self::Int(number) => Some(*number),
            Self::Nil
            | Self::Bool(_)
            | Self::Number(_)
            | Self::Text(_)
            | Self::Name(_)
            | Self::List(_)
            | Self::Set(_)
            | Self::Map(_)
            | Self::Tagged(_) => None,
        }
    }

    /// Returns the text of a string, or a name without its leading colon.
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            Self::Name(name) => Some(name.strip_prefix(':').unwrap_or(name)),
            Self::Nil
            | Self::Bool(_)
            | Self::Int(_)
            | Self::Number(_)
            | Self::List(_)
            | Self::Set(_)
            | Self::Map(_)
            | Self::Tagged(_) => None,
        }
    }

    /// Returns the elements, if this is a list.
    pub fn as_list(&self) -> Option<&[Value]> {
        match self {
            Self::List(values) => Some(values),
            Self::Nil
            | Self::Bool(_)
            | Self::Int(_)
            | Self::Number(_)
            | Self::Text(_)
            | Self::Name(_)
            | Self::Set(_)
            | Self::Map(_)
            | Self::Tagged(_) => None,
        }
    }

    /// Returns the elements of a list or set, for callers that ignore order.
    pub fn as_elements(&self) -> Option<&[Value]> {
        match self {
            Self::List(values) | Self::Set(values) => Some(values),
            Self::Nil
            | Self::Bool(_)
            | Self::Int(_)
            | Self::Number(_)
            | Self::Text(_)
            | Self::Name(_)
            | Self::Map(_)
            | Self::Tagged(_) => None,
        }
    }

    /// Returns the entries, if this is a map.
    pub fn as_map(&self) -> Option<&[(Value, Value)]> {
        match self {
            Self::Map(entries) => Some(entries),
            Self::Nil
            | Self::Bool(_)
            | Self::Int(_)
            | Self::Number(_)
            | Self::Text(_)
            | Self::Name(_)
            | Self::List(_)
            | Self::Set(_)
            | Self::Tagged(_) => None,
        }
    }

    /// Looks up a map's field by name. Returns `None` if it is missing or this is not a map.
    pub fn field(&self, name: &str) -> Option<&Value> {
        let entries = self.as_map()?;
        let found = entries.iter().find(|(key, _)| key.as_text() == Some(name));
        found.map(|(_, value)| value)
    }

    /// Splits a `[KEY VALUE]` pair.
    pub fn as_pair(&self) -> Option<(&Value, &Value)> {
        match self.as_list()? {
            [key, value] => Some((key, value)),
            _ => None,
        }
    }

    /// Returns the reason why this value cannot be compared for equality, if there is one.
    pub(crate) fn incomparable(&self) -> Option<&'static str> {
        match self {
            Self::Nil | Self::Bool(_) | Self::Int(_) | Self::Number(_) | Self::Text(_) => None,
            Self::Name(name) => match &**name {
                "..." => Some("it was truncated when it was printed (`...`)"),
                "##NaN" => Some("NaN is not equal to any value, including itself"),
                _ => None,
            },
            Self::List(values) | Self::Set(values) => values.iter().find_map(Self::incomparable),
            Self::Map(entries) => entries
                .iter()
                .find_map(|(key, value)| key.incomparable().or_else(|| value.incomparable())),
            Self::Tagged(tagged) if &*tagged.0 == "object" => {
                Some("it is an object's address, not its value")
            }
            Self::Tagged(tagged) => tagged.1.incomparable(),
        }
    }

    /// Formats the value as a key name, without quotes or a leading colon.
    pub fn label(&self) -> String {
        self.as_text().map_or_else(|| self.to_string(), str::to_owned)
    }

    /// Formats the value for a message, truncated if it is long.
    pub fn shortened(&self) -> String {
        let text = self.to_string();
        match text.char_indices().nth(SHOWN_MAX_CHARACTERS) {
            Some((end, _)) => format!("{}…", &text[..end]),
            None => text,
        }
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Self {
        Self::Int(number)
    }
}

/// Whether a string would be ambiguous if printed without quotes.
fn needs_quotes(text: &str) -> bool {
    let first = text.bytes().next();
    first.is_none_or(|byte| byte.is_ascii_digit() || b"-:".contains(&byte))
        || ["nil", "null", "true", "false"].contains(&text)
        || text.contains(char::is_whitespace)
}

fn write_separated<'a>(
    f: &mut fmt::Formatter<'_>,
    values: impl Iterator<Item = &'a Value>,
) -> fmt::Result {
    for (number, value) in values.enumerate() {
        if number > 0 {
            f.write_str(" ")?;
        }
        write!(f, "{value}")?;
    }
    Ok(())
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nil => f.write_str("nil"),
            Self::Bool(value) => value.fmt(f),
            Self::Int(number) => number.fmt(f),
            Self::Text(text) if needs_quotes(text) => write!(f, "{text:?}"),
            Self::Number(text) | Self::Text(text) | Self::Name(text) => f.write_str(text),
            Self::List(values) => {
                f.write_str("[")?;
                write_separated(f, values.iter())?;
                f.write_str("]")
            }
            Self::Set(values) => {
                f.write_str("#{")?;
                write_separated(f, values.iter())?;
                f.write_str("}")
            }
            Self::Map(entries) => {
                f.write_str("{")?;
                for (number, (key, value)) in entries.iter().enumerate() {
                    if number > 0 {
                        f.write_str(", ")?;
                    }
                    write!(f, "{key} {value}")?;
                }
                f.write_str("}")
            }
            Self::Tagged(tagged) => write!(f, "#{} {}", tagged.0, tagged.1),
        }
    }
}

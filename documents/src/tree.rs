//! A document of any form as one tree, whose scalars keep what was written.
//!
//! Numbers are texts here: nothing is ever rounded. What a plain YAML scalar is when YAML 1.1 and 1.2
//! do not agree (`NO`, `0640`, `1:20`) stays open: it is the text that was written.

use indexmap::IndexMap;
use thiserror::Error;

/// Maximum nesting depth of a parsed document, after YAML aliases and TOML dotted keys are expanded.
/// Cloning, comparing, writing and dropping a [`Node`] recurse once per level.
pub(crate) const DEPTH_MAX: usize = 127;
/// The error message for a document that exceeds [`DEPTH_MAX`].
pub(crate) const TOO_DEEP: &str = "it is nested too deep";

/// How a document is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// `.yaml`, `.yml`
    Yaml,
    /// `.toml`
    Toml,
    /// `.json`
    Json,
}

impl Form {
    /// Its name, as people say it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Yaml => "YAML",
            Self::Toml => "TOML",
            Self::Json => "JSON",
        }
    }

    /// As the end of a file's name or of a key says, in letters of any case; none: it says nothing.
    pub fn of_name(name: &[u8]) -> Option<Form> {
        let ends = |end: &[u8]| {
            let start = name.len().checked_sub(end.len());
            start.is_some_and(|start| name[start..].eq_ignore_ascii_case(end))
        };
        let known = [
            (&b".yaml"[..], Self::Yaml),
            (b".yml", Self::Yaml),
            (b".toml", Self::Toml),
            (b".json", Self::Json),
        ];
        let found = known.into_iter().find(|(end, _)| ends(end));
        found.map(|(_, form)| form)
    }
}

/// What a scalar is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Nothing; its text is `null`.
    Null,
    /// Its text is `true` or `false`.
    Truth,
    /// Its text is the number as it was written, in whatever way its form has: `1.20`, `0x1F`.
    Number,
    /// A text that is nothing else.
    Text,
    /// A plain YAML scalar that some readers take for a text, and others for something else.
    Open,
    /// A TOML date, time, or both.
    Time,
}

/// A value without parts.
#[derive(Clone, Debug)]
pub struct Scalar {
    /// What it is.
    pub kind: Kind,
    /// Without quotes and escapes.
    pub text: String,
    /// As it stood in a YAML document, in one line; none: as its writer does.
    pub(crate) written: Option<Box<str>>,
}

impl Scalar {
    /// One that was not read.
    pub fn new(kind: Kind, text: impl Into<String>) -> Self {
        Self {
            kind,
            text: text.into(),
            written: None,
        }
    }

    /// Whether it stood in a YAML document without quotes.
    pub(crate) fn is_plain(&self) -> bool {
        let written = self.written.as_deref();
        written.is_some_and(|written| !written.starts_with(['"', '\'']))
    }
}

/// Quotes make no difference.
impl PartialEq for Scalar {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind && self.text == other.text
    }
}

/// A YAML tag of the document's own, as in `!secret`, and what it stands before.
#[derive(Clone, Debug)]
pub struct Tagged {
    /// As it was written.
    pub tag: String,
    /// Where, from 1.
    pub line: u64,
    /// What it is a tag of.
    pub node: Node,
}

/// Where it stood makes no difference.
impl PartialEq for Tagged {
    fn eq(&self, other: &Self) -> bool {
        self.tag == other.tag && self.node == other.node
    }
}

/// Values by name, in the document's order.
pub type Map = IndexMap<String, Node>;

/// A document, or a part of one.
#[derive(Clone, Debug, PartialEq)]
pub enum Node {
    /// A value without parts.
    Scalar(Scalar),
    /// Values in order.
    List(Vec<Node>),
    /// Values by name.
    Map(Map),
    /// A value with a tag.
    Tagged(Box<Tagged>),
}

impl Node {
    /// A text.
    pub fn text(text: impl Into<String>) -> Self {
        Self::Scalar(Scalar::new(Kind::Text, text))
    }

    /// What it is, in words.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::List(_) => "a list",
            Self::Map(_) => "a map",
            Self::Tagged(tagged) => tagged.node.kind(),
            Self::Scalar(scalar) => match scalar.kind {
                Kind::Null => "empty",
                Kind::Truth => "a boolean",
                Kind::Number => "a number",
                Kind::Text | Kind::Open => "a text",
                Kind::Time => "a time",
            },
        }
    }

    /// Has each number as it stands at the same place of another document, if it is the same one there
    /// but for digits that were rounded away: for what went through types that round.
    pub fn restore_numbers(&mut self, source: &Node) {
        match (self, source) {
            (Self::Map(map), Self::Map(source)) => {
                for (name, node) in map {
                    if let Some(source) = source.get(name) {
                        node.restore_numbers(source);
                    }
                }
            }
            (Self::List(list), Self::List(source)) if list.len() == source.len() => {
                let pairs = list.iter_mut().zip(source);
                pairs.for_each(|(node, source)| node.restore_numbers(source));
            }
            (Self::Scalar(scalar), Self::Scalar(source))
                if source.kind == Kind::Number
                    && (scalar.text == source.text || is_rounded(&scalar.text, &source.text)) =>
            {
                *scalar = source.clone();
            }
            _ => {}
        }
    }

    /// Its parts by name, if it is a map.
    pub fn as_map(&self) -> Option<&Map> {
        match self {
            Self::Map(map) => Some(map),
            Self::Scalar(_) | Self::List(_) | Self::Tagged(_) => None,
        }
    }
}

fn is_rounded(rounded: &str, number: &str) -> bool {
    let value = |text: &str| text.parse::<f64>().ok();
    value(rounded).is_some_and(|rounded| value(number) == Some(rounded))
}

/// Why a text is no document, or a document cannot be written.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DocumentError {
    /// It cannot be parsed.
    #[error("line {line}, column {column}: {problem}")]
    Syntax {
        /// From 1.
        line: u64,
        /// From 1.
        column: u64,
        /// What is wrong.
        problem: String,
    },
    /// It could be parsed, and says two things at once.
    #[error("line {line}, column {column}: two values for {name:?}")]
    Twice {
        /// From 1, of the second one.
        line: u64,
        /// From 1.
        column: u64,
        /// The name that stands twice in one map.
        name: String,
    },
    /// A form that cannot say it.
    #[error("it cannot be written as {form}: {problem}")]
    Unwritable {
        /// Which form.
        form: &'static str,
        /// What it cannot say.
        problem: String,
    },
}

/// Parses one document.
///
/// # Errors
///
/// [`DocumentError::Syntax`] and [`DocumentError::Twice`].
pub fn parse(text: &str, form: Form) -> Result<Node, DocumentError> {
    match form {
        Form::Json => crate::json::parse(text),
        Form::Toml => crate::toml::parse(text),
        Form::Yaml => crate::yaml::parse(text),
    }
}

/// A document's text. What is read back is the same.
///
/// # Errors
///
/// [`DocumentError::Unwritable`]: TOML has no `null`, and only YAML has tags.
pub fn write(document: &Node, form: Form) -> Result<String, DocumentError> {
    match form {
        Form::Json => Ok(format!("{}\n", crate::json::pretty(document))),
        Form::Toml => crate::toml::write(document),
        Form::Yaml => crate::yaml_text::write(document),
    }
}

/// As [`write`]; what stands in one of these texts as well is taken from there, the first one that has it.
/// That is so for the lines of YAML, with their remarks.
///
/// # Errors
///
/// As [`write`].
pub fn write_like(document: &Node, form: Form, texts: &[&str]) -> Result<String, DocumentError> {
    let like = match form {
        Form::Yaml => crate::yaml_text::write_like(document, texts),
        Form::Toml | Form::Json => None,
    };
    like.map_or_else(|| write(document, form), Ok)
}

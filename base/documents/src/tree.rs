//! The common tree for all document formats. Its scalars keep their source text.
//!
//! Numbers are stored as text, so nothing is ever rounded. A plain YAML scalar on which YAML 1.1 and 1.2
//! disagree (`NO`, `0640`, `1:20`) is left unresolved and kept as written.

use indexmap::IndexMap;
use thiserror::Error;

/// Maximum nesting depth of a parsed document, after YAML aliases and TOML dotted keys are expanded.
/// Cloning, comparing, writing and dropping a [`Node`] recurse once per level.
pub(crate) const DEPTH_MAX: usize = 127;
/// The error message for a document that exceeds [`DEPTH_MAX`].
pub(crate) const TOO_DEEP: &str = "the document is nested too deeply";

/// A document format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Files ending in `.yaml` or `.yml`.
    Yaml,
    /// Files ending in `.toml`.
    Toml,
    /// Files ending in `.json`.
    Json,
}

impl Form {
    /// The format's display name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Yaml => "YAML",
            Self::Toml => "TOML",
            Self::Json => "JSON",
        }
    }

    /// Detects the format from the extension of a file name or key, ignoring case. `None` if it is unknown.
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

/// The type of a scalar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A null value. Its text is `null`.
    Null,
    /// A boolean. Its text is `true` or `false`.
    Truth,
    /// A number. Its text keeps the source format's notation: `1.20`, `0x1F`.
    Number,
    /// An unambiguous string.
    Text,
    /// An ambiguous plain YAML scalar, which some parsers read as a string and others as another type.
    Open,
    /// A TOML date, time, or both.
    Time,
}

/// A leaf value.
#[derive(Clone, Debug)]
pub struct Scalar {
    /// The scalar's type.
    pub kind: Kind,
    /// The content, with quotes removed and escapes decoded.
    pub text: String,
    /// The source text, if it came from a single line of YAML. If `None`, the writer chooses the spelling.
    pub(crate) written: Option<Box<str>>,
}

impl Scalar {
    /// Creates a scalar that has no source text.
    pub fn new(kind: Kind, text: impl Into<String>) -> Self {
        Self { kind, text: text.into(), written: None }
    }

    /// The value of a YAML setting that was left blank: an empty string that is written as nothing.
    pub(crate) fn omitted() -> Self {
        Self { kind: Kind::Text, text: String::new(), written: Some("".into()) }
    }

    /// Whether this is the value of a YAML setting that was left blank.
    pub fn is_omitted(&self) -> bool {
        self.written.as_deref() == Some("")
    }

    /// Whether the scalar was unquoted in a YAML document.
    pub(crate) fn is_plain(&self) -> bool {
        let written = self.written.as_deref();
        written.is_some_and(|written| !written.starts_with(['"', '\'']))
    }
}

/// Equality ignores quoting.
impl PartialEq for Scalar {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind && self.text == other.text
    }
}

/// A node with a custom YAML tag, such as `!secret`.
#[derive(Clone, Debug)]
pub struct Tagged {
    /// The tag as written.
    pub tag: String,
    /// The tag's line number, starting at 1.
    pub line: u64,
    /// The tagged value.
    pub node: Node,
}

/// Equality ignores the line number.
impl PartialEq for Tagged {
    fn eq(&self, other: &Self) -> bool {
        self.tag == other.tag && self.node == other.node
    }
}

/// Values by key, in document order.
pub type Map = IndexMap<String, Node>;

/// A document, or a part of one.
#[derive(Clone, Debug, PartialEq)]
pub enum Node {
    /// A leaf value.
    Scalar(Scalar),
    /// A sequence of values.
    List(Vec<Node>),
    /// A mapping from keys to values.
    Map(Map),
    /// A value with a tag.
    Tagged(Box<Tagged>),
}

impl Node {
    /// Creates a string scalar.
    pub fn text(text: impl Into<String>) -> Self {
        Self::Scalar(Scalar::new(Kind::Text, text))
    }

    /// Describes the node's type for messages, such as "a list".
    pub fn kind(&self) -> &'static str {
        match self {
            Self::List(_) => "a list",
            Self::Map(_) => "a map",
            Self::Tagged(tagged) => tagged.node.kind(),
            Self::Scalar(scalar) => match scalar.kind {
                Kind::Null => "empty",
                Kind::Truth => "a boolean",
                Kind::Number => "a number",
                Kind::Text | Kind::Open => "a string",
                Kind::Time => "a time",
            },
        }
    }

    /// Restores each number from the same position in `source`, if the two are equal apart from rounding. Use
    /// it on documents that have passed through types that round.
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

    /// The node's entries, if it is a map.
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

/// Why a document could not be parsed or written.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DocumentError {
    /// The text is malformed.
    #[error("line {line}, column {column}: {problem}")]
    Syntax {
        /// Line number, starting at 1.
        line: u64,
        /// Column number, starting at 1.
        column: u64,
        /// A description of the error.
        problem: String,
    },
    /// A map has a duplicate key.
    #[error("line {line}, column {column}: duplicate key {name:?}")]
    Twice {
        /// Line number of the second occurrence, starting at 1.
        line: u64,
        /// Column number of the second occurrence, starting at 1.
        column: u64,
        /// The duplicate key.
        name: String,
    },
    /// The target format cannot represent the document.
    #[error("the document cannot be written as {form}: {problem}")]
    Unwritable {
        /// The target format's name.
        form: &'static str,
        /// Why the format cannot represent the document.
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

/// Serializes a document. Parsing the output yields an equal document.
///
/// # Errors
///
/// [`DocumentError::Unwritable`]: TOML has no `null`, and only YAML has tags.
pub fn write(document: &Node, form: Form) -> Result<String, DocumentError> {
    match form {
        Form::Json => Ok(format!("{}\n", crate::json::pretty(document))),
        Form::Toml => crate::toml::write(document),
        Form::Yaml => crate::yaml_writer::write(document),
    }
}

/// Like [`write()`], but for YAML copies each unchanged top-level entry, with its comments, from the first of
/// `texts` that contains it.
///
/// # Errors
///
/// As [`write()`].
pub fn write_like(document: &Node, form: Form, texts: &[&str]) -> Result<String, DocumentError> {
    let like = match form {
        Form::Yaml => crate::yaml_writer::write_like(document, texts),
        Form::Toml | Form::Json => None,
    };
    like.map_or_else(|| write(document, form), Ok)
}

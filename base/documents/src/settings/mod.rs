//! Settings files: the document formats with the extensions that configuration files use (several YAML
//! documents, JSON with comments), and the flat formats `.properties` and `.env`.

mod dotenv;
mod edit;
mod json_comments;
mod locate;
mod outline;
mod properties;
mod yaml_stream;

use crate::tree::{DocumentError, Form, Map, Node, parse};

/// The format of a settings file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingsForm {
    /// YAML, TOML or JSON.
    Document(Form),
    /// A Java `.properties` file.
    Properties,
    /// Environment variables: `.env`, `NAME.env` or `.env.NAME`.
    Env,
}

/// A setting whose value contains that of another, through `${…}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// The setting that has the reference.
    pub name: String,
    /// The setting that it refers to.
    pub source: String,
}

impl SettingsForm {
    /// The format's display name, which is also one of its extensions.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Document(form) => form.name(),
            Self::Properties => "properties",
            Self::Env => "env",
        }
    }

    /// Detects the format from a file name without its directory, ignoring case. `None` if it is unknown.
    pub fn of_name(name: &[u8]) -> Option<Self> {
        let name = name.to_ascii_lowercase();
        match Form::of_name(&name) {
            Some(form) => Some(Self::Document(form)),
            None if name.ends_with(b".jsonc") => Some(Self::Document(Form::Json)),
            None if name.ends_with(b".properties") => Some(Self::Properties),
            None if name.ends_with(b".env") || name.starts_with(b".env.") => Some(Self::Env),
            None => None,
        }
    }

    /// Parses a file into one tree. YAML documents are merged, and a YAML setting without a value becomes
    /// the empty string.
    ///
    /// # Errors
    ///
    /// [`DocumentError`], with the line, if the text is malformed or gives a setting two values.
    pub fn parse(self, text: &str) -> Result<Node, DocumentError> {
        match self {
            Self::Document(Form::Yaml) => yaml_stream::parse(text),
            Self::Document(Form::Toml) => parse(text, Form::Toml),
            Self::Document(Form::Json) => parse(&json_comments::strip(text).json, Form::Json),
            Self::Properties => properties::parse(&with_line_feeds(text)).map(Node::Map),
            Self::Env => Ok(Node::Map(dotenv::parse(&with_line_feeds(text))?.0)),
        }
    }

    /// Changes a file so that it parses as `wanted`, and keeps the text of all else: comments, order, quotes and
    /// anchors. `None` if `text` does not parse, or the change needs another layout.
    pub fn edit(self, text: &str, wanted: &Node) -> Option<String> {
        edit::edit(self, text, wanted)
    }

    /// The references that [`Self::parse`] expands in a text that it accepts.
    pub fn references(self, text: &str) -> Vec<Reference> {
        match self {
            Self::Env => dotenv::parse(&with_line_feeds(text)).unwrap_or_default().1,
            Self::Document(_) | Self::Properties => Vec::new(),
        }
    }

    /// Writes one setting of a flat format, with its line end. `None` if the format cannot have this name.
    pub fn flat_entry(self, name: &str, value: &str) -> Option<String> {
        match self {
            Self::Env if name.chars().all(dotenv::is_name_character) => {
                Some(format!("{name}={}\n", dotenv::quote(value)))
            }
            Self::Properties => Some(format!(
                "{}={}\n",
                properties::escape(name, true),
                properties::escape(value, false)
            )),
            Self::Env | Self::Document(_) => None,
        }
    }

    /// The line, starting at 1, of the entry at a path of nested names, in a text that [`Self::parse`]
    /// accepts. `None` if it is unknown.
    pub fn line_of(self, text: &str, path: &[String]) -> Option<u64> {
        match self {
            Self::Document(Form::Yaml) => locate::in_yaml(text, None, path),
            // JSON is YAML, unless it is indented with tabs.
            Self::Document(Form::Json) => {
                let json = json_comments::strip(text).json.replace('\t', " ");
                locate::in_yaml(&json, None, path)
            }
            Self::Document(Form::Toml) => locate::in_toml(text, path),
            Self::Properties | Self::Env => {
                locate::in_flat(self, &with_line_feeds(text), path.first()?)
            }
        }
    }
}

/// Checks the syntax of a file that another program will parse. YAML may have several documents. JSON may
/// have comments and, only then, trailing commas: without comments, its reader is probably strict.
///
/// # Errors
///
/// [`DocumentError`] if the text does not parse.
pub fn check_syntax(text: &str, form: Form) -> Result<(), DocumentError> {
    match form {
        Form::Yaml => crate::yaml::parse_all(text).map(drop),
        Form::Toml => parse(text, form).map(drop),
        Form::Json => {
            let stripped = json_comments::strip(text);
            let json = if stripped.had_comments { &stripped.json } else { text };
            parse(json, form).map(drop)
        }
    }
}

fn with_line_feeds(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

fn line_error(line: u64, problem: impl Into<String>) -> DocumentError {
    DocumentError::Syntax { line, column: 1, problem: problem.into() }
}

/// Adds a setting of a flat format. It may be repeated only with the same value.
fn insert(map: &mut Map, name: String, value: String, line: u64) -> Result<(), DocumentError> {
    let value = Node::text(value);
    if name.is_empty() {
        return Err(line_error(line, "the name is empty"));
    }
    if map.get(&name).is_some_and(|earlier| *earlier != value) {
        return Err(DocumentError::Twice { line, column: 1, name });
    }
    map.insert(name, value);
    Ok(())
}

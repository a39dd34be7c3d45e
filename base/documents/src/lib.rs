//! Reads user-supplied files: decodes the text encodings that editors write, and parses YAML, TOML and JSON
//! into a common tree whose scalars keep their source text.
//!
//! The crate consists of pure functions on bytes and one `Read` adapter. Interpreting the content is up to
//! the caller.

mod json;
mod lines;
mod number;
mod readings;
mod settings;
mod stream;
mod text;
mod toml;
mod tree;
mod yaml;
mod yaml_writer;

pub use json::{ReadError, line, read_json};
pub use lines::{LineChange, line_changes};
pub use number::{is_json as is_json_number, to_json as to_json_number};
pub use readings::Readings;
pub use settings::{Reference, SettingsForm, check_syntax};
pub use stream::TextReader;
pub use text::{TextError, into_text, text_of};
pub use tree::{DocumentError, Form, Kind, Map, Node, Scalar, Tagged, parse, write, write_like};
pub use yaml::{other_reading, parse_all as parse_all_yaml};

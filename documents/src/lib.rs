//! What people save, as Quorate reads it: texts in the encodings that editors write, and documents of
//! YAML, TOML and JSON as one tree whose scalars keep what was written.
//!
//! Pure functions of bytes, and one reader that wraps another. What a text means is its reader's
//! business.

mod json;
mod lines;
mod number;
mod readings;
mod stream;
mod text;
mod toml;
mod tree;
mod yaml;
mod yaml_text;

pub use json::{ReadError, line, read_json};
pub use lines::{LineChange, line_changes};
pub use number::{is_json as is_json_number, to_json as to_json_number};
pub use readings::Readings;
pub use stream::TextReader;
pub use text::{TextError, into_text, text_of};
pub use tree::{DocumentError, Form, Kind, Map, Node, Scalar, Tagged, parse, write, write_like};
pub use yaml::{other_reading, parse_all as parse_all_yaml};

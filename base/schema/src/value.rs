//! Parses a stored value for validation.
//!
//! A value is parsed as JSON, or else treated as a string: `5432` is a number and `web` is a string. The
//! value of a key that ends in `.yaml` or `.yml` must be a YAML document.

use quorate_documents::{DocumentError, Form, Node, Readings, parse, text_of};

use crate::budget;
use crate::compiled::shortened;
use crate::instance::{STEP_BYTES, memory_bytes};

/// Parses the value of `key`, and charges it to the [`budget`]. Must run inside [`budget::attempt`].
///
/// # Errors
///
/// A message for the user: the value is not a valid document.
pub fn parse_value(key: &[u8], value: &[u8]) -> Result<Readings, String> {
    budget::add_value(value.len());
    parse_document(key, value).map_err(shortened)
}

fn parse_document(key: &[u8], value: &[u8]) -> Result<Readings, String> {
    let is_yaml = Form::of_name(key) == Some(Form::Yaml);
    let form = if is_yaml { Form::Yaml } else { Form::Json };
    if is_yaml && value.contains(&b'*') {
        // Aliases can expand to megabytes.
        budget::require_full();
    }
    let document = match text_of(value) {
        Ok(text) => match parse(&text, form) {
            Err(error) if is_yaml => return Err(format!("invalid YAML: {error}")),
            Err(error @ DocumentError::Twice { .. }) => return Err(error.to_string()),
            Err(_) => Node::text(text),
            Ok(document) => document,
        },
        Err(error) if is_yaml => return Err(format!("invalid YAML: {error}")),
        Err(_) => Node::text(String::from_utf8_lossy(value)),
    };
    let readings = Readings::of(&document);
    budget::charge(memory_bytes(&readings.value) / STEP_BYTES);
    Ok(readings)
}

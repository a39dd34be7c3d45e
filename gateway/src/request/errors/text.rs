//! Helpers that format error messages and details.

use crate::request::errors::NAMED_MAX;

/// Formats up to [`NAMED_MAX`] IDs as a list.
pub(crate) fn named<T: std::fmt::Display>(ids: &[T]) -> String {
    if ids.is_empty() {
        return "none".to_owned();
    }
    let mut text = ids
        .iter()
        .take(NAMED_MAX)
        .map(T::to_string)
        .collect::<Vec<_>>()
        .join(", ");
    if ids.len() > NAMED_MAX {
        text.push_str(", …");
    }
    text
}

/// Truncates a text to the maximum length of an error message.
pub(crate) fn shortened(text: &str) -> String {
    text.chars().take(MESSAGE_MAX_CHARACTERS).collect()
}

/// Maximum length of an error message. Details are sent in headers, whose size peers limit.
pub const MESSAGE_MAX_CHARACTERS: usize = 600;

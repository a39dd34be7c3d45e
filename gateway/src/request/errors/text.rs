//! Helpers that format error messages and details.

use crate::request::errors::LISTED_IDS_MAX;

/// Formats up to [`LISTED_IDS_MAX`] IDs as a list.
pub(crate) fn format_ids<T: std::fmt::Display>(ids: &[T]) -> String {
    if ids.is_empty() {
        return "none".to_owned();
    }
    let mut text = ids.iter().take(LISTED_IDS_MAX).map(T::to_string).collect::<Vec<_>>().join(", ");
    if ids.len() > LISTED_IDS_MAX {
        text.push_str(", …");
    }
    text
}

/// Truncates a text to the maximum length of an error message.
pub(crate) fn truncate_message(text: &str) -> String {
    text.chars().take(MESSAGE_MAX_CHARACTERS).collect()
}

/// Maximum length of an error message. Details are sent in headers, whose size peers limit.
pub const MESSAGE_MAX_CHARACTERS: usize = 600;

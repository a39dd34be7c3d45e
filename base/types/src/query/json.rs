//! Reads the members of a JSON object as raw, unparsed JSON.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Calls `each` with the name and raw JSON of each member. Returns whether `value` is exactly one valid
/// object.
pub fn members<'a>(value: &'a [u8], each: impl FnMut(Cow<'a, str>, &'a str)) -> bool {
    struct Members<F>(F);

    #[derive(serde::Deserialize)]
    struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

    impl<'a, F: FnMut(Cow<'a, str>, &'a str)> Visitor<'a> for Members<F> {
        type Value = ();

        fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
            out.write_str("an object")
        }

        fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<(), A::Error> {
            while let Some((name, json)) = map.next_entry::<Name<'a>, &'a RawValue>()? {
                self.0(name.0, json.get());
            }
            Ok(())
        }
    }

    let value = strip_bom(value);
    let mut reader = serde_json::Deserializer::from_slice(value);
    value.trim_ascii_start().starts_with(b"{")
        && reader.deserialize_map(Members(each)).is_ok()
        && reader.end().is_ok()
}

/// The value without surrounding whitespace; `None` if it is not valid JSON.
pub(super) fn parse_raw(value: &[u8]) -> Option<&str> {
    let raw: &RawValue = serde_json::from_slice(strip_bom(value)).ok()?;
    Some(raw.get())
}

/// The first member of that name.
pub(super) fn member<'a>(json: &'a str, wanted: &str) -> Option<&'a str> {
    let mut found = None;
    members(json.as_bytes(), |name, json| {
        if name == wanted {
            found.get_or_insert(json);
        }
    });
    found
}

/// An array's element, counted from 0.
pub(super) fn element(json: &str, index: usize) -> Option<&str> {
    let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
    elements.get(index).map(|element| element.get())
}

fn strip_bom(value: &[u8]) -> &[u8] {
    value.strip_prefix(BYTE_ORDER_MARK).unwrap_or(value)
}

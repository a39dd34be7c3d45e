//! What a reader shows of a key, in one form for all of them, and its comparison with a get.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_client::{Entry, Got, TypedValue};
use serde_json::{Value, json};

use super::states::flat_typed;

/// What a reader shows of a key.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// All values in any order, or only the newest.
    pub values: Vec<Bytes>,
    /// The number of values that it only counts.
    pub counted: usize,
    /// If it shows only the start of the newest value: the length that it reports.
    pub full_bytes: Option<usize>,
    /// `None`: its format has no revision.
    pub revision: Option<u64>,
    /// 0: never. `None`: its format has no expiry.
    pub expires_at: Option<u64>,
}

/// What a reader shows, or the message of its refusal.
pub type Cell = Result<Seen, String>;

/// What a cell must be.
pub enum Expected<'a> {
    /// What this get has returned.
    Like(&'a Seen),
    /// A refusal with these words.
    Refusal(&'static str),
}

impl Seen {
    pub fn of_row(row: &Entry) -> Seen {
        Seen { counted: row.siblings as usize, ..Seen::of_values(row, &[], row.typed.as_ref()) }
    }

    /// Of a get or a watch event.
    pub fn of_values(first: &Entry, others: &[Entry], typed: Option<&TypedValue>) -> Seen {
        let newest = typed.map_or(first.value.clone(), flat_typed);
        Seen {
            values: [newest].into_iter().chain(others.iter().map(|it| it.value.clone())).collect(),
            revision: Some(first.revision.0),
            expires_at: Some(first.expires_at.map_or(0, |at| at.0)),
            ..Seen::default()
        }
    }

    /// `None`: the key does not exist.
    pub fn of_got(got: &Got) -> Option<Seen> {
        Some(Seen::of_values(got.entry.as_ref()?, &got.siblings, got.typed.as_ref()))
    }

    /// Of an entry in the JSON of the command line, SQL or the HTTP API.
    pub fn of_json(entry: &Value) -> Seen {
        let others = entry["siblings"].as_array().into_iter().flatten();
        let counts = ["siblings", "siblings_count", "sibling_count"];
        Seen {
            values: [entry].into_iter().chain(others).map(json_contents).collect(),
            counted: counts.iter().find_map(|name| entry[name].as_u64()).unwrap_or(0) as usize,
            full_bytes: None,
            revision: Some(entry["revision"].as_u64().unwrap_or(0)),
            expires_at: Some(entry["expires_at"].as_u64().unwrap_or(0)),
        }
    }

    /// Of the first line of text output, whose value is in the column with this index. The next column counts the
    /// siblings.
    pub fn of_text(output: &[u8], column: usize) -> Seen {
        let line = output.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let mut columns = line.split(|byte| *byte == b'\t').skip(column);
        let value = columns.next().unwrap_or(b"(no such column)");
        let sum = value.strip_prefix(br#"{"counter":"#).and_then(|it| it.strip_suffix(b"}"));
        let count = columns.next().unwrap_or_default().iter().find(|it| it.is_ascii_digit());
        Seen {
            values: vec![Bytes::copy_from_slice(sum.unwrap_or(value))],
            counted: count.map_or(0, |digit| usize::from(digit - b'0')),
            ..Seen::default()
        }
    }

    /// For a reader of the eventual store, whose revisions are not those of the log.
    pub fn without_revision(self) -> Seen {
        Seen { revision: None, ..self }
    }

    /// Checks that it shows what `get` does.
    pub fn compare(&self, get: &Seen) -> Result<(), String> {
        let sorted = |values: &[Bytes]| {
            let mut values = values.to_vec();
            values.sort();
            values
        };
        let newest = &get.values[0];
        let has_values = match (&self.values[..], self.full_bytes) {
            ([start], Some(bytes)) => newest.starts_with(start) && newest.len() == bytes,
            ([only], None) => only == newest,
            (all, _) => sorted(all) == sorted(&get.values),
        };
        let is_equal = has_values
            && self.values.len() + self.counted == get.values.len()
            && self.revision.is_none_or(|it| Some(it) == get.revision)
            && self.expires_at.is_none_or(|it| Some(it) == get.expires_at);
        let describe = || format!("shows {}, but a get {}", self.abridged(), get.abridged());
        is_equal.then_some(()).ok_or_else(describe)
    }

    fn abridged(&self) -> String {
        let values = self.values.iter().map(|it| it.slice(..it.len().min(80))).collect();
        format!("{:?}", Seen { values, ..self.clone() })
    }
}

/// The contents of a JSON entry, in the form of `State::values`.
fn json_contents(entry: &Value) -> Bytes {
    if let Some(sum) = entry.get("counter") {
        return sum.to_string().into();
    }
    if let Some(kind) = ["set", "map"].into_iter().find(|kind| entry.get(kind).is_some()) {
        return json!({kind: entry[kind]}).to_string().into();
    }
    match (&entry["value"], entry["value_base64"].as_str()) {
        (_, Some(encoded)) => STANDARD.decode(encoded).unwrap().into(),
        (Value::String(text), None) => text.clone().into(),
        (other, None) => other.to_string().into(),
    }
}

/// Checks one cell of the matrix.
pub fn check_cell(cell: Cell, expected: Expected<'_>) -> Result<(), String> {
    match (cell, expected) {
        (Ok(seen), Expected::Like(get)) => seen.compare(get),
        (Err(message), Expected::Refusal(cause)) if message.contains(cause) => Ok(()),
        (Err(message), _) => Err(format!("failed with {message:?}")),
        (Ok(seen), Expected::Refusal(_)) => Err(format!("not refused: {}", seen.abridged())),
    }
}

#[test]
fn a_reader_that_drops_or_alters_anything_fails() {
    let values = vec![Bytes::from("new"), Bytes::from("old")];
    let get = Seen { values, revision: Some(2), expires_at: Some(9), ..Seen::default() };
    let row = Seen { values: vec!["new".into()], counted: 1, ..get.clone() };
    assert_eq!((get.compare(&get), row.compare(&get)), (Ok(()), Ok(())));
    for wrong in [
        Seen { counted: 0, ..row.clone() },
        Seen { values: vec!["old".into()], ..row.clone() },
        Seen { values: vec!["new".into(), "other".into()], ..get.clone() },
        Seen { full_bytes: Some(2), ..row.clone() },
        Seen { revision: Some(1), ..row.clone() },
        Seen { expires_at: Some(0), ..row.clone() },
    ] {
        assert!(wrong.compare(&get).is_err(), "{wrong:?}");
    }
}

//! Maps JSON fields to columns: infers the columns from a keyspace's schemas and sampled values, and extracts
//! them from a value. No I/O.

use std::collections::HashMap;
use std::ops::Range;

use quorate_types::query::json::members;

use crate::convert::{json, number};
use crate::error::SqlError;
use crate::value::{Cell, Kind, is_exact_as_real};

/// Maximum number of fields that become columns of one table.
const FIELDS_MAX: usize = 200;

/// A top-level field of a JSON object.
#[derive(Debug)]
pub(crate) struct Field {
    /// The field's name in the JSON values.
    pub(crate) name: String,
    /// The column's name: the field's name, with `_` appended until it is unique.
    pub(crate) column: String,
    /// The types observed for this field.
    kinds: Vec<Kind>,
}

/// The fields of one keyspace, in the order in which they were first seen.
#[derive(Debug, Default)]
pub(crate) struct Fields {
    pub(crate) list: Vec<Field>,
    indexes: HashMap<String, usize>,
}

/// The byte range of each field within one value.
pub(crate) type FieldRanges = Vec<Option<Range<usize>>>;

impl Field {
    /// The field's type, or `None` if it has incompatible types or was only seen as `null`.
    pub(crate) fn kind(&self) -> Option<Kind> {
        let is_number = |kind: &Kind| matches!(kind, Kind::Integer | Kind::Real | Kind::Numeric);
        match self.kinds[..] {
            [kind] => Some(kind),
            [Kind::Integer, Kind::Numeric] | [Kind::Numeric, Kind::Integer] => Some(Kind::Numeric),
            [_, ..] if self.kinds.iter().all(is_number) => Some(Kind::Real),
            _ => None,
        }
    }

    /// Converts the field's JSON text to a cell. Fails if the column's type would round an integer.
    pub(crate) fn cell(&self, json: &[u8]) -> Result<Cell, SqlError> {
        let text = String::from_utf8_lossy(json);
        Ok(match (self.kind(), kind_of(&text)) {
            (_, None) => Cell::Null,
            (Some(Kind::Json), _)
            | (Some(Kind::Numeric), Some(Kind::Integer | Kind::Real))
            | (Some(Kind::Numeric | Kind::Text), Some(Kind::Numeric)) => Cell::Text(text.into()),
            (column, Some(Kind::Numeric)) => {
                // JavaScript and Go write doubles below 1e21 without an exponent.
                let is_double = |real: &f64| column == Some(Kind::Real) && real.to_string() == text;
                Cell::Real(
                    text.parse().ok().filter(is_double).ok_or_else(|| number::too_long(&text))?,
                )
            }
            (column, _) => match json::scalar(&text) {
                Cell::Integer(integer)
                    if column == Some(Kind::Real) && is_exact_as_real(integer) =>
                {
                    Cell::Real(integer as f64)
                }
                cell => cell,
            },
        })
    }
}

impl Fields {
    /// Adds the `properties` of a JSON Schema. `reserved` lists the names of the table's other columns.
    pub(crate) fn declare(&mut self, schema: &str, reserved: &[&str]) {
        members(schema.as_bytes(), |keyword, properties| {
            if keyword != "properties" {
                return;
            }
            members(properties.as_bytes(), |name, property| {
                let property: serde_json::Value =
                    serde_json::from_str(property).unwrap_or_default();
                let type_name = &property["type"];
                let types =
                    type_name.as_array().map_or(std::slice::from_ref(type_name), Vec::as_slice);
                for type_name in types {
                    self.add(&name, type_name.as_str().and_then(declared_kind), reserved);
                }
            });
        });
    }

    /// Adds the fields of one sampled value.
    pub(crate) fn add_sample(&mut self, value: &[u8], reserved: &[&str]) {
        let mut seen = Vec::new();
        if members(value, |name, json| seen.push((name.into_owned(), kind_of(json)))) {
            for (name, kind) in seen {
                self.add(&name, kind, reserved);
            }
        }
    }

    fn add(&mut self, name: &str, kind: Option<Kind>, reserved: &[&str]) {
        if !self.indexes.contains_key(name) {
            if self.list.len() == FIELDS_MAX || name.is_empty() || name.contains('\0') {
                return;
            }
            let columns = self.list.iter().map(|field| field.column.as_str());
            let columns = columns.chain(reserved.iter().copied());
            let mut column = name.to_owned();
            while columns.clone().any(|other| other.eq_ignore_ascii_case(&column)) {
                column.push('_');
            }
            // A field keeps its own name, even if another column got that name through a suffix.
            if let Some(other) = self.list.iter_mut().find(|it| it.column == name) {
                std::mem::swap(&mut other.column, &mut column);
            }
            self.indexes.insert(name.to_owned(), self.list.len());
            let kinds = Vec::new();
            let name = name.to_owned();
            self.list.push(Field { name, column, kinds });
        }
        let kinds = &mut self.list[self.indexes[name]].kinds;
        kinds.extend(kind.filter(|kind| !kinds.contains(kind)));
    }

    /// Locates all fields in a value. A value that is not a JSON object has none. If a name is duplicated,
    /// the first occurrence wins, as with SQLite's `->>`.
    pub(crate) fn find(&self, value: &[u8], ranges: &mut FieldRanges) {
        ranges.clear();
        ranges.resize(self.list.len(), None);
        let is_object = members(value, |name, json| {
            if let Some(index) = self.indexes.get(&*name) {
                let start = json.as_ptr().addr() - value.as_ptr().addr();
                ranges[*index].get_or_insert(start..start + json.len());
            }
        });
        if !is_object {
            ranges.fill(None);
        }
    }
}

fn declared_kind(name: &str) -> Option<Kind> {
    match name {
        "boolean" => Some(Kind::Boolean),
        "integer" => Some(Kind::Integer),
        "number" => Some(Kind::Real),
        "string" => Some(Kind::Text),
        "object" | "array" => Some(Kind::Json),
        _ => None,
    }
}

/// The type of a valid JSON value, or `None` for `null`.
fn kind_of(json: &str) -> Option<Kind> {
    Some(match json.as_bytes().first()? {
        b'n' => return None,
        b't' | b'f' => Kind::Boolean,
        b'"' => Kind::Text,
        b'{' | b'[' => Kind::Json,
        _ if json.parse::<i64>().is_ok() => Kind::Integer,
        _ if number::is_integer(json) => Kind::Numeric,
        _ => Kind::Real,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn columns(fields: &Fields) -> String {
        let column = |field: &Field| {
            let kind = field.kind().map_or("any", Kind::declaration);
            format!("{} {kind}", field.column)
        };
        fields.list.iter().map(column).collect::<Vec<_>>().join(", ")
    }

    fn row(fields: &Fields, value: &str) -> Vec<Cell> {
        let mut ranges = FieldRanges::new();
        fields.find(value.as_bytes(), &mut ranges);
        let cell = |(field, at): (&Field, Option<Range<usize>>)| {
            at.map_or(Cell::Null, |at| field.cell(&value.as_bytes()[at]).unwrap())
        };
        fields.list.iter().zip(ranges).map(cell).collect()
    }

    #[test]
    fn columns_are_inferred_and_have_unique_names() {
        let mut fields = Fields::default();
        let schema = r#"{"properties": {"port": {"type": ["integer", "null"]}, "free": {}}}"#;
        fields.declare(schema, &["key"]);
        for value in [
            r#"{"Key": "a", "n": 1, "N": true, "tags": [], "mixed": 1}"#,
            r#"{"n": 1.5, "mixed": "x"}"#,
            r#"{"broken": 1"#,
            "plain",
        ] {
            fields.add_sample(value.as_bytes(), &["key"]);
        }
        let expected =
            "port INTEGER, free any, Key_ TEXT, n REAL, N_ BOOLEAN, tags JSON TEXT, mixed any";
        assert_eq!(columns(&fields), expected);
    }

    #[test]
    fn field_keeps_its_type_regardless_of_the_column() {
        let mut fields = Fields::default();
        fields.add_sample(br#"{"a": 1, "b": 0.5}"#, &[]);
        let marked = "\u{feff}\r\n{\"b\": 2, \"\\u0061\": \"x\\n\", \"b\": 3}";
        assert_eq!(row(&fields, marked), ["x\n".into(), Cell::Real(2.0)]);
        let large = r#"{"a": 1.5, "b": 9007199254740993}"#;
        assert_eq!(row(&fields, large), [Cell::Real(1.5), Cell::Integer(9_007_199_254_740_993)]);
        assert_eq!(row(&fields, r#"{"a": 1} trailing"#), [Cell::Null, Cell::Null]);
    }
}

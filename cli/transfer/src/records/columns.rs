//! Infers the type of a table's column from all of its cells, so that `01234` and `10115` are both text.

use quorate_types::query::Term;

/// The largest integer that every JSON reader keeps exact. Larger ones are taken for identifiers.
const INTEGER_MAX: u128 = 1 << 53;

/// How a table writes numbers.
#[derive(Clone, Copy)]
pub(super) struct Notation {
    pub decimal_separator: Option<char>,
    /// Whether `1.234` may mean 1234, as in the locales that delimit cells with semicolons.
    pub may_group_with_points: bool,
}

/// A cell to quote in a message.
struct Example {
    line: u64,
    text: String,
}

/// A column, and the kinds of cells seen in it.
#[derive(Default)]
pub(super) struct Column {
    pub name: String,
    /// Set by the user, or by a cell with leading zeros or too many digits.
    pub is_text: bool,
    has_numbers: bool,
    has_booleans: bool,
    has_decimal_points: bool,
    first_text: Option<Example>,
    first_with_comma: Option<Example>,
    first_with_ambiguous_point: Option<Example>,
}

impl Column {
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    pub fn observe(&mut self, cell: &str, line: u64, notation: Notation) {
        let cell = cell.trim();
        let example = || Example { line, text: cell.chars().take(40).collect() };
        if cell.is_empty() || self.is_text {
            return;
        }
        if cell.eq_ignore_ascii_case("true") || cell.eq_ignore_ascii_case("false") {
            self.has_booleans = true;
        } else if number(cell, notation.decimal_separator).is_some() {
            self.has_numbers = true;
            if cell.contains('.')
                && notation.may_group_with_points
                && number(cell, Some(',')).is_some()
            {
                self.first_with_ambiguous_point.get_or_insert_with(example);
            } else {
                self.has_decimal_points |= cell.contains('.');
            }
        } else if cell.bytes().all(|byte| byte.is_ascii_digit()) {
            self.is_text = true;
        } else if cell.contains(',')
            && number(cell, Some(',')).or_else(|| number(cell, Some('.'))).is_some()
        {
            self.first_with_comma.get_or_insert_with(example);
        } else {
            self.first_text.get_or_insert_with(example);
        }
    }

    /// Decides the type after the last cell. Returns a notice if the column mixes numbers and text, and an
    /// error if its numbers are ambiguous.
    pub fn finish(&mut self) -> Result<Option<String>, String> {
        let name = &self.name;
        self.is_text |= self.has_numbers && self.has_booleans;
        let point = self.first_with_ambiguous_point.as_ref().filter(|_| !self.has_decimal_points);
        match (&self.first_text, self.first_with_comma.as_ref().or(point)) {
            _ if self.is_text => Ok(None),
            (Some(Example { line, text }), _) => {
                self.is_text = true;
                let is_amount =
                    number(text.trim_matches(['$', '€', '£', '¥', '%', ' ']), Some('.')).is_some();
                Ok((self.has_numbers || is_amount || self.has_booleans).then(|| {
                    format!("column {name:?} is stored as text, because line {line} has {text:?}")
                }))
            }
            (None, Some(Example { line, text })) => Err(format!(
                "line {line}: the number {text:?} in column {name:?} is ambiguous; \
                 use --decimal-separator with ',' or '.', or --text-field {name:?}"
            )),
            (None, None) => Ok(None),
        }
    }

    /// The cell as JSON. A number keeps its digits.
    pub fn json(&self, cell: &str, notation: Notation) -> String {
        let typed = match cell.trim() {
            "" => Some("null".to_owned()),
            _ if self.is_text => None,
            word if self.has_booleans => Some(word.eq_ignore_ascii_case("true").to_string()),
            digits => number(digits, notation.decimal_separator),
        };
        typed.unwrap_or_else(|| quoted(cell))
    }
}

pub(super) fn quoted(text: &str) -> String {
    serde_json::to_string(text).expect("every string has a JSON form")
}

/// The cell as a JSON number, if it is one. Thousands may be grouped only if the separator is known.
fn number(cell: &str, decimal_separator: Option<char>) -> Option<String> {
    let mut json = cell.to_owned();
    if let Some(separator) = decimal_separator {
        let (whole, fraction) = cell.split_at(cell.find(separator).unwrap_or(cell.len()));
        let groups: Vec<&str> = whole.split(['.', ',', '\'', ' ', '\u{a0}', '\u{202f}']).collect();
        let is_first_valid = (1..=3).contains(&groups[0].trim_start_matches('-').len());
        if groups[1..].iter().any(|group| group.len() != 3 || !is_first_valid) {
            return None;
        }
        json = groups.concat() + &fraction.replace(separator, ".");
    }
    let is_number = match Term::number(&json)? {
        Term::Integer(integer) => integer.unsigned_abs() <= INTEGER_MAX,
        // `12E345` is more likely a code than a number.
        _ => json.contains(['.', '+']) || json[1..].contains('-'),
    };
    is_number.then_some(json)
}

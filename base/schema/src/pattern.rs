//! Regular expressions in schemas. A running match cannot be interrupted, so the cost of a pattern is
//! estimated from its text, and a match whose worst case is too long does not start.

use std::iter::Peekable;
use std::str::Chars;
use std::sync::{Arc, LazyLock};

use jsonschema::error::ValidationErrorKind;
use jsonschema::{Keyword, PatternOptions, ValidationError, Validator};
use serde_json::{Value, json};

use crate::budget::{self, Exceeded};
use crate::instance::{Instance, Metered, STEP_BYTES};

/// Maximum product of a pattern's positions and a string's length: the worst case of the linear
/// engine, a few seconds.
const LINEAR_WORK_MAX: usize = 1 << 28;
/// The same for a quick check.
const QUICK_WORK_MAX: usize = 1 << 16;
/// Maximum product of the backtracking steps of a match and the string's length, since each step may
/// scan the rest of the string.
const BACKTRACKING_WORK_MAX: usize = 1 << 30;
/// Up to this string length, the engine's default of one million backtracking steps is within that.
const DEFAULT_BACKTRACKING_MAX_BYTES: usize = 1 << 10;
/// Maximum string length for a pattern that may scan the rest of the string at every character.
const QUADRATIC_MAX_BYTES: usize = 32 << 10;

/// Maximum length of a string with `"format": "regex"`. Checking its syntax takes quadratic time.
const REGEX_FORMAT_MAX_BYTES: usize = 32 << 10;
/// The same for a quick check.
const QUICK_REGEX_FORMAT_MAX_BYTES: usize = 1 << 10;

/// Estimated memory of a compiled pattern: a fixed part with the engine's caches, and per position.
const PATTERN_BYTES: usize = 64 << 10;
const LITERAL_BYTES: usize = 64;
const CLASS_BYTES: usize = 512;
const UNICODE_CLASS_BYTES: usize = 20 << 10;
/// The linear engine refuses to compile a larger pattern.
const LINEAR_PATTERN_MAX_BYTES: usize = 10 << 20;

const LOOKAROUNDS: [&str; 5] = ["(?=", "(?!", "(?<=", "(?<!", "(?>"];

/// The size of a part of a pattern, with counted repetitions expanded.
#[derive(Clone, Copy, Debug, Default)]
struct Size {
    /// Characters and classes.
    positions: usize,
    memory_bytes: usize,
}

impl Size {
    fn add(&mut self, part: Size, times: usize) {
        let add = |sum: usize, part: usize| sum.saturating_add(part.saturating_mul(times));
        self.positions = add(self.positions, part.positions);
        self.memory_bytes = add(self.memory_bytes, part.memory_bytes);
    }
}

/// The estimated cost of a pattern.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PatternCost {
    size: Size,
    /// It has lookarounds, backreferences or word boundaries, which need the backtracking engine.
    backtracks: bool,
    /// It has a repetition without an upper bound.
    is_unbounded: bool,
    repeats_group: bool,
}

impl PatternCost {
    /// Estimates the cost of any text, valid pattern or not.
    pub(crate) fn estimate(pattern: &str) -> PatternCost {
        let has_lookaround = LOOKAROUNDS.iter().any(|start| pattern.contains(start));
        let mut cost = PatternCost { backtracks: has_lookaround, ..PatternCost::default() };
        let mut characters = pattern.chars().peekable();
        let (mut enclosing, mut last) = (Vec::new(), Size::default());
        let (mut repetitions, mut follows_group) = (0, false);
        while let Some(character) = characters.next() {
            match character {
                '(' => enclosing.push(std::mem::take(&mut cost.size)),
                ')' => {
                    last = cost.size;
                    cost.size.add(enclosing.pop().unwrap_or_default(), 1);
                }
                '*' | '+' | '{' => {
                    repetitions += 1;
                    cost.repeats_group |= follows_group;
                    cost.is_unbounded |= character != '{';
                    if character == '{' {
                        let copies = cost.counted_repetition(&mut characters).saturating_sub(1);
                        cost.size.add(last, copies);
                        last.add(last, copies);
                    }
                }
                _ => {
                    last = Size {
                        positions: 1,
                        memory_bytes: cost.atom_bytes(character, &mut characters),
                    };
                    cost.size.add(last, 1);
                }
            }
            follows_group = character == ')';
        }
        // An anchored pattern with one repetition and no alternatives is in few states at a time.
        if pattern.starts_with('^') && repetitions == 1 && !pattern.contains(['(', '|']) {
            cost.size.positions = cost.size.positions.min(pattern.len());
        }
        cost
    }

    /// Reads the bounds after `{` and returns the larger one.
    fn counted_repetition(&mut self, characters: &mut Peekable<Chars<'_>>) -> usize {
        let is_bound = |character: &char| character.is_ascii_digit() || ", ".contains(*character);
        let bounds: String = std::iter::from_fn(|| characters.next_if(is_bound)).collect();
        characters.next_if_eq(&'}');
        self.is_unbounded |= bounds.trim_end().ends_with(',');
        let bounds = bounds.split(',').filter_map(|bound| bound.trim().parse().ok());
        bounds.max().unwrap_or(1)
    }

    /// Reads a character, an escape or a class, and returns its compiled size.
    fn atom_bytes(&mut self, first: char, characters: &mut Peekable<Chars<'_>>) -> usize {
        match first {
            '.' => CLASS_BYTES,
            '\\' => self.escape_bytes(characters),
            '[' => {
                let mut class_bytes = CLASS_BYTES;
                while let Some(character) = characters.next().filter(|next| *next != ']') {
                    class_bytes = class_bytes.saturating_add(match character {
                        '\\' => self.escape_bytes(characters),
                        _ => character.len_utf8() * 8,
                    });
                }
                class_bytes
            }
            _ => LITERAL_BYTES,
        }
    }

    fn escape_bytes(&mut self, characters: &mut Peekable<Chars<'_>>) -> usize {
        let escaped = characters.next().unwrap_or_default();
        if "pPux".contains(escaped) && characters.next_if_eq(&'{').is_some() {
            characters.find(|character| *character == '}');
        }
        match escaped {
            // The crate parses the whole pattern again for each control escape.
            'p' | 'P' | 'c' => UNICODE_CLASS_BYTES,
            // The crate restricts these to ASCII only in patterns for the linear engine.
            'w' | 'W' if self.backtracks => UNICODE_CLASS_BYTES,
            'w' | 'W' | 'd' | 'D' | 's' | 'S' => CLASS_BYTES,
            // A subroutine call is not part of JSON Schema, and its expansion can be exponential.
            'g' => usize::MAX,
            '1'..='9' | 'k' | 'b' | 'B' => {
                self.backtracks = true;
                LITERAL_BYTES
            }
            _ => LITERAL_BYTES,
        }
    }

    /// The estimated memory of the compiled pattern.
    pub(crate) fn memory_bytes(&self) -> usize {
        let memory_bytes = self.size.memory_bytes.saturating_add(PATTERN_BYTES);
        if self.backtracks { memory_bytes } else { memory_bytes.min(LINEAR_PATTERN_MAX_BYTES) }
    }

    /// Whether a quick check can afford to match a string of this length.
    pub(crate) fn is_quick(&self, length_bytes: usize) -> bool {
        !self.backtracks && self.size.positions.saturating_mul(length_bytes) <= QUICK_WORK_MAX
    }

    /// Whether each backtracking step may scan the rest of the string.
    fn rescans(&self) -> bool {
        self.backtracks && self.is_unbounded
    }

    fn string_max_bytes(&self) -> usize {
        let linear_max_bytes = LINEAR_WORK_MAX / self.size.positions.max(1);
        if self.rescans() && self.repeats_group {
            linear_max_bytes.min(QUADRATIC_MAX_BYTES)
        } else {
            linear_max_bytes
        }
    }

    /// The maximum length of a name for `patternProperties`, which uses the engine's default limits.
    pub(crate) fn name_max_bytes(&self) -> usize {
        if self.rescans() {
            self.string_max_bytes().min(DEFAULT_BACKTRACKING_MAX_BYTES)
        } else {
            self.string_max_bytes()
        }
    }
}

/// The `regex` format: the crate's own implementation behind a check of the length.
pub(crate) fn is_regex(text: &str) -> bool {
    static FORMAT: LazyLock<Validator> = LazyLock::new(|| {
        jsonschema::draft7::new(&json!({ "format": "regex" })).expect("the schema is valid")
    });
    if text.len() > QUICK_REGEX_FORMAT_MAX_BYTES {
        budget::require_full();
        budget::check_clock();
    }
    if text.len() > REGEX_FORMAT_MAX_BYTES {
        budget::stop(Exceeded::Pattern);
    }
    FORMAT.is_valid(&Value::from(text))
}

/// The `pattern` keyword: the crate's own implementation behind a check of the cost. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Pattern {
    schema: Arc<Value>,
    matcher: Arc<Validator>,
    cost: PatternCost,
}

impl Pattern {
    /// Compiles the value of a `pattern` keyword.
    ///
    /// # Errors
    ///
    /// The value is not a valid regular expression.
    pub(crate) fn new(pattern: &Value) -> Result<Pattern, ValidationError<'static>> {
        let schema = json!({ "pattern": pattern });
        Ok(Pattern {
            matcher: Arc::new(jsonschema::validator_for(&schema)?),
            schema: Arc::new(schema),
            cost: PatternCost::estimate(pattern.as_str().unwrap_or_default()),
        })
    }

    fn check<'a>(&self, value: &'a Value) -> Result<(), ValidationError<'a>> {
        let length_bytes = value.as_str().map_or(0, str::len);
        budget::charge(1 + 4 * length_bytes / STEP_BYTES);
        if !value.is_string() {
            return Ok(());
        }
        if !self.cost.is_quick(length_bytes) {
            budget::require_full();
            budget::check_clock();
        }
        if length_bytes > self.cost.string_max_bytes() {
            budget::stop(Exceeded::Pattern);
        }
        let result = if self.cost.rescans() && length_bytes > DEFAULT_BACKTRACKING_MAX_BYTES {
            let limit = BACKTRACKING_WORK_MAX / length_bytes;
            let limited = PatternOptions::fancy_regex().backtrack_limit(limit);
            let options = jsonschema::options().with_pattern_options(limited);
            options.build(&self.schema)?.validate(value)
        } else {
            self.matcher.validate(value)
        };
        match result.as_ref().map_err(ValidationError::kind) {
            Ok(()) | Err(ValidationErrorKind::Pattern { .. }) => result,
            // The outcome is unknown. Under `not`, a mismatch would accept the value.
            Err(_) => budget::stop(Exceeded::Pattern),
        }
    }
}

impl<'a> Keyword<'a, Metered> for Pattern {
    fn validate(&self, instance: Instance<'a>) -> Result<(), ValidationError<'a>> {
        self.check(instance.unmetered())
    }

    fn is_valid(&self, instance: Instance<'a>) -> bool {
        self.check(instance.unmetered()).is_ok()
    }
}

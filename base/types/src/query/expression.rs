//! The expression language with which indexes and aggregates extract a term from a key and its value.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

use super::{Term, json};
use crate::error::ParseError;
use crate::limits::EXPRESSION_MAX_BYTES;

/// Bounds the size of a term to this multiple of the size of its key or value.
const OPERANDS_MAX: usize = 8;
const ALLOWED: &str = "$.field, $.a.b[0], $.\"a name\", $, key, value, 'text', lower(X), \
     split_part(X, '/', N), substr(X, FROM, LENGTH), X || Y; at most 8 fields and texts, 512 bytes";

/// Computes an optional term from a key and its value. Displays as it was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expression {
    text: String,
    node: Node,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Node {
    Key,
    Value,
    Path(Vec<Step>),
    Text(String),
    Lower(Box<Node>),
    SplitPart(Box<Node>, String, i64),
    /// The number of characters to skip, and to take.
    Substr(Box<Node>, usize, usize),
    Concat(Vec<Node>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Member(String),
    Element(usize),
}

/// A key and its value. The value's JSON is parsed once for all expressions.
#[derive(Debug)]
pub struct Row<'a> {
    key: &'a [u8],
    value: &'a [u8],
    members: OnceCell<Vec<(Cow<'a, str>, &'a str)>>,
}

impl<'a> Row<'a> {
    /// Creates a row from a user key and its value.
    pub fn new(key: &'a [u8], value: &'a [u8]) -> Row<'a> {
        let members = OnceCell::new();
        Row { key, value, members }
    }

    fn member(&self, wanted: &str) -> Option<&'a str> {
        let members = self.members.get_or_init(|| {
            let mut members = Vec::with_capacity(16);
            if !json::members(self.value, |name, json| members.push((name, json))) {
                members.clear();
            }
            members
        });
        let found = members.iter().find(|(name, _)| name == wanted);
        found.map(|(_, json)| *json)
    }

    fn at(&self, path: &[Step]) -> Option<&'a str> {
        let (first, rest) = match path {
            [Step::Member(name), rest @ ..] => (self.member(name)?, rest),
            _ => (json::parse_raw(self.value)?, path),
        };
        rest.iter().try_fold(first, |json, step| match step {
            Step::Member(name) => json::member(json, name),
            Step::Element(index) => json::element(json, *index),
        })
    }
}

impl Expression {
    /// The expression that selects a top-level member of a JSON object; `None` if the name is too long.
    pub fn of_field(name: &str) -> Option<Expression> {
        format!("$.\"{}\"", name.replace('"', "\"\"")).parse().ok()
    }

    /// The member's name, if the expression only selects a top-level member of a JSON object.
    pub fn field(&self) -> Option<&str> {
        match &self.node {
            Node::Path(path) => match &path[..] {
                [Step::Member(name)] => Some(name),
                _ => None,
            },
            _ => None,
        }
    }

    /// Evaluates the expression. Returns `None` if a field is missing or `null`, or is selected from a value
    /// that is not JSON.
    pub fn term(&self, row: &Row<'_>) -> Option<Term> {
        self.node.term(row)
    }

    /// Whether the expression depends on the value, not only on the key.
    pub fn reads_values(&self) -> bool {
        self.node.reads_values()
    }
}

impl Node {
    fn term(&self, row: &Row<'_>) -> Option<Term> {
        let text = |node: &Node| node.term(row).map(Term::into_text);
        Some(match self {
            Node::Key => Term::text(row.key),
            Node::Value => Term::text(row.value),
            Node::Path(path) => Term::from_json(row.at(path)?)?,
            Node::Text(text) => Term::text(text),
            // ASCII only: Unicode's case tables change between versions, but stored index entries do not.
            Node::Lower(operand) => Term::Text(text(operand)?.to_ascii_lowercase().into()),
            Node::SplitPart(operand, separator, number) => {
                Term::text(split_part(&text(operand)?, separator.as_bytes(), *number))
            }
            Node::Substr(operand, skip, taken) => {
                let text = text(operand)?;
                let rest = &text[characters_bytes(&text, *skip)..];
                Term::text(&rest[..characters_bytes(rest, *taken)])
            }
            Node::Concat(parts) => {
                let parts: Vec<Bytes> = parts.iter().map(text).collect::<Option<_>>()?;
                Term::Text(parts.concat().into())
            }
        })
    }

    fn reads_values(&self) -> bool {
        match self {
            Node::Key | Node::Text(_) => false,
            Node::Value | Node::Path(_) => true,
            Node::Lower(operand) | Node::SplitPart(operand, ..) | Node::Substr(operand, ..) => {
                operand.reads_values()
            }
            Node::Concat(parts) => parts.iter().any(Node::reads_values),
        }
    }
}

/// Splits `text` at `separator` and returns part `number`, counted from 1, or from -1 at the end. Empty if
/// there is no such part.
pub fn split_part<'a>(text: &'a [u8], separator: &[u8], number: i64) -> &'a [u8] {
    let mut rest = Some(text);
    let mut parts = std::iter::from_fn(|| {
        let text = rest.take()?;
        let mut windows = text.windows(separator.len().max(1));
        let Some(at) = windows.position(|window| window == separator) else {
            return Some(text);
        };
        rest = Some(&text[at + separator.len()..]);
        Some(&text[..at])
    });
    let skip = usize::try_from(number.unsigned_abs()).ok();
    let part = match skip.and_then(|skip| skip.checked_sub(1)) {
        Some(skip) if number > 0 => parts.nth(skip),
        Some(skip) => parts.collect::<Vec<_>>().into_iter().nth_back(skip),
        None => None,
    };
    part.unwrap_or_default()
}

/// The length in bytes of the first `count` characters, counted as SQLite does: invalid UTF-8 is accepted,
/// and a NUL byte ends the text.
fn characters_bytes(text: &[u8], count: usize) -> usize {
    let mut at = 0;
    for _ in 0..count {
        let Some(first @ 1..) = text.get(at).copied() else {
            break;
        };
        at += 1;
        while first >= 0xc0 && text.get(at).is_some_and(|byte| byte & 0xc0 == 0x80) {
            at += 1;
        }
    }
    at
}

impl fmt::Display for Expression {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}

impl FromStr for Expression {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Expression, ParseError> {
        let mut parser = Parser { rest: text, operands: 0 };
        let node = (text.len() <= EXPRESSION_MAX_BYTES).then(|| parser.concat());
        let is_valid = parser.rest.trim().is_empty() && parser.operands <= OPERANDS_MAX;
        let node = node.flatten().filter(|_| is_valid);
        Ok(Expression {
            node: node.ok_or_else(|| ParseError::new("expression", text, ALLOWED))?,
            text: text.trim().to_owned(),
        })
    }
}

struct Parser<'a> {
    rest: &'a str,
    operands: usize,
}

impl<'a> Parser<'a> {
    fn concat(&mut self) -> Option<Node> {
        let mut parts = vec![self.single()?];
        while self.symbol("||").is_some() {
            parts.push(self.single()?);
        }
        match parts.len() {
            1 => parts.pop(),
            _ => Some(Node::Concat(parts)),
        }
    }

    fn single(&mut self) -> Option<Node> {
        let operand = if self.symbol("$").is_some() {
            Node::Path(self.path()?)
        } else if self.rest.starts_with('\'') {
            Node::Text(self.quoted('\'')?)
        } else {
            match self.word().to_ascii_lowercase().as_str() {
                "key" => Node::Key,
                "value" => Node::Value,
                function => return self.call(function),
            }
        };
        self.operands += 1;
        Some(operand)
    }

    fn call(&mut self, function: &str) -> Option<Node> {
        self.symbol("(")?;
        let operand = Box::new(self.concat()?);
        let call = match function {
            "lower" => Node::Lower(operand),
            "split_part" => {
                self.symbol(",")?;
                let separator = self.quoted('\'')?;
                Node::SplitPart(operand, separator, self.argument().filter(|item| *item != 0)?)
            }
            "substr" => {
                Node::Substr(operand, self.argument::<usize>()?.checked_sub(1)?, self.argument()?)
            }
            _ => return None,
        };
        self.symbol(")")?;
        Some(call)
    }

    fn path(&mut self) -> Option<Vec<Step>> {
        let mut path = Vec::new();
        loop {
            if self.symbol(".").is_some() {
                let plain = Some(self.word()).filter(|word| !word.is_empty());
                let name = plain.map(str::to_owned).or_else(|| self.quoted('"'))?;
                path.push(Step::Member(name));
            } else if self.symbol("[").is_some() {
                path.push(Step::Element(self.word().parse().ok()?));
                self.symbol("]")?;
            } else {
                return Some(path);
            }
        }
    }

    /// Parses a comma and the number after it.
    fn argument<T: FromStr>(&mut self) -> Option<T> {
        self.symbol(",")?;
        self.word().parse().ok()
    }

    fn symbol(&mut self, symbol: &str) -> Option<()> {
        self.rest = self.rest.trim_start();
        self.rest = self.rest.strip_prefix(symbol)?;
        Some(())
    }

    fn word(&mut self) -> &'a str {
        let text = self.rest.trim_start();
        self.rest =
            text.trim_start_matches(|item: char| item.is_alphanumeric() || "_-".contains(item));
        &text[..text.len() - self.rest.len()]
    }

    /// Parses a quoted string. A doubled quote inside it stands for one quote.
    fn quoted(&mut self, quote: char) -> Option<String> {
        self.rest = self.rest.trim_start().strip_prefix(quote)?;
        let mut text = String::new();
        loop {
            let (part, rest) = self.rest.split_once(quote)?;
            text.push_str(part);
            self.rest = rest.strip_prefix(quote).unwrap_or(rest);
            if self.rest.len() == rest.len() {
                return Some(text);
            }
            text.push(quote);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn term(expression: &str, value: &str) -> String {
        let expression: Expression = expression.parse().unwrap();
        let term = expression.term(&Row::new("pümp/7/2026".as_bytes(), value.as_bytes()));
        term.map_or("none".to_owned(), |term| term.to_string())
    }

    #[test]
    fn expressions_give_their_terms() {
        let value = "\u{feff}{\"mail\": \"Ada@X\", \"n\": 1.50, \"a\": {\"b\": [true, {\"c\": null}]},\r\n\
                     \"a \\\"b\": 18446744073709551615, \"mail\": \"second\", \"e\": \"\\u00c4\"}";
        for (expression, expected) in [
            ("$.mail", r#""Ada@X""#),
            ("LOWER( $.mail || $.e )", r#""ada@xÄ""#),
            ("$.n", "1.5"),
            ("$.a.b[0]", "1"),
            ("$.a.b[1].c", "none"),
            ("$.a.b[1]", r#""{\"c\": null}""#),
            ("$.a.b[2]", "none"),
            (r#"$."a ""b""#, "18446744073709551615"),
            ("$.mail || $.missing", "none"),
            ("split_part(key, '/', 2) || '''' || $.n", r#""7'1.5""#),
            ("split_part(key, '/', -1)", r#""2026""#),
            ("split_part(key, '/', 4)", r#""""#),
            ("substr(key, 2, 3)", r#""ümp""#),
        ] {
            assert_eq!(term(expression, value), expected, "{expression}");
        }
        assert_eq!(term("$", " 42 "), "42");
        assert_eq!(term("$[1]", "[1, 2]"), "2");
        assert_eq!(term("$.a", r#"{"a": 1} trailing"#), "none");
        assert_eq!(term("value", "no JSON"), r#""no JSON""#);
    }

    #[test]
    fn invalid_expressions_are_rejected() {
        let many = ["value"; 9].join("||");
        let deep = format!("{}key{}", "lower(".repeat(9999), ")".repeat(9999));
        let bad = ["", "mail", ".mail", "$.", "$.a b", "$[*]", "$[-1]", "'a", "upper(key)"];
        let calls = ["substr(key, 0, 1)", "split_part(key, '/', 0)", &many, &deep];
        for text in bad.into_iter().chain(calls) {
            assert!(text.parse::<Expression>().is_err(), "{text}");
        }
        assert_eq!(Expression::of_field("a\".b").unwrap().field(), Some("a\".b"));
    }
}

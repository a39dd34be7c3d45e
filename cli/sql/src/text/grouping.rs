//! Aggregate pushdown: detects queries whose aggregates the replicas can partially compute, and generates the
//! query that combines the partial results.
//!
//! The replicas group by every column that the query uses outside an aggregate, including in `WHERE`. SQLite
//! then runs the same query over these groups instead of the rows: `count(*)` becomes the sum of their
//! counts, and so on. All conditions and expressions thus keep their usual meaning. A query that is not known
//! to be correct over groups runs on the rows.

use quorate_types::query::Expression;
use rusqlite::types::ValueRef;

use super::tokens::{Token, TokenKind};
use super::{Statement, quote_name};
use crate::table::{Comparison, Span};

/// The name of the virtual table of groups.
pub(crate) const GROUPS_TABLE: &str = "groups of keys";
/// The column that holds each group's number of keys.
pub(crate) const KEYS_COLUMN: &str = "#keys";
/// Keywords that rule out a simple single-table query.
const UNSUPPORTED_KEYWORDS: [&str; 12] = [
    "with",
    "join",
    "over",
    "filter",
    "window",
    "union",
    "intersect",
    "except",
    "values",
    "collate",
    "indexed",
    "rowid",
];
/// Words allowed before a parenthesis: keywords, and functions that return the same result for a group as for
/// each of its rows. `min` and `max` are unaffected by duplicates.
const SAFE_BEFORE_PARENTHESIS: &str = "select where and or not in by having when then else between like is distinct \
     min max abs round cast coalesce ifnull nullif iif typeof length lower upper trim substr split_part \
     date time datetime strftime unixepoch printf format trunc calculate to_number to_truth number_if_valid \
     boolean_text cast_bool cast_int8 cast_float8 cast_numeric cast_date cast_timestamp cast_timestamptz";
const CLAUSES: [&str; 5] = ["where", "group", "having", "order", "limit"];

/// A value that the replicas compute for each key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operand {
    /// A field, by the name of its column.
    Field(String),
    /// A part of the key.
    KeyPart(Expression),
}

/// A query computed in two steps: partial aggregation on the replicas, then final aggregation in SQLite.
#[derive(Debug)]
pub(crate) struct Grouping {
    /// Exactly the keys that satisfy the query's conditions on `key`.
    pub(crate) span: Span,
    /// In the table of groups, a field keeps its column name. Other operands are `#by0`, `#by1`, … by index.
    pub(crate) group_by: Vec<Operand>,
    /// Aggregated operands, each with whether its sum is used. Operand 0 has the columns `#count0`, `#sum0`,
    /// `#min0` and `#max0`, and so on.
    pub(crate) summarize: Vec<(Operand, bool)>,
    /// The query over the table of groups.
    pub(crate) final_query: Statement,
}

/// The meaning of a name in the query's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NameKind {
    NotAColumn,
    /// A field that the replicas can compute exactly as it appears in its column.
    Field,
    /// Any other column.
    Other,
}

/// Plans aggregate pushdown for a translated query, if possible. `classify` classifies the columns of the single keyspace
/// that it reads.
pub(crate) fn grouping(
    statement: &Statement,
    (keyspace, classify): (&str, &dyn Fn(&str) -> NameKind),
) -> Option<Grouping> {
    let mut words: Vec<Token> = statement.words().cloned().collect();
    let selects = words.iter().filter(|word| word.is("select")).count();
    if selects != 1 || words.iter().any(|word| word.is_any(&UNSUPPORTED_KEYWORDS)) {
        return None;
    }
    let from = find_top_level(&words, 0, &["from"]);
    let end = find_top_level(&words, from, &CLAUSES);
    let alias = alias_of(words.get(from + 1..end)?, keyspace)?;
    words.splice(from + 1..end, [Token::new(TokenKind::Name, quote_name(GROUPS_TABLE))]);
    let mut words = unqualified(words, &alias);
    let span = take_key_conditions(&mut words);
    let mut found = Grouping {
        span,
        group_by: Vec::new(),
        summarize: Vec::new(),
        final_query: Statement { tokens: Vec::new() },
    };
    let mut is_grouped = words.iter().any(|word| word.is("group"));
    let mut at = 0;
    while let Some(word) = words.get(at) {
        let before = at.checked_sub(1).map(|at| &words[at]);
        let (text, length) = if let Some(call) = found.aggregate(&words[at..], classify) {
            is_grouped = true;
            call
        } else if before.is_some_and(|it| it.is("as")) {
            (word.text.clone(), 1)
        } else if let Some((operand, length)) = operand(&words[at..], classify) {
            (found.grouped_by(operand), length)
        } else if is_safe_over_groups(&words[at..], before, classify) {
            (word.text.clone(), 1)
        } else {
            return None;
        };
        found.final_query.tokens.extend(Statement::generated(&format!("{text} ")).tokens);
        at += length;
    }
    is_grouped.then_some(found)
}

impl Grouping {
    /// Adds an operand to `group_by` if needed, and returns its quoted column name.
    fn grouped_by(&mut self, operand: Operand) -> String {
        if !self.group_by.contains(&operand) {
            self.group_by.push(operand.clone());
        }
        let index = self.group_by.iter().take_while(|it| **it != operand).count();
        match operand {
            Operand::Field(column) => quote_name(&column),
            Operand::KeyPart(_) => format!("\"#by{index}\""),
        }
    }

    /// If `words` starts with an aggregate call, returns the SQL that combines its partial results and the
    /// number of tokens consumed.
    fn aggregate(
        &mut self,
        words: &[Token],
        classify: &dyn Fn(&str) -> NameKind,
    ) -> Option<(String, usize)> {
        let [function, open, rest @ ..] = words else {
            return None;
        };
        let (function, closes) =
            (function.name(), |at: usize| rest.get(at).is_some_and(|it| it.is(")")));
        if !open.is("(") || !["count", "sum", "total", "avg", "min", "max"].contains(&&*function) {
            return None;
        }
        if function == "count" && (rest.first()?.is("*") || is_key(&rest[0])) && closes(1) {
            return Some((format!("coalesce(sum(\"{KEYS_COLUMN}\"), 0)"), 4));
        }
        let is_summed = ["sum", "total", "avg"].contains(&&*function);
        let (operand, length) = match rest {
            // A group with terms that are not numbers makes the query run on the rows, which converts them.
            [conversion, _, inner @ ..] if is_summed && conversion.is("to_number") => {
                let (operand, length) = operand(inner, classify)?;
                closes(length + 2).then_some((operand, length + 3))?
            }
            _ => operand(rest, classify)?,
        };
        if !closes(length) {
            return None;
        }
        let at = self.summarize.iter().take_while(|it| it.0 != operand).count();
        if at == self.summarize.len() {
            self.summarize.push((operand, false));
        }
        self.summarize[at].1 |= is_summed;
        let text = match &*function {
            "count" => format!("coalesce(sum(\"#count{at}\"), 0)"),
            "avg" => format!("(total(\"#sum{at}\") / sum(\"#count{at}\"))"),
            "total" => format!("total(\"#sum{at}\")"),
            _ => format!("{function}(\"#{function}{at}\")"),
        };
        Some((text, length + 3))
    }
}

fn is_key(word: &Token) -> bool {
    word.is_name() && word.name() == "key"
}

/// Parses the operand at the start of `words`. Also returns the number of tokens consumed.
fn operand(words: &[Token], classify: &dyn Fn(&str) -> NameKind) -> Option<(Operand, usize)> {
    match words {
        [function, open, key, _, one, _, other, close, ..]
            if function.is_any(&["substr", "split_part"])
                && (open.is("(") && is_key(key) && close.is(")"))
                && (one.class == TokenKind::Literal
                    && one.text != "''"
                    && other.class == TokenKind::Literal) =>
        {
            let expression = format!("{}(key{}", function.text, super::tokens::join(&words[3..8]))
                .parse()
                .ok()?;
            Some((Operand::KeyPart(expression), 8))
        }
        [_, open, ..] if open.is("(") => None,
        [name, ..] if name.is_name() && classify(&name.name()) == NameKind::Field => {
            Some((Operand::Field(name.name()), 1))
        }
        _ => None,
    }
}

/// Whether the first token of `words` means the same over groups as over rows.
fn is_safe_over_groups(
    words: &[Token],
    before: Option<&Token>,
    classify: &dyn Fn(&str) -> NameKind,
) -> bool {
    match words {
        [count, open, distinct, ..] if count.is("count") && open.is("(") => distinct.is("distinct"),
        [name, open, ..] if name.is_name() && open.is("(") => {
            SAFE_BEFORE_PARENTHESIS.split_whitespace().any(|known| name.is(known))
        }
        [name, ..] if name.is_name() => classify(&name.name()) == NameKind::NotAColumn,
        [star, ..] if star.is("*") => {
            !before.is_some_and(|it| it.is_any(&["select", "distinct", "all", ","]))
        }
        _ => true,
    }
}

/// The index of the first `keywords` word outside brackets, starting at `from`, or the end if there is none.
fn find_top_level(words: &[Token], from: usize, keywords: &[&str]) -> usize {
    let mut depth = 0;
    let rest = words.iter().skip(from).take_while(|word| {
        depth += word.nesting();
        depth > 0 || !word.is_any(keywords)
    });
    from + rest.count()
}

/// The table's alias (or name), if the `FROM` clause names only this keyspace.
fn alias_of(words: &[Token], keyspace: &str) -> Option<String> {
    let alias = match words {
        [table] => table,
        [_, alias] => alias,
        [_, word, alias] if word.is("as") => alias,
        _ => return None,
    };
    (words[0].name() == keyspace && alias.is_name()).then(|| alias.name())
}

/// Strips the table qualifier from column names.
fn unqualified(words: Vec<Token>, alias: &str) -> Vec<Token> {
    let mut plain: Vec<Token> = Vec::with_capacity(words.len());
    for word in words {
        if word.is(".") && plain.last().is_some_and(|it| it.is_name() && it.name() == alias) {
            plain.pop();
        } else {
            plain.push(word);
        }
    }
    plain
}

/// Removes from `WHERE` the conditions on `key` that a span expresses exactly, and returns that span.
fn take_key_conditions(words: &mut Vec<Token>) -> Span {
    let mut span = Span::default();
    let mut at = find_top_level(words, 0, &["where"]) + 1;
    let end = |words: &[Token], at: usize| find_top_level(words, at, &CLAUSES);
    if find_top_level(words, at, &["or", "case"]) < end(words, at) {
        return span;
    }
    while at < end(words, at) {
        let mut next = find_top_level(words, at, &["and"]).min(end(words, at));
        if find_top_level(words, at, &["between"]) < next {
            next = find_top_level(words, next + 1, &["and"]).min(end(words, at));
        }
        if let Some(conditions) = key_condition(&words[at..next]) {
            for (comparison, text) in conditions {
                span.narrow(comparison, ValueRef::Text(text.as_bytes()));
            }
            words.splice(at..next, [Token::new(TokenKind::Literal, "1")]);
            next = at + 1;
        }
        if !words.get(next).is_some_and(|word| word.is("and")) {
            break;
        }
        at = next + 1;
    }
    span
}

fn key_condition(words: &[Token]) -> Option<Vec<(Comparison, String)>> {
    let text = |word: &Token| match word.class {
        TokenKind::Literal if word.text.starts_with('\'') => Some(word.unquoted()),
        _ => None,
    };
    let (operator, operand) = match words {
        [key, ..] if !is_key(key) => return None,
        [_, between, low, _, high] if between.is("between") => {
            return Some(vec![
                (Comparison::AtLeast, text(low)?),
                (Comparison::AtMost, text(high)?),
            ]);
        }
        [_, operator, operand] => (operator, text(operand)?),
        _ => return None,
    };
    let is_prefix = |last: char, wildcards: [char; 4]| {
        operand.strip_suffix(last).is_some_and(|prefix| !prefix.contains(wildcards))
    };
    let comparison = match &*operator.name() {
        ">" => Comparison::Above,
        ">=" => Comparison::AtLeast,
        "<" => Comparison::Below,
        "<=" => Comparison::AtMost,
        "like" if is_prefix('%', ['%', '_', '\0', '\0']) => Comparison::Like,
        "glob" if is_prefix('*', ['*', '?', '[', '\0']) => Comparison::Glob,
        _ => return None,
    };
    Some(vec![(comparison, operand)])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn finish(text: &str) -> Option<String> {
        let classify = |name: &str| match name {
            "city" | "age" => NameKind::Field,
            "key" | "value" | "tags" => NameKind::Other,
            _ => NameKind::NotAColumn,
        };
        let found = grouping(&Statement::generated(text), ("users", &classify))?;
        let sql = found.final_query.text();
        Some(format!("{}: {}", found.span, sql.replace(" (", "(").trim()))
    }

    #[test]
    fn aggregates_are_finished_over_groups() {
        let text = "SELECT u.city, avg(age) AS a FROM users u \
                    WHERE key BETWEEN 'a' AND 'b' AND age BETWEEN 1 AND 9 AND key LIKE 'a%' GROUP BY 1";
        let expected = r##"prefix 'a': SELECT "city" ,(total("#sum0") / sum("#count0")) AS a FROM "groups of keys" WHERE 1 AND "age" BETWEEN 1 AND 9 AND 1 GROUP BY 1"##;
        assert_eq!(finish(text).unwrap(), expected);
        let text = "select split_part(key, '/', 1), max(age + 1), count(distinct city) from users group by 1";
        assert!(finish(text).unwrap().contains(r##""#by0" , max( "age" + 1 )"##));
    }

    #[test]
    fn unsafe_queries_are_not_pushed_down() {
        for rest in [
            "city FROM users",
            "max(age, 1) FROM users",
            "*, count(*) FROM users",
            "sum(age + 1) FROM users",
            "count(*), group_concat(city) FROM users",
            "count(*), count(age > 1) FROM users",
            "count(*) FROM users WHERE random() > 0",
            "count(*) FROM users WHERE key LIKE 'a%' OR age = 1",
            "count(*) FROM users WHERE NOT key LIKE 'a%'",
            "count(*) FROM users WHERE key LIKE 'a%b%'",
            "count(*) FROM users WHERE age BETWEEN 1 AND key < 'a'",
            "count(*) FROM users WHERE key < 'a' || city",
            "count(*) FROM users GROUP BY tags",
            "count(*) OVER () FROM users",
            "count(*) FROM users, users",
            "count(*) FROM (SELECT city FROM users)",
            "count(*) FROM others",
        ] {
            assert_eq!(finish(&format!("SELECT {rest}")), None, "{rest}");
        }
    }
}

//! Statement text: splitting, classification, and rewriting for SQLite. No I/O.

mod grouping;
mod outline;
mod tokens;
mod translate;

pub(crate) use grouping::{GROUPS_TABLE, Grouping, KEYS_COLUMN, NameKind, Operand, grouping};
use tokens::{Token, TokenKind, tokens};
pub use translate::Parameter;
pub(crate) use translate::{Attribute, Translation, Type, kind_of_type};

use crate::error::SqlError;

/// Maximum size of one statement.
const STATEMENT_MAX_BYTES: usize = 1 << 20;
const WRITES_HINT: &str = "SQL is read-only; write with `quorate put`, `delete`, `txn` or `import`";

/// One tokenized statement, not yet validated.
#[derive(Clone, Debug)]
pub struct Statement {
    tokens: Vec<Token>,
}

/// The kind of a statement, with its arguments.
#[derive(Debug)]
pub(crate) enum Command {
    Query,
    /// Shows the plan of this query.
    Explain(Statement),
    /// Changes a setting. `None` restores its default.
    Set(String, Option<String>),
    /// Resets all settings and drops all views.
    Discard,
    Show(String),
    Describe(String),
    /// The view's name, and the rest of the statement starting at that name.
    CreateView(String, Statement),
    DropView {
        name: String,
        may_be_missing: bool,
    },
    /// A no-op in a read-only session. Contains the Postgres command tag.
    NoOp(&'static str),
}

/// Whether the text ends with a statement's `;`, or contains only whitespace and comments.
pub fn is_complete(text: &str) -> bool {
    tokens(text).is_ok_and(|tokens| {
        let last = tokens.iter().rfind(|token| !token.is_space());
        last.is_none_or(|token| token.is(";"))
    })
}

/// Quotes an identifier with double quotes.
pub fn quote_name(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

impl Statement {
    /// Splits a text into statements at each `;`.
    ///
    /// # Errors
    ///
    /// A string or comment is unterminated, or a statement exceeds 1 MiB.
    pub fn parse(text: &str) -> Result<Vec<Statement>, SqlError> {
        let tokens = tokens(text)?;
        let parts = tokens.split(|token| token.is(";"));
        let parts = parts.filter(|part| !part.iter().all(Token::is_space));
        let statement = |part: &[Token]| {
            if part.iter().map(|token| token.text.len()).sum::<usize>() > STATEMENT_MAX_BYTES {
                return Err(SqlError::Invalid("a statement may be at most 1 MiB".to_owned()));
            }
            let tokens = part.to_vec();
            Ok(Statement { tokens })
        };
        parts.map(statement).collect()
    }

    /// Tokenizes an internally generated statement.
    pub(crate) fn generated(text: &str) -> Statement {
        let tokens = tokens(text).expect("generated statements have balanced quotes");
        Statement { tokens }
    }

    pub(crate) fn command(&self) -> Result<Command, SqlError> {
        let words: Vec<&Token> = self.words().collect();
        let names: Vec<String> = words.iter().map(|token| token.name()).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let rest = |from: usize| names[from..].join(" ").replace(" . ", ".").replace(" - ", "-");
        Ok(match names[..] {
            ["select" | "with" | "values", ..] => Command::Query,
            ["explain", "query", "plan", _, ..] => Command::Explain(self.skip_words(3)),
            ["explain", _, ..] => Command::Explain(self.skip_words(1)),
            ["begin" | "start", ..] => isolation(&names, "BEGIN")?,
            ["set", "transaction", ..] | ["set", "session", "characteristics", ..] => {
                isolation(&names, "SET")?
            }
            ["set", "time", "zone", ..] => Command::Set("timezone".to_owned(), Some(rest(3))),
            ["set", "session", ..] => setting(&words[2..])?,
            ["set", ..] => setting(&words[1..])?,
            ["reset" | "discard", "all"] => Command::Discard,
            ["reset", _, ..] => Command::Set(rest(1), None),
            ["show", _, ..] => Command::Show(rest(1)),
            ["describe", "table", _, ..] => Command::Describe(rest(2)),
            ["describe", _, ..] => Command::Describe(rest(1)),
            ["create", ..] => self.view(&names)?,
            ["drop", "view", name] | ["drop", "view", "if", "exists", name] => {
                Command::DropView { name: name.to_owned(), may_be_missing: names.len() > 3 }
            }
            ["commit" | "end", ..] => Command::NoOp("COMMIT"),
            ["rollback", "to", ..] | ["savepoint", ..] => Command::NoOp("SAVEPOINT"),
            ["rollback" | "abort", ..] => Command::NoOp("ROLLBACK"),
            ["release", ..] => Command::NoOp("RELEASE"),
            ["deallocate", ..] => Command::NoOp("DEALLOCATE"),
            // Connection pools send these. A session has neither named cursors nor notifications.
            ["close", "all"] => Command::NoOp("CLOSE CURSOR ALL"),
            ["unlisten", _] => Command::NoOp("UNLISTEN"),
            ["insert" | "update" | "delete" | "replace" | "drop" | "alter" | "truncate", ..] => {
                return Err(read_only_error(&names[0].to_uppercase()));
            }
            _ => {
                let feature = format!("a statement that begins with `{}`", words[0].text);
                let hint = "use SELECT, WITH, EXPLAIN, SHOW, DESCRIBE, SET or CREATE VIEW";
                return Err(SqlError::unsupported(feature, hint));
            }
        })
    }

    fn view(&self, names: &[&str]) -> Result<Command, SqlError> {
        let is_option = |name: &&&str| matches!(**name, "or" | "replace" | "temp" | "temporary");
        let at = 1 + names[1..].iter().take_while(is_option).count();
        match names[at..] {
            ["view", name, _, ..] => {
                Ok(Command::CreateView(name.to_owned(), self.skip_words(at + 1)))
            }
            _ => Err(read_only_error("CREATE of anything but a view")),
        }
    }

    fn words(&self) -> impl Iterator<Item = &Token> {
        self.tokens.iter().filter(|token| !token.is_space())
    }

    /// The statement without its first `words` words. Comments are kept, since they may be hints.
    fn skip_words(&self, words: usize) -> Statement {
        let mut tokens = self.tokens.clone();
        let mut seen = 0;
        tokens.retain(|token| {
            seen += usize::from(!token.is_space());
            token.is_space() || seen > words
        });
        Statement { tokens }
    }

    /// Settings for this statement alone: `/*+ level(stale) at(-10s) */`.
    pub(crate) fn hints(&self) -> Result<Vec<(&str, &str)>, SqlError> {
        let comments = self.tokens.iter().filter(|token| token.is_space());
        let hints = comments.filter_map(|it| it.text.strip_prefix("/*+")?.strip_suffix("*/"));
        let hints = hints.flat_map(|hints| hints.trim().split_inclusive(')'));
        hints
            .map(|hint| {
                let parts = hint.strip_suffix(')').and_then(|hint| hint.split_once('('));
                let message = format!("hint `{hint}`: expected level(stale) or at(-10s)");
                let (name, value) = parts.ok_or(SqlError::Invalid(message))?;
                Ok((name.trim(), value.trim().trim_matches('\'')))
            })
            .collect()
    }

    /// Whether any lowercased name in the statement satisfies `predicate`.
    pub(crate) fn mentions(&self, predicate: impl Fn(&str) -> bool) -> bool {
        let mut names = self.tokens.iter().filter(|token| token.is_name());
        names.any(|token| predicate(&token.name()))
    }

    /// The lowercased names in the statement.
    pub(crate) fn names(&self) -> std::collections::HashSet<String> {
        self.tokens.iter().filter(|it| it.is_name()).map(Token::name).collect()
    }

    pub(crate) fn text(&self) -> String {
        tokens::join(&self.tokens)
    }

    pub(crate) fn item_names(&self) -> Vec<String> {
        outline::item_names(&self.tokens)
    }

    pub(crate) fn parameter_count(&self) -> usize {
        outline::parameter_count(&self.tokens)
    }
}

/// The error for a statement that would write.
pub(crate) fn read_only_error(feature: &str) -> SqlError {
    SqlError::unsupported(feature, WRITES_HINT)
}

/// Rejects a transaction that asks for stronger isolation, rather than silently weakening it.
fn isolation(names: &[&str], tag: &'static str) -> Result<Command, SqlError> {
    if names.contains(&"serializable") || names.contains(&"repeatable") {
        return Err(isolation_error());
    }
    Ok(Command::NoOp(tag))
}

/// The error for an isolation level above `READ COMMITTED`.
pub(crate) fn isolation_error() -> SqlError {
    let hint = "each statement has its own snapshot; use SET at = REVISION to share one";
    SqlError::unsupported("one snapshot for a whole transaction", hint)
}

fn setting(words: &[&Token]) -> Result<Command, SqlError> {
    let at = words.iter().position(|token| token.is_any(&["=", "to"]));
    let Some((name, [_, value @ ..])) = at.map(|at| words.split_at(at)) else {
        return Err(SqlError::Invalid("expected SET name = 'value'".to_owned()));
    };
    if name.first().is_some_and(|token| token.is("local")) {
        let hint =
            "SET lasts for the session, and a hint such as /*+ level(stale) */ for one query";
        return Err(SqlError::unsupported("SET LOCAL", hint));
    }
    let name = name.iter().map(|token| token.name()).collect();
    Ok(match value {
        [word] if word.class == TokenKind::Word && word.is("default") => Command::Set(name, None),
        _ => Command::Set(name, Some(value.iter().map(|it| it.unquoted()).collect())),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn check(text: &str, expected: &str) {
        let shown = match Statement::generated(text).command() {
            Ok(Command::Explain(query)) => format!("Explain({})", query.text().trim()),
            Ok(Command::CreateView(name, rest)) => {
                format!("CreateView({name}, {})", rest.text().trim())
            }
            Ok(other) => format!("{other:?}"),
            Err(error) => error.to_string(),
        };
        assert_eq!(shown, expected);
    }

    #[test]
    fn statements_are_classified() {
        check("/* c */ With a as (select 1) select 2", "Query");
        check("EXPLAIN SELECT 1", "Explain(SELECT 1)");
        check("SET level TO bounded:5s", r#"Set("level", Some("bounded:5s"))"#);
        check("set session quorate.at = '-10m'", r#"Set("quorate.at", Some("-10m"))"#);
        check("SET at = DEFAULT", r#"Set("at", None)"#);
        check("describe my-keys", r#"Describe("my-keys")"#);
        check("CREATE TEMP VIEW V AS SELECT 1", "CreateView(v, V AS SELECT 1)");
        check("UNLISTEN *", r#"NoOp("UNLISTEN")"#);
        check("BEGIN READ ONLY", r#"NoOp("BEGIN")"#);
    }

    #[test]
    fn unsupported_statements_are_rejected() {
        let refused = "one snapshot for a whole transaction is not supported";
        check("BEGIN ISOLATION LEVEL REPEATABLE READ", refused);
        check("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", refused);
        check("SET LOCAL level = stale", "SET LOCAL is not supported");
        check("delete from t", "DELETE is not supported");
        check("ATTACH 'f' AS f", "a statement that begins with `ATTACH` is not supported");
    }

    #[test]
    fn a_semicolon_ends_a_statement_outside_of_strings_and_comments() {
        let text = "select ';' -- ;\n; ; /* ; */ select \"a;\";\r\n-- end";
        assert_eq!(Statement::parse(text).unwrap().len(), 2);
        assert!(is_complete(text));
        assert!(!is_complete("select ';"));
        assert!(!is_complete("select 1 -- ;"));
    }

    #[test]
    fn hints_are_read_or_refused() {
        let statement =
            Statement::generated("select /*+ level('a@1s > b') at( -1s ) */ 1 /* at(2) */");
        assert_eq!(statement.hints().unwrap(), [("level", "a@1s > b"), ("at", "-1s")]);
        assert!(Statement::generated("select /*+ stale */ 1").hints().is_err());
    }

    #[test]
    fn random_text_does_not_panic() {
        let pieces = [
            "select", "set", "create", "view", "explain", "show", " ", "(", ")", "[", "]", "::",
            "'", "e'", "\\", "\"", "$1", ".", "1e", "-", "~", "=", "é", "/*+", "*/", ";", "as",
        ];
        for seed in 0..20_000_u64 {
            let piece = |at: u64| {
                let drawn = quorate_types::stable_hash(&(seed * 16 + at).to_le_bytes());
                pieces[usize::try_from(drawn % 27).unwrap()]
            };
            let text: String = (0..seed % 12).map(piece).collect();
            for statement in Statement::parse(&text).unwrap_or_default() {
                let _ = (
                    statement.command(),
                    statement.hints(),
                    statement.translate(&[Parameter::default()], &|_| Ok(Vec::new())),
                );
                grouping(&statement, ("select", &|_| NameKind::Field));
                assert!(!statement.item_names().is_empty());
                assert!(statement.parameter_count() <= 65_535);
            }
        }
    }
}

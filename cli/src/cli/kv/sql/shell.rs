//! The interactive SQL shell, with multi-line statements, history, and Tab completion of keywords, tables and
//! columns. Ctrl-C cancels the query without exiting the shell.

use quorate_sql::{Outcome, Session, Statement, is_complete, quote_name};
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::history::DefaultHistory;
use rustyline::validate::{ValidationContext, ValidationResult, Validator};
use rustyline::{CompletionType, Config, Editor};
use tokio::runtime::Handle;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;

const HELP: &str = "\
SELECT …;             a query; each keyspace is a table
SHOW TABLES;          or \\d
DESCRIBE TABLE;       or \\d TABLE: its columns
EXPLAIN SELECT …;     which keys a query reads
SET level = 'stale';  SET at = '-10s';  RESET ALL;
SHOW receipt;         how the last query was served
\\q                    or Ctrl-D";
const KEYWORDS: &str = "SELECT DISTINCT FROM JOIN LEFT WHERE BETWEEN LIKE GROUP HAVING ORDER LIMIT \
                        OFFSET UNION WITH EXPLAIN DESCRIBE SHOW TABLES SET RESET CREATE VIEW";

/// A parsed line of input.
#[derive(Debug, PartialEq, Eq)]
enum Input {
    Quit,
    Help,
    Sql(String),
}

impl Input {
    /// Returns `None` if the statement continues on the next line.
    fn parse(line: &str) -> Option<Input> {
        let words: Vec<&str> = line.trim_end_matches(';').split_whitespace().collect();
        Some(match words[..] {
            ["\\q" | ".quit" | ".exit" | "quit" | "exit"] => Self::Quit,
            ["\\d" | "\\dt" | ".tables"] => Self::Sql("SHOW TABLES".to_owned()),
            ["\\d" | ".schema", table] => Self::Sql(format!("DESCRIBE {table}")),
            [first, ..] if first == "help" || first.starts_with(['\\', '.']) => Self::Help,
            _ => Self::Sql(is_complete(line).then(|| line.to_owned())?),
        })
    }
}

pub(super) async fn run(mut session: Session, mut output: Output) -> Result<(), CliError> {
    let failed = |error: ReadlineError| {
        CliError::refused(Exit::Failed, format!("failed to read from the terminal: {error}"), "")
    };
    let config = Config::builder().auto_add_history(true).completion_type(CompletionType::List);
    let mut editor =
        Editor::<NameCompleter, DefaultHistory>::with_config(config.build()).map_err(failed)?;
    output.notice("End statements with a semicolon. Press Tab to complete names, or type `help`.");
    loop {
        editor.set_helper(Some(NameCompleter(session.clone())));
        let line = match tokio::task::block_in_place(|| editor.readline("quorate> ")) {
            Ok(line) => line,
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => return Ok(()),
            Err(error) => return Err(failed(error)),
        };
        let text = match Input::parse(&line) {
            Some(Input::Quit) => return Ok(()),
            Some(Input::Help) => {
                output.notice(HELP);
                continue;
            }
            Some(Input::Sql(text)) => text,
            // A terminal without line editing returns one line at a time.
            None => line,
        };
        let result = tokio::select! {
            result = super::execute(&text, &mut session, &mut output) => result,
            Ok(()) = tokio::signal::ctrl_c() => Err(quorate_sql::SqlError::Cancelled.into()),
        };
        output.flush()?;
        result.unwrap_or_else(|error| error.report());
    }
}

/// Completes table and column names by querying a session.
struct NameCompleter(Session);

impl NameCompleter {
    /// Returns the first column of a statement's result, or nothing if the cluster does not respond.
    fn query_names(&self, text: &str) -> Vec<String> {
        let query = async {
            let statement = Statement::parse(text).ok()?.pop()?;
            match self.0.clone().execute(&statement, &[]).await.ok()? {
                Outcome::Rows(mut rows) => rows.next().await.ok()?,
                Outcome::Done(_) => None,
            }
        };
        let rows = Handle::current().block_on(query).unwrap_or_default();
        rows.iter().map(|row| row[0].to_string()).collect()
    }
}

impl Completer for NameCompleter {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        position: usize,
        _: &rustyline::Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        let mut names = self.query_names("SHOW TABLES");
        for table in names.clone().iter().filter(|table| line.contains(*table)) {
            names.extend(self.query_names(&format!("DESCRIBE {}", quote_name(table))));
        }
        Ok(candidates(&line[..position], &names))
    }
}

/// Returns the start of the last word and its completions.
fn candidates(before: &str, names: &[String]) -> (usize, Vec<String>) {
    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
    let start = before.trim_end_matches(is_word_char).len();
    let word = before[start..].to_lowercase();
    let all = names.iter().map(String::as_str).chain(KEYWORDS.split(' '));
    let matching = all.filter(|name| name.to_lowercase().starts_with(&word));
    // Any writer can choose field names, so control characters must not reach the terminal.
    let matching = matching.filter(|name| !name.contains(char::is_control));
    let quote_if_needed = |name: &str| {
        let is_plain = name.chars().all(is_word_char) && !name.starts_with(char::is_numeric);
        if is_plain { name.to_owned() } else { quote_name(name) }
    };
    let mut found: Vec<String> = matching.map(quote_if_needed).collect();
    found.sort();
    found.dedup();
    (start, found)
}

impl Validator for NameCompleter {
    fn validate(&self, typed: &mut ValidationContext<'_>) -> rustyline::Result<ValidationResult> {
        Ok(match Input::parse(typed.input()) {
            Some(_) => ValidationResult::Valid(None),
            None => ValidationResult::Incomplete,
        })
    }
}

impl rustyline::hint::Hinter for NameCompleter {
    type Hint = String;
}
impl rustyline::highlight::Highlighter for NameCompleter {}
impl rustyline::Helper for NameCompleter {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_statements_need_a_semicolon() {
        assert_eq!(Input::parse("select ';'"), None);
        assert_eq!(Input::parse("select\n1;"), Some(Input::Sql("select\n1;".to_owned())));
        assert_eq!(Input::parse("\\d users"), Some(Input::Sql("DESCRIBE users".to_owned())));
        assert_eq!(Input::parse("exit;"), Some(Input::Quit));
        assert_eq!(Input::parse("\\x"), Some(Input::Help));
    }

    #[test]
    fn words_are_completed_and_quoted_where_they_must_be() {
        let names = ["order-lines", "orders", "users"].map(str::to_owned);
        let (start, found) = candidates("select * from ord", &names);
        assert_eq!(start, 14);
        assert_eq!(found, ["\"order-lines\"", "ORDER", "orders"]);
    }
}

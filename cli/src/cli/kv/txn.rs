//! `quorate txn`: runs a transaction from a file.
//!
//! This module validates the file's format. The cluster executes the transaction.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_client::{Compare, Expect, Operation, Txn, TxnOutcome, WriteOptions};
use quorate_documents::read_json;
use quorate_transfer::{display_key, field};
use quorate_types::{LeaseId, Revision, parse_duration};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::consistency::LevelArgs;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::json;

/// Maximum file size in bytes: the largest request, encoded in base64.
const TXN_FILE_MAX_BYTES: u64 = 48 << 20;

#[derive(Args, Debug)]
#[command(after_help = r#"Example:
  quorate txn move.json
with move.json:
  {"compare": [{"key": "a", "revision": 1762000000000000}, {"key": "b", "absent": true}],
   "then":    [{"delete": {"key": "a"}}, {"put": {"key": "b", "value": "1"}}],
   "else":    [{"get": {"key": "a"}}]}

Each comparison has one of "revision", "value", "absent": true or "present": true. Use key_base64
and value_base64 for bytes that are not UTF-8. Exits with 4 if a comparison failed and the "else"
branch was executed."#)]
pub(in crate::cli) struct TxnArgs {
    /// JSON file with the transaction; `-` for standard input
    file: PathBuf,
    /// Replace all siblings of the keys that are compared by revision and written [default: fail if one has any]
    #[arg(long)]
    replace_siblings: bool,
    #[command(flatten)]
    level: LevelArgs,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TxnFile {
    #[serde(default)]
    compare: Vec<CompareLine>,
    #[serde(default)]
    then: Vec<OperationLine>,
    #[serde(default, rename = "else")]
    otherwise: Vec<OperationLine>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CompareLine {
    key: Option<String>,
    key_base64: Option<String>,
    revision: Option<u64>,
    value: Option<String>,
    value_base64: Option<String>,
    absent: Option<bool>,
    present: Option<bool>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "lowercase")]
enum OperationLine {
    Put(PutLine),
    Delete(KeyLine),
    Get(KeyLine),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PutLine {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    ttl: Option<String>,
    lease: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyLine {
    key: Option<String>,
    key_base64: Option<String>,
}

/// Parses a transaction. Errors include the location of the problem.
fn parse(text: &[u8]) -> Result<Txn, String> {
    let file: TxnFile = read_json(text).map_err(|error| error.to_string())?;
    let parse_operations = |lines: Vec<OperationLine>, name: &str| {
        let parsed = lines.into_iter().enumerate().map(|(index, line)| {
            operation(line).map_err(|problem| format!("{name}[{index}]: {problem}"))
        });
        parsed.collect::<Result<Vec<_>, String>>()
    };
    let compare = file.compare.into_iter().enumerate().map(|(index, line)| {
        compare(line).map_err(|problem| format!("compare[{index}]: {problem}"))
    });
    Ok(Txn {
        compare: compare.collect::<Result<_, String>>()?,
        then: parse_operations(file.then, "then")?,
        otherwise: parse_operations(file.otherwise, "else")?,
    })
}

fn bytes(
    name: &'static str,
    text: Option<String>,
    encoded: Option<String>,
) -> Result<Bytes, String> {
    field(name, text, encoded).map_err(|error| error.to_string())
}

fn compare(line: CompareLine) -> Result<Compare, String> {
    const EXPECTED: &str = "one of \"revision\", \"value\", \"absent\": true, \"present\": true";
    let key = bytes("key", line.key, line.key_base64)?;
    let by_value = line.value.is_some() || line.value_base64.is_some();
    let (absent, present) = (line.absent.is_some(), line.present.is_some());
    let states = [line.revision.is_some(), by_value, absent, present];
    if states.into_iter().filter(|given| *given).count() != 1 {
        return Err(format!("expected {EXPECTED}"));
    }
    let expect = match (line.revision, line.absent, line.present) {
        (Some(revision), ..) => Expect::Revision(Revision(revision)),
        // "absent": false is equivalent to "present": true.
        (_, Some(absent), _) if absent => Expect::Absent,
        (_, _, Some(present)) if !present => Expect::Absent,
        (_, Some(_), _) | (_, _, Some(_)) => Expect::Present,
        (None, None, None) => Expect::Value(bytes("value", line.value, line.value_base64)?),
    };
    Ok(Compare { key, expect })
}

fn operation(line: OperationLine) -> Result<Operation, String> {
    Ok(match line {
        OperationLine::Put(put) => Operation::Put {
            key: bytes("key", put.key, put.key_base64)?,
            value: bytes("value", put.value, put.value_base64)?,
            ttl: put.ttl.as_deref().map(ttl).transpose()?,
            lease: put.lease.as_deref().map(lease).transpose()?,
        },
        OperationLine::Delete(line) => {
            Operation::Delete { key: bytes("key", line.key, line.key_base64)? }
        }
        OperationLine::Get(line) => {
            Operation::Get { key: bytes("key", line.key, line.key_base64)? }
        }
    })
}

fn ttl(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|error| format!("ttl: {error}"))
}

fn lease(text: &str) -> Result<LeaseId, String> {
    text.parse().map_err(|error| format!("lease: {error}"))
}

pub(in crate::cli) async fn run(args: TxnArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    output.outlive_reader();
    let text = input::read_file_or_stdin(&args.file, TXN_FILE_MAX_BYTES)?;
    let txn = parse(&text).map_err(|problem| {
        CliError::usage(
            format!("{}: {problem}", args.file.display()),
            "`quorate txn --help` shows the format",
        )
    })?;
    let options = WriteOptions { replace_siblings: args.replace_siblings, ..args.level.write()? };
    let outcome = client.txn(txn, options).await?;
    args.level.save_token(&outcome.receipt)?;
    print(&mut output, &outcome)?;
    output.flush()?;
    if outcome.succeeded {
        return Ok(());
    }
    Err(CliError::refused(
        Exit::Condition,
        "a comparison failed, so the \"else\" branch was executed",
        "",
    ))
}

fn print(output: &mut Output, outcome: &TxnOutcome) -> Result<(), CliError> {
    if output.is_json() {
        let mut object = Map::new();
        object.insert("succeeded".to_owned(), json!(outcome.succeeded));
        object.insert("revision".to_owned(), json!(outcome.revision.0));
        let results: Value = outcome.results.iter().map(json::operation).collect();
        object.insert("results".to_owned(), results);
        return output.object(object, &outcome.receipt);
    }
    for result in &outcome.results {
        match &result.entry {
            Some(entry) => {
                output.bytes(display_key(&entry.key).as_bytes())?;
                output.bytes(b"\t")?;
                output.contents(entry)?;
                output.bytes(b"\n")?;
            }
            None if result.revision.0 > 0 => output.line(result.revision.0)?,
            None => output.line("(not there)")?,
        }
    }
    output.print_receipt(&outcome.receipt);
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn documented_format_parses() {
        let txn = parse(
            br#"{"compare":[{"key":"a","revision":7},{"key":"b","absent":true},
                            {"key_base64":"/w==","value":"x"},{"key":"c","absent":false}],
                 "then":[{"put":{"key":"a","value":"1","ttl":"5s"}},{"delete":{"key":"b"}},
                         {"get":{"key":"c"}}],
                 "else":[]}"#,
        )
        .unwrap();
        assert_eq!(txn.compare[0].expect, Expect::Revision(Revision(7)));
        assert_eq!(txn.compare[1].expect, Expect::Absent);
        assert_eq!(&txn.compare[2].key[..], b"\xff");
        assert_eq!(txn.compare[3].expect, Expect::Present);
        assert_eq!(txn.then.len(), 3);
        assert!(txn.otherwise.is_empty());
    }

    #[test]
    fn parse_errors_include_the_location() {
        for (text, expected) in [
            (r#"{"compare":[{"key":"a"}]}"#, "compare[0]: expected one of"),
            (
                r#"{"compare":[{"key":"a","absent":true,"revision":1}]}"#,
                "compare[0]: expected one of",
            ),
            (r#"{"then":[{"get":{}}]}"#, "then[0]: neither `key`"),
            (r#"{"else":[{"put":{"key":"a"}}]}"#, "else[0]: neither `value`"),
            (r#"{"then":[{"increment":{"key":"a"}}]}"#, "unknown variant"),
            (r#"{"otherwise":[]}"#, "unknown field"),
            ("", "EOF"),
        ] {
            let error = parse(text.as_bytes()).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}

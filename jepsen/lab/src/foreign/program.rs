//! A client subprocess. It reads each call as a JSON line on standard input and writes the result as a
//! line on standard output.

use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value as Json, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::error::LabError;

/// The response timeout. After it the program is killed, and the call's outcome is unknown.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// A longer timeout for the first response, because interpreters start slowly.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a response line.
const RESPONSE_MAX_BYTES: usize = 16 << 20;
/// A client's error messages are truncated to this length.
const ERROR_MAX_CHARS: usize = 200;

/// The result of a call.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Response {
    /// The call succeeded with this value.
    Ok(Json),
    /// The call did not take effect and never will. Includes the error, if the client gave one.
    Fail(Option<String>),
    /// The outcome is unknown.
    Info(String),
}

impl Response {
    /// Whether it declares that the store does not have this kind of call.
    pub(crate) fn is_unsupported(&self) -> bool {
        matches!(self, Self::Fail(Some(error)) if error == "unsupported")
    }

    /// The value of a successful call, or the reason why it did not succeed.
    pub(crate) fn into_result(self) -> Result<Json, String> {
        match self {
            Self::Ok(value) => Ok(value),
            Self::Fail(None) => Err("the call failed".to_owned()),
            Self::Fail(Some(problem)) | Self::Info(problem) => Err(problem),
        }
    }
}

/// A running client process.
pub(crate) struct Program {
    // Killed when it is dropped.
    pub(super) child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    has_responded: bool,
}

impl Program {
    pub(super) fn start(mut command: Command, command_line: &str) -> Result<Self, LabError> {
        let failed =
            |problem: String| LabError::Command { command: command_line.to_owned(), problem };
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| failed(error.to_string()))?;
        let (stdin, stdout) = (child.stdin.take(), child.stdout.take());
        let stdin = stdin.expect("stdin is piped");
        let stdout = stdout.expect("stdout is piped");
        Ok(Self { child, stdin, stdout: BufReader::new(stdout), has_responded: false })
    }

    /// Makes one call. The returned flag is false if the process can no longer be used.
    pub(crate) async fn call(&mut self, f: &str, key: i64, value: &Json) -> (Response, bool) {
        let mut line = json!({"f": f, "key": key, "value": value}).to_string();
        line.push('\n');
        let exchange = async {
            self.stdin.write_all(line.as_bytes()).await?;
            self.stdin.flush().await?;
            let mut response = String::new();
            let mut limited = (&mut self.stdout).take(RESPONSE_MAX_BYTES as u64);
            limited.read_line(&mut response).await.map(|_| response)
        };
        let lost = |message: String| (Response::Info(message), false);
        let timeout = if self.has_responded { RESPONSE_TIMEOUT } else { FIRST_RESPONSE_TIMEOUT };
        let result = tokio::time::timeout(timeout, exchange).await;
        self.has_responded = true;
        match result {
            Err(_) => lost("the client timed out".to_owned()),
            Ok(Err(error)) => lost(format!("client I/O error: {error}")),
            Ok(Ok(line)) if line.len() >= RESPONSE_MAX_BYTES => {
                lost(format!("the client's response exceeds {RESPONSE_MAX_BYTES} bytes"))
            }
            Ok(Ok(line)) if line.is_empty() => lost("the client exited".to_owned()),
            Ok(Ok(line)) => match parse_response(&line) {
                Some(response) => (response, true),
                None => lost(format!("invalid client response: {}", printable(line.trim_end()))),
            },
        }
    }
}

/// Shortens a client's message to one line without control characters.
fn printable(message: &str) -> String {
    let shortened: String = message.chars().take(ERROR_MAX_CHARS).collect();
    shortened.replace(char::is_control, " ")
}

/// Parses a response line. Returns `None` if it is not valid.
fn parse_response(line: &str) -> Option<Response> {
    let message: Json = serde_json::from_str(line).ok()?;
    let error = message.get("error").map(|error| match error {
        Json::String(error) => printable(error),
        other => printable(&other.to_string()),
    });
    Some(match message.get("type")?.as_str()? {
        "ok" => Response::Ok(message.get("value").cloned().unwrap_or(Json::Null)),
        "fail" => Response::Fail(error),
        "info" => Response::Info(error.unwrap_or_else(|| "unknown".to_owned())),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn parses_response_lines() {
        let ok = Response::Ok(json!(4));
        assert_eq!(parse_response(r#"{"type":"ok","value":4}"#), Some(ok));
        assert_eq!(parse_response(r#"{"type":"fail"}"#), Some(Response::Fail(None)));
        let info = Response::Info("timed out".to_owned());
        let message = r#"{"type":"info","error":"timed out"}"#;
        assert_eq!(parse_response(message), Some(info));
        assert_eq!(parse_response("hello"), None);
        assert_eq!(parse_response(r#"{"type":"maybe"}"#), None);
    }

    fn program(script: &str) -> Program {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Program::start(command, script).unwrap()
    }

    #[tokio::test]
    async fn program_responds_line_by_line() {
        let mut echo = program(r#"while read line; do echo '{"type":"ok","value":7}'; done"#);
        for _ in 0..2 {
            let result = echo.call("read", 1, &Json::Null).await;
            assert_eq!(result, (Response::Ok(json!(7)), true));
        }
    }

    #[tokio::test]
    async fn outcome_is_unknown_if_the_program_exits() {
        for script in ["exit 0", "read line; echo nonsense", "exec cat /dev/zero"] {
            let (parse_response, is_usable) = program(script).call("write", 1, &json!(2)).await;
            assert!(matches!(parse_response, Response::Info(_)), "{script}: {parse_response:?}");
            assert!(!is_usable);
        }
    }
}

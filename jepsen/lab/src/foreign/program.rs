//! A client subprocess. It reads each call as a JSON line on standard input and writes the result as a
//! line on standard output.

use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value as Json, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::error::LabError;

/// The response timeout. After it the program is killed, and the call's outcome is unknown.
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// A longer timeout for the first response, because interpreters start slowly.
const FIRST_ANSWER_MAX: Duration = Duration::from_secs(20);

/// The result of a call.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Answer {
    /// The call succeeded with this value.
    Ok(Json),
    /// The call did not take effect and never will. Includes the error, if the client gave one.
    Fail(Option<String>),
    /// The outcome is unknown.
    Info(String),
}

/// A running client process.
pub(crate) struct Program {
    // Killed when it is dropped.
    _child: Child,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
    has_answered: bool,
}

impl Program {
    pub(super) fn start(mut command: Command, shown: &str) -> Result<Self, LabError> {
        let failed = |problem: String| LabError::Command {
            command: shown.to_owned(),
            problem,
        };
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| failed(error.to_string()))?;
        let (stdin, stdout) = (child.stdin.take(), child.stdout.take());
        let stdin = stdin.expect("stdin is piped");
        let stdout = stdout.expect("stdout is piped");
        Ok(Self {
            _child: child,
            stdin,
            lines: BufReader::new(stdout).lines(),
            has_answered: false,
        })
    }

    /// Makes one call. The returned flag is false if the process can no longer be used.
    pub(crate) async fn call(&mut self, f: &str, key: i64, value: &Json) -> (Answer, bool) {
        let mut line = json!({"f": f, "key": key, "value": value}).to_string();
        line.push('\n');
        let ask = async {
            self.stdin.write_all(line.as_bytes()).await?;
            self.stdin.flush().await?;
            self.lines.next_line().await
        };
        let lost = |what: String| (Answer::Info(what), false);
        let patience = if self.has_answered {
            ANSWER_MAX
        } else {
            FIRST_ANSWER_MAX
        };
        let asked = tokio::time::timeout(patience, ask).await;
        self.has_answered = true;
        match asked {
            Err(_) => lost("the client timed out".to_owned()),
            Ok(Err(error)) => lost(format!("client I/O error: {error}")),
            Ok(Ok(None)) => lost("the client exited".to_owned()),
            Ok(Ok(Some(line))) => match answer(&line) {
                Some(answer) => (answer, true),
                None => lost(format!("invalid client response {line:?}")),
            },
        }
    }
}

/// Parses a response line. Returns `None` if it is not valid.
fn answer(line: &str) -> Option<Answer> {
    let said: Json = serde_json::from_str(line).ok()?;
    let error = said.get("error").map(|error| match error {
        Json::String(error) => error.clone(),
        other => other.to_string(),
    });
    Some(match said.get("type")?.as_str()? {
        "ok" => Answer::Ok(said.get("value").cloned().unwrap_or(Json::Null)),
        "fail" => Answer::Fail(error),
        "info" => Answer::Info(error.unwrap_or_else(|| "unknown".to_owned())),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn answers_are_lines() {
        let ok = Answer::Ok(json!(4));
        assert_eq!(answer(r#"{"type":"ok","value":4}"#), Some(ok));
        assert_eq!(answer(r#"{"type":"fail"}"#), Some(Answer::Fail(None)));
        let info = Answer::Info("timed out".to_owned());
        let said = r#"{"type":"info","error":"timed out"}"#;
        assert_eq!(answer(said), Some(info));
        assert_eq!(answer("hello"), None);
        assert_eq!(answer(r#"{"type":"maybe"}"#), None);
    }

    fn program(script: &str) -> Program {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Program::start(command, script).unwrap()
    }

    #[tokio::test]
    async fn a_program_answers_line_by_line() {
        let mut echo = program(r#"while read line; do echo '{"type":"ok","value":7}'; done"#);
        for _ in 0..2 {
            let told = echo.call("read", 1, &Json::Null).await;
            assert_eq!(told, (Answer::Ok(json!(7)), true));
        }
    }

    #[tokio::test]
    async fn what_a_program_that_ends_was_asked_is_unknown() {
        for script in ["exit 0", "read line; echo nonsense"] {
            let (answer, is_of_use) = program(script).call("write", 1, &json!(2)).await;
            assert!(matches!(answer, Answer::Info(_)), "{script}: {answer:?}");
            assert!(!is_of_use);
        }
    }
}

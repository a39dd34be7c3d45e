//! Runs `quorate` and other programs as clients of a cluster, and captures their output.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// The program under test.
pub const BINARY: &str = env!("CARGO_BIN_EXE_quorate");
/// The timeout of clients and commands. Quorate's default of 5 s is too short while several debug clusters share
/// two CPUs. A request that must fail with a transient error sets its own, because it is retried until then.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for a CLI command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// The arguments of a command: a line that is split at white space, or a list that is passed as it is.
pub trait Arguments {
    fn words(&self) -> Vec<&str>;
}

impl Arguments for str {
    fn words(&self) -> Vec<&str> {
        self.split_whitespace().collect()
    }
}

impl Arguments for String {
    fn words(&self) -> Vec<&str> {
        self.as_str().words()
    }
}

impl Arguments for [&str] {
    fn words(&self) -> Vec<&str> {
        self.to_vec()
    }
}

impl<const N: usize> Arguments for [&str; N] {
    fn words(&self) -> Vec<&str> {
        self.to_vec()
    }
}

impl Arguments for Vec<&str> {
    fn words(&self) -> Vec<&str> {
        self.clone()
    }
}

/// A user's shell: its variables and working directory. It inherits no `QUORATE_*` variables from the test, and
/// has [`REQUEST_TIMEOUT`] unless it sets `QUORATE_TIMEOUT`.
#[derive(Clone, Default)]
pub struct Cli {
    variables: Vec<(&'static str, OsString)>,
    dir: Option<PathBuf>,
    keyspace: Option<String>,
}

impl Cli {
    /// Returns a copy with a variable set.
    pub fn env(&self, name: &'static str, value: impl AsRef<OsStr>) -> Cli {
        let mut cli = self.clone();
        cli.variables.push((name, value.as_ref().to_owned()));
        cli
    }

    /// Returns a copy with another working directory.
    pub fn in_dir(&self, dir: &Path) -> Cli {
        Cli { dir: Some(dir.to_owned()), ..self.clone() }
    }

    /// Returns a copy that ends each `quorate` command with `--keyspace NAME`.
    pub fn keyspace(&self, name: &str) -> Cli {
        Cli { keyspace: Some(name.to_owned()), ..self.clone() }
    }

    /// Returns a copy that authenticates with an access token.
    pub fn with_token(&self, token: &str) -> Cli {
        self.env("QUORATE_ACCESS_TOKEN", token)
    }

    /// Prepares any program. It is killed when dropped.
    pub fn program(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("QUORATE_") {
                command.env_remove(name);
            }
        }
        if let Some(dir) = &self.dir {
            command.current_dir(dir);
        }
        command.env("QUORATE_TIMEOUT", format!("{}s", REQUEST_TIMEOUT.as_secs()));
        command.envs(self.variables.clone()).kill_on_drop(true);
        command
    }

    /// Prepares a `quorate` command.
    pub fn command(&self, arguments: &(impl Arguments + ?Sized)) -> Command {
        let mut command = self.program(BINARY);
        command.args(arguments.words());
        command.args(self.keyspace.iter().flat_map(|name| ["--keyspace", name]));
        command
    }

    /// Runs a `quorate` command.
    pub async fn run(&self, arguments: &(impl Arguments + ?Sized)) -> CommandOutput {
        self.run_with_stdin(arguments, b"").await
    }

    /// Like `run`, with bytes on the standard input.
    pub async fn run_with_stdin(
        &self,
        arguments: &(impl Arguments + ?Sized),
        stdin: &[u8],
    ) -> CommandOutput {
        run_to_completion(self.command(arguments), stdin).await
    }

    /// Like `run`, and asserts the exit code.
    pub async fn expect(&self, code: i32, arguments: &(impl Arguments + ?Sized)) -> CommandOutput {
        self.expect_stderr(code, arguments, "").await
    }

    /// Like `expect`, and asserts that standard error contains a text.
    pub async fn expect_stderr(
        &self,
        code: i32,
        arguments: &(impl Arguments + ?Sized),
        text: &str,
    ) -> CommandOutput {
        let (output, words) = (self.run(arguments).await, arguments.words());
        assert_eq!(output.code, code, "{words:?}: {output:?}");
        assert!(output.stderr.contains(text), "{words:?}: {output:?}");
        output
    }

    /// Like `expect_stderr`, for any exit code except 0.
    pub async fn expect_failure(&self, line: &str, text: &str) -> CommandOutput {
        let output = self.run(line).await;
        assert_ne!(output.code, 0, "{line}: {output:?}");
        assert!(output.stderr.contains(text), "{line}: {output:?}");
        output
    }

    /// Runs one line after another. Each must succeed.
    pub async fn run_all(&self, lines: &[&str]) {
        for line in lines {
            self.expect(0, *line).await;
        }
    }
}

/// The exit code and output of a command.
pub struct CommandOutput {
    pub code: i32,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> Self {
        CommandOutput {
            code: output.status.code().unwrap_or(-1),
            stdout: output.stdout,
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl std::fmt::Debug for CommandOutput {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let stdout = String::from_utf8_lossy(&self.stdout);
        write!(f, "exit code {}\n{stdout}{}", self.code, self.stderr)
    }
}

impl CommandOutput {
    /// Standard output without the last newline.
    pub fn text(&self) -> String {
        let text = String::from_utf8(self.stdout.clone()).unwrap();
        text.trim_end_matches('\n').to_owned()
    }

    /// Standard output as one JSON value.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.stdout).unwrap_or_else(|e| panic!("{e}: {self:?}"))
    }

    /// Parses standard output as one JSON value per line.
    pub fn lines(&self) -> Vec<Value> {
        self.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

/// Runs a command to completion.
pub async fn run_to_completion(mut command: Command, stdin: &[u8]) -> CommandOutput {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut pipe = child.stdin.take().unwrap();
    // A command that fails early does not read its input.
    let _ = pipe.write_all(stdin).await;
    drop(pipe);
    let output = tokio::time::timeout(COMMAND_TIMEOUT, child.wait_with_output()).await;
    let output = output.unwrap_or_else(|_| panic!("{command:?} timed out"));
    output.unwrap().into()
}

/// Runs a command to completion, and asserts that it succeeds.
pub async fn expect_success(command: Command) -> CommandOutput {
    let output = run_to_completion(command, b"").await;
    assert_eq!(output.code, 0, "{output:?}");
    output
}

//! Runs a command of `quorate jepsen` with an output directory, and reads its results.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_lab::process::Process;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

use crate::cli::{BINARY, CommandOutput};
use crate::harness::{CONTROL_TIMEOUT, wait_until};

/// Timeout for the longest run, including setup and checking.
const RUN_TIMEOUT: Duration = Duration::from_secs(400);
/// Timeout for a run to record its first calls, and to exit after an interrupt.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The directories of one or more runs.
pub struct LabRun {
    /// The output directory, which the lab creates.
    pub dir: PathBuf,
    /// Holds the output directory, and the inputs.
    pub root: TempDir,
}

impl LabRun {
    pub fn new() -> LabRun {
        let root = TempDir::new().unwrap();
        LabRun { dir: root.path().join("run"), root }
    }

    /// Prepares `quorate jepsen LINE FLAGS`. The flags may contain spaces.
    pub fn command(&self, line: &str, flags: &[&str]) -> Command {
        let mut command = Command::new(BINARY);
        command.arg("jepsen").args(line.split(' ')).args(flags);
        command.arg("--dir").arg(&self.dir).kill_on_drop(true);
        command.env_remove("ETCD");
        command.envs(std::env::var_os("QUORATE_ETCD").map(|path| ("ETCD", path)));
        command
    }

    pub async fn run(&self, line: &str, flags: &[&str]) -> CommandOutput {
        let result = tokio::time::timeout(RUN_TIMEOUT, self.command(line, flags).output()).await;
        result.expect("the run timed out").unwrap().into()
    }

    /// Like `run`. Asserts the exit code, and returns the results.
    pub async fn expect(&self, code: i32, line: &str, flags: &[&str]) -> Value {
        let output = self.run(line, flags).await;
        assert_eq!(output.code, code, "{output:?}");
        self.results()
    }

    /// Like `expect` with exit code 0, for a run of this many seconds. A busy machine may complete too few calls in
    /// that time, for example to show the anomaly of a negative control. So the time doubles until a run is
    /// conclusive, or [`CONTROL_TIMEOUT`] has passed.
    pub async fn expect_conclusive(&self, line: &str, mut seconds: u64) -> Value {
        let deadline = Instant::now() + CONTROL_TIMEOUT;
        loop {
            let output = self.run(line, &[&format!("--time={seconds}s")]).await;
            seconds *= 2;
            if output.code != 2 || Instant::now() + Duration::from_secs(seconds) > deadline {
                assert_eq!(output.code, 0, "{output:?}");
                return self.results();
            }
        }
    }

    /// Asserts that a command is rejected with a message before anything starts.
    pub async fn expect_rejection(&self, line: &str, text: &str) {
        let output = self.run(line, &[]).await;
        assert_eq!(output.code, 2, "{line}: {output:?}");
        assert!(output.stderr.contains(text), "{line}: {output:?}");
        assert!(!self.dir.exists(), "{line}");
    }

    /// Starts a run, and waits until an output file has more than this many bytes.
    pub async fn start(&self, line: &str, file: &str, bytes: u64) -> Process {
        let log = self.root.path().join("output");
        let process = Process::start(&mut self.command(line, &[]), &log).unwrap();
        let is_recorded = async || self.dir.join(file).metadata().is_ok_and(|it| it.len() > bytes);
        wait_until(file, STEP_TIMEOUT, is_recorded).await;
        process
    }

    /// Sends Ctrl-C to a run, asserts that it ends as inconclusive, and returns the results.
    pub async fn interrupt(&self, mut process: Process) -> Value {
        process.signal(Signal::INT).unwrap();
        let status = process.wait(STEP_TIMEOUT).await;
        assert_eq!(status.expect("the run did not exit").code(), Some(2));
        self.results()
    }

    /// The text of an output file.
    pub fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.join(name)).unwrap()
    }

    pub fn results(&self) -> Value {
        serde_json::from_str(&self.read("results.json")).unwrap()
    }
}

//! Runs every command in the guides to configuration and SQL, in order and against one
//! cluster, and compares its output with the page.
//!
//! A command ending in `&` runs in the background, must print what the page shows, and must not fail. A
//! missing program fails the test. The reader's own programs (a server, a proxy) are replaced by stubs.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_lab::process::Process;
use tokio::process::Command;

use crate::cli::{BINARY, Cli, REQUEST_TIMEOUT, run_to_completion};
use crate::harness::Cluster;
use crate::page::{ShownCommand, Step, inline_commands, masked, steps};

/// Each of these pages continues with the keys of the earlier ones.
const CONFIGURATION_PAGES: [&str; 4] = ["configuration", "programs", "flags", "coordination"];
const SQL_PAGE: &str = include_str!("../../docs/guide/sql.md");
/// Timeout for one command.
const STEP_TIMEOUT: Duration = REQUEST_TIMEOUT;
/// How long a command that must fail is repeated while it succeeds.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Exit codes of a killed command, as reported by the shell and by the harness.
const KILLED_EXIT_CODES: [i32; 2] = [137, -1];
/// Remarks in a page that trigger an action.
const OUTAGE_REMARK: &str = "no node answers from here on";
const RECOVERY_REMARK: &str = "they answer again";
/// Stubs for the programs other than `quorate` that the page assumes the reader has.
const PROGRAMS: [(&str, &str); 3] = [
    ("server", "echo \"listening, database $DB_HOST\"; exec sleep 600"),
    ("backup.sh", "echo saved"),
    ("bin/nginx", "echo \"nginx $*\""),
];

/// Simulates a reader at a terminal: a working directory, a cluster, and background commands.
struct DocRunner<'a> {
    cluster: &'a mut Cluster,
    dir: PathBuf,
    timeout: Duration,
    running: Vec<BackgroundCommand>,
    commands_run: usize,
}

/// A command running in the background.
struct BackgroundCommand {
    example: ShownCommand,
    process: Process,
    output: PathBuf,
}

impl<'a> DocRunner<'a> {
    fn new(cluster: &'a mut Cluster, name: &str, timeout: Duration) -> DocRunner<'a> {
        let dir = cluster.dir().join(name);
        std::fs::create_dir_all(dir.join("bin")).unwrap();
        std::os::unix::fs::symlink(BINARY, dir.join("bin/quorate")).unwrap();
        for (name, script) in PROGRAMS {
            write_script(&dir.join(name), script);
        }
        DocRunner { cluster, dir, timeout, running: Vec::new(), commands_run: 0 }
    }

    /// Runs all commands of a page. Fails at the first mismatch.
    async fn run_page(&mut self, page: &str) -> Result<(), String> {
        for step in steps(page)? {
            match step {
                Step::Comment(remark) if remark == OUTAGE_REMARK => self.cluster.signal_all("STOP"),
                Step::Comment(remark) if remark == RECOVERY_REMARK => {
                    self.cluster.signal_all("CONT");
                    self.cluster.ready().await;
                }
                Step::Comment(_) => {}
                Step::Command(example) => self.step(example).await?,
            }
        }
        self.check_background_commands().await
    }

    async fn step(&mut self, example: ShownCommand) -> Result<(), String> {
        if let Some(missing) = self.missing_program(&example).await {
            return Err(format!("line {}: {missing} is not installed", example.line));
        }
        self.commands_run += 1;
        if let Some(file) = example.file()
            && !self.dir.join(file).exists()
        {
            // The page shows the contents of one of the reader's files, so create it.
            let text = example.output.join("\n") + "\n";
            std::fs::write(self.dir.join(file), text).unwrap();
        }
        if example.is_background && example.output.is_empty() {
            let ShownCommand { line, text, .. } = example;
            return Err(format!("line {line}: expected output is missing: {text}"));
        }
        if example.is_background {
            self.start(example);
            return Ok(());
        }
        let deadline = Instant::now() + REJECTION_TIMEOUT;
        loop {
            let failure = match self.run(&example).await {
                Ok(()) => return Ok(()),
                Err(failure) => failure,
            };
            // A change that causes rejections takes a moment to reach every node.
            if !example.expects_error() || Instant::now() > deadline {
                return Err(failure);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn missing_program(&self, example: &ShownCommand) -> Option<String> {
        let word = example.text.split_whitespace().next()?.to_owned();
        let mut lookup = self.shell("command -v \"$1\"");
        lookup.args(["sh", &word]);
        (run_to_completion(lookup, b"").await.code != 0).then_some(word)
    }

    /// Runs a command to completion and compares its output.
    async fn run(&self, example: &ShownCommand) -> Result<(), String> {
        let ShownCommand { line, text, .. } = example;
        // Killing a shell leaves its children running, whereas `timeout` kills them all.
        let mut command = self.shell("exec timeout --signal=KILL \"$1\" sh -c \"$2\" 2>&1");
        let seconds = self.timeout.as_secs().max(1).to_string();
        command.args(["sh", &seconds, text]);
        if example.expects_error() {
            // A transient error is retried until the timeout.
            command.env_remove("QUORATE_TIMEOUT");
        }
        let result = run_to_completion(command, b"").await;
        if KILLED_EXIT_CODES.contains(&result.code) {
            return Err(format!("line {line}: timed out: {text}"));
        }
        if (result.code != 0) != example.expects_error() {
            let (code, actual) = (result.code, result.text());
            return Err(format!("line {line}: exit code {code}: {text}\n{actual}"));
        }
        compare(example, &result.text())
    }

    fn start(&mut self, example: ShownCommand) {
        let output = self.dir.join(format!("command-{}.out", self.commands_run));
        // In a group, so that its child processes are killed too.
        let process = Process::start_group(&mut self.shell(&example.text), &output).unwrap();
        self.running.push(BackgroundCommand { example, process, output });
    }

    /// Waits until each background command has printed its expected output. None may have failed.
    async fn check_background_commands(&mut self) -> Result<(), String> {
        for running in &mut self.running {
            let deadline = Instant::now() + self.timeout;
            loop {
                let actual = std::fs::read_to_string(&running.output).unwrap();
                let compared = compare(&running.example, &actual);
                let (line, text) = (running.example.line, &running.example.text);
                if let Some(status) = running.process.try_wait().unwrap()
                    && !status.success()
                {
                    return Err(format!("line {line}: {status}: {text}\n{actual}"));
                }
                match compared {
                    Ok(()) => break,
                    Err(failure) if Instant::now() > deadline => return Err(failure),
                    Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        }
        Ok(())
    }

    fn shell(&self, script: &str) -> Command {
        let mut shell = self.cluster.cli().program("sh");
        let path = std::env::var("PATH").unwrap_or_default();
        shell
            .args(["-c", script])
            .current_dir(&self.dir)
            .env("PATH", format!("{}/bin:{path}", self.dir.display()))
            .env("USER", "ann");
        shell
    }
}

/// Checks a command's output against the page.
fn compare(example: &ShownCommand, actual: &str) -> Result<(), String> {
    let expected = masked(&example.output.join("\n"));
    let got = masked(actual);
    if expected.is_empty() || expected == got {
        return Ok(());
    }
    let (expected, got) = (expected.join("\n"), got.join("\n"));
    Err(format!(
        "line {}: {}\nthe page shows:\n{expected}\nit prints:\n{got}",
        example.line, example.text
    ))
}

fn page(name: &str) -> String {
    std::fs::read_to_string(format!("docs/guide/{name}.md")).unwrap()
}

fn write_script(path: &Path, script: &str) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::write(path, format!("#!/bin/sh\n{script}\n")).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configuration_doc_examples_match_output() {
    let mut cluster = Cluster::start(3).await;
    let mut runner = DocRunner::new(&mut cluster, "reader", STEP_TIMEOUT);
    for name in CONFIGURATION_PAGES {
        let read = runner.run_page(&page(name)).await;
        read.unwrap_or_else(|failure| panic!("{name}: {failure}"));
    }
    assert!(runner.commands_run > 40, "{} commands were found", runner.commands_run);
    drop(runner);

    // Control: errors in a page are detected.
    let failure = [
        ("$ quorate get none", "exit code 3"),
        ("$ quorate scan ready\nready 1", "the page shows"),
        ("$ quorate put a b\nerror: no", "exit code 0"),
        ("$ quorate watch --from 1 &\nput a b", "line 2: exit status"),
        ("$ quorate watch &", "expected output is missing"),
        ("$ quorate watch", "timed out"),
        ("$ no-such-program get a", "is not installed"),
    ];
    for (index, (text, words)) in failure.into_iter().enumerate() {
        let timeout = match words {
            "timed out" => Duration::from_secs(1),
            _ => STEP_TIMEOUT,
        };
        let mut runner = DocRunner::new(&mut cluster, &format!("wrong-{index}"), timeout);
        let found = runner.run_page(&format!("```\n{text}\n```\n")).await;
        let found = found.expect_err(text);
        assert!(found.contains(words), "`{found}` lacks `{words}`");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sql_doc_examples_match_output() {
    let mut cluster = Cluster::start(1).await;
    let ran = run_doc_page(&mut cluster, "reader", SQL_PAGE).await;
    assert!(ran > 10, "{ran} commands were found");
}

/// Runs a page's commands in a new directory and checks that those it mentions exist. Returns how many ran.
pub async fn run_doc_page(cluster: &mut Cluster, dir: &str, page: &str) -> usize {
    let title = page.lines().next().unwrap_or_default();
    let mut runner = DocRunner::new(cluster, dir, STEP_TIMEOUT);
    let read = runner.run_page(page).await;
    read.unwrap_or_else(|failure| panic!("{title}: {failure}"));
    for (line, span) in inline_commands(page) {
        let checked = check_command_exists(&span).await;
        checked.unwrap_or_else(|failure| panic!("{title}: line {line}: {failure}"));
    }
    runner.commands_run
}

/// Returns the help of the longest command that is a prefix of `words`, and its length in words.
async fn find_help(words: &[&str]) -> Result<(String, usize), String> {
    let mut consumed = 0;
    let mut help = String::new();
    loop {
        if let Some(word) = words.get(consumed)
            && (consumed == 0 || lists_command(&help, word))
        {
            consumed += 1;
            let arguments = [&words[..consumed], &["--help"]].concat();
            let output = Cli::default().run(&arguments).await;
            if output.code != 0 {
                return Err(format!("no command `{}`", words[..consumed].join(" ")));
            }
            help = output.text();
            continue;
        }
        return Ok((help, consumed));
    }
}

/// Returns whether a help text lists a subcommand.
fn lists_command(help: &str, command: &str) -> bool {
    let listed = help
        .split_once("\nCommands:\n")
        .map_or("", |(_, rest)| rest.split_once("\n\n").map_or(rest, |parts| parts.0));
    listed.lines().any(|line| line.split_whitespace().next() == Some(command))
}

async fn check_command_exists(span: &str) -> Result<(), String> {
    let words: Vec<_> = span.split_whitespace().skip(1).collect();
    let (help, consumed) = find_help(&words).await?;
    let remaining = &words[consumed..];
    if let (true, Some(word)) = (help.contains("\nCommands:\n"), remaining.first()) {
        return Err(format!("no command `{word}` in `{span}`"));
    }
    let flags = remaining.iter().take_while(|word| **word != "--");
    for flag in flags.filter(|word| word.starts_with("--")) {
        let flag = flag.split('=').next().unwrap_or(flag);
        if !help.contains(flag) {
            return Err(format!("no flag `{flag}` in `{span}`"));
        }
    }
    Ok(())
}

#[tokio::test]
async fn commands_mentioned_in_doc_exist() {
    let named = inline_commands(&CONFIGURATION_PAGES.map(page).concat());
    assert!(named.len() > 15, "{named:?}");
    for (_, span) in named {
        check_command_exists(&span).await.unwrap();
    }
    for failure in ["quorate flog", "quorate config shew P", "quorate put K V --leese"] {
        check_command_exists(failure).await.expect_err(failure);
    }
}

//! Runs every command of the README, the getting-started guide and the consistency reference against
//! `quorate dev`, and compares its output with the page. The cluster uses free ports; `tests/first-start`
//! covers the default ones.

use std::time::{Duration, Instant};

use crate::cli::{BINARY, CommandOutput, REQUEST_TIMEOUT, run_to_completion};
use crate::dev::Dev;
use crate::page::{ShownCommand, Step, inline_commands, masked, steps};

/// Timeout for one command, and for a read to return what the page shows.
const STEP_TIMEOUT: Duration = REQUEST_TIMEOUT;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The commands that may appear outside a terminal session: they start the cluster, or this test.
const SETUP: [&str; 3] = ["cargo run -- dev", "quorate dev", "cargo test --workspace"];

/// A reader's second terminal, in the directory of a running `quorate dev`.
struct Terminal {
    dev: Dev,
    /// The earlier commands that change the shell's state.
    prelude: String,
}

impl Terminal {
    async fn open() -> Self {
        let dev = Dev::start("").await;
        let build = dev.dir.path().join("target/debug");
        std::fs::create_dir_all(&build).unwrap();
        std::os::unix::fs::symlink(BINARY, build.join("quorate")).unwrap();
        Self { dev, prelude: "PATH=$PWD/target/debug:$PATH; exec 2>&1\n".to_owned() }
    }

    async fn run(&self, command: &ShownCommand) -> CommandOutput {
        let script = format!("{}{}", self.prelude, command.text);
        let mut shell = self.dev.at(1).program("timeout");
        shell.arg(STEP_TIMEOUT.as_secs().to_string()).args(["sh", "-c", &script]);
        if command.expects_error() {
            // A transient error is retried until the timeout.
            shell.env_remove("QUORATE_TIMEOUT");
        }
        run_to_completion(shell, b"").await
    }

    /// Runs a command, and panics unless it behaves as the page shows.
    async fn follow(&mut self, command: &ShownCommand) {
        let shown = command.output.join("\n");
        if let Some(file) = command.file() {
            std::fs::write(self.dev.dir.path().join(file), &shown).unwrap();
        }
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let output = self.run(command).await;
            let actual = output.text();
            let matches = shown.trim().is_empty() || comparable(&shown) == comparable(&actual);
            if matches && (output.code != 0) == command.expects_error() {
                break;
            }
            // The page must also work when it is pasted, so only reads that it shows as lagging are repeated.
            let may_lag =
                ["--level stale", "moments later"].iter().any(|it| command.text.contains(it));
            assert!(
                may_lag && Instant::now() < deadline,
                "{command:#?}\nexits with {} and prints:\n{actual}",
                output.code
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if matches!(command.text.split(' ').next(), Some("alias" | "export" | "unset")) {
            self.prelude += &format!("{}\n", command.text);
        }
    }
}

/// Masks an output, and removes its hints, which depend on timing.
fn comparable(output: &str) -> Vec<String> {
    let mut lines = masked(output);
    lines.retain(|line| !line.starts_with("hint: "));
    lines
}

fn session_commands(page: &str) -> Vec<ShownCommand> {
    let commands = steps(page).unwrap().into_iter().filter_map(|step| match step {
        Step::Command(command) => Some(command),
        Step::Comment(_) => None,
    });
    commands.collect()
}

/// Returns the commands in a page's prose and `sh` blocks that none of its terminal sessions runs.
fn untested_commands(page: &str) -> Vec<String> {
    let tested = session_commands(page);
    let blocks = page.split("```").filter_map(|it| it.strip_prefix("sh\n"));
    blocks
        .flat_map(str::lines)
        .map(|line| line.split('#').next().unwrap().trim().to_owned())
        .chain(inline_commands(page).into_iter().map(|(_, span)| span))
        .filter(|line| !SETUP.contains(&line.as_str()))
        .filter(|line| !tested.iter().any(|it| it.text.starts_with(line.as_str())))
        .collect()
}

async fn follow_page(path: &str) {
    let page = std::fs::read_to_string(path).unwrap();
    let untested = untested_commands(&page);
    assert!(untested.is_empty(), "show these after a `$`: {untested:?}");
    let commands = session_commands(&page);
    assert!(commands.len() >= 10, "{commands:?}");
    let mut terminal = Terminal::open().await;
    for command in &commands {
        terminal.follow(command).await;
    }
    terminal.dev.stop().await;
}

#[tokio::test]
async fn readme_works_as_shown() {
    follow_page("README.md").await;
}

#[tokio::test]
async fn getting_started_works_as_shown() {
    follow_page("docs/guide/getting-started.md").await;
}

#[tokio::test]
async fn consistency_reference_works_as_shown() {
    follow_page("docs/reference/consistency.md").await;
}

#[test]
fn commands_outside_sessions_are_reported() {
    let page = "```sh\nquorate dev # start\nmake\n```\n`quorate get`, `quorate top`\n```\n$ quorate get a\n```";
    assert_eq!(untested_commands(page), ["make", "quorate top"]);
}

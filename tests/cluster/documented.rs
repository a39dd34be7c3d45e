//! Runs every command in `docs/guide/configuration.md` and `docs/guide/sql.md`, in order and against one
//! cluster, and compares its output with the page.
//!
//! A command ending in `&` runs in the background, must print what the page shows, and must not fail. A
//! missing program fails the test. The reader's own programs (a server, a proxy) are replaced by stubs.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::{Signal, kill_process_group};
use tokio::process::{Child, Command};

use crate::harness::{BINARY, Cluster, finish, process_id, program};
use crate::page::{Shown, Step, masked, named_commands, steps};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/guide/configuration.md");
const SQL_PAGE: &str = include_str!("../../docs/guide/sql.md");
/// Timeout for one command, allowing for a busy machine.
const STEP_MAX: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(20);
/// Exit codes of a killed command, as reported by the shell and by the harness.
const KILLED: [i32; 2] = [137, -1];
/// Remarks in a page that trigger an action.
const CUT: &str = "no node answers from here on";
const HEALED: &str = "they answer again";
/// Stubs for the programs other than `quorate` that the page assumes the reader has.
const PROGRAMS: [(&str, &str); 3] = [
    (
        "server",
        "echo \"listening, database $DB_HOST\"; exec sleep 600",
    ),
    ("backup.sh", "echo saved"),
    ("bin/nginx", "echo \"nginx $*\""),
];

/// Simulates a reader at a terminal: a working directory, a cluster, and background commands.
struct Reader<'a> {
    cluster: &'a mut Cluster,
    folder: PathBuf,
    patience: Duration,
    running: Vec<Running>,
    ran: usize,
}

/// A command running in the background.
struct Running {
    shown: Shown,
    child: Child,
    output: PathBuf,
}

impl Drop for Running {
    fn drop(&mut self) {
        // Kill its child processes too.
        if let Some(pid) = self.child.id() {
            let _ = kill_process_group(process_id(pid), Signal::KILL);
        }
    }
}

impl<'a> Reader<'a> {
    fn new(cluster: &'a mut Cluster, name: &str, patience: Duration) -> Reader<'a> {
        let folder = cluster.dir().join(name);
        std::fs::create_dir_all(folder.join("bin")).unwrap();
        std::os::unix::fs::symlink(BINARY, folder.join("bin/quorate")).unwrap();
        for (name, script) in PROGRAMS {
            script_at(&folder.join(name), script);
        }
        Reader {
            cluster,
            folder,
            patience,
            running: Vec::new(),
            ran: 0,
        }
    }

    /// Runs all commands of a page. Fails at the first mismatch.
    async fn read(&mut self, page: &str) -> Result<(), String> {
        for step in steps(page)? {
            match step {
                Step::Remark(remark) if remark == CUT => self.signal_all("STOP"),
                Step::Remark(remark) if remark == HEALED => {
                    self.signal_all("CONT");
                    self.cluster.ready().await;
                }
                Step::Remark(_) => {}
                Step::Command(shown) => self.step(shown).await?,
            }
        }
        self.look_at_what_runs().await
    }

    fn signal_all(&mut self, name: &str) {
        for id in self.cluster.ids() {
            self.cluster.node(id).signal(name);
        }
    }

    async fn step(&mut self, shown: Shown) -> Result<(), String> {
        if let Some(missing) = self.missing_program(&shown).await {
            return Err(format!("line {}: {missing} is not installed", shown.line));
        }
        self.ran += 1;
        if let Some(file) = shown.file()
            && !self.folder.join(file).exists()
        {
            // The page shows the contents of one of the reader's files, so create it.
            let text = shown.output.join("\n") + "\n";
            std::fs::write(self.folder.join(file), text).unwrap();
        }
        if shown.runs_on && shown.output.is_empty() {
            let Shown { line, text, .. } = shown;
            return Err(format!("line {line}: expected output is missing: {text}"));
        }
        if shown.runs_on {
            self.start(shown);
            return Ok(());
        }
        let deadline = Instant::now() + self.patience;
        loop {
            let wrong = match self.run(&shown).await {
                Ok(()) => return Ok(()),
                Err(wrong) => wrong,
            };
            // A change that causes rejections takes a moment to reach every node.
            if !shown.is_refused() || Instant::now() > deadline {
                return Err(wrong);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn missing_program(&self, shown: &Shown) -> Option<String> {
        let word = shown.text.split_whitespace().next()?.to_owned();
        let mut look = self.shell("command -v \"$1\"");
        look.args(["sh", &word]);
        (finish(look, b"").await.code != 0).then_some(word)
    }

    /// Runs a command to completion and compares its output.
    async fn run(&self, shown: &Shown) -> Result<(), String> {
        let Shown { line, text, .. } = shown;
        // Killing a shell leaves its children running, whereas `timeout` kills them all.
        let mut command = self.shell("exec timeout --signal=KILL \"$1\" sh -c \"$2\" 2>&1");
        let seconds = self.patience.as_secs().max(1).to_string();
        command.args(["sh", &seconds, text]);
        let ran = finish(command, b"").await;
        if KILLED.contains(&ran.code) {
            return Err(format!("line {line}: timed out: {text}"));
        }
        if (ran.code != 0) != shown.is_refused() {
            let (code, said) = (ran.code, ran.text());
            return Err(format!("line {line}: exit code {code}: {text}\n{said}"));
        }
        compare(shown, &ran.text())
    }

    fn start(&mut self, shown: Shown) {
        let output = self.folder.join(format!("line-{}.out", shown.line));
        let file = File::create(&output).unwrap();
        let mut command = self.shell(&format!("exec 2>&1; {}", shown.text));
        command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(file)
            .stderr(Stdio::null());
        let child = command.spawn().unwrap();
        self.running.push(Running {
            shown,
            child,
            output,
        });
    }

    /// Waits until each background command has printed its expected output. None may have failed.
    async fn look_at_what_runs(&mut self) -> Result<(), String> {
        for running in &mut self.running {
            let deadline = Instant::now() + self.patience;
            loop {
                let said = std::fs::read_to_string(&running.output).unwrap();
                let compared = compare(&running.shown, &said);
                let (line, text) = (running.shown.line, &running.shown.text);
                if let Some(status) = running.child.try_wait().unwrap()
                    && !status.success()
                {
                    return Err(format!("line {line}: {status}: {text}\n{said}"));
                }
                match compared {
                    Ok(()) => break,
                    Err(wrong) if Instant::now() > deadline => return Err(wrong),
                    Err(_) => tokio::time::sleep(POLL).await,
                }
            }
        }
        Ok(())
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = self.cluster.command();
        let mut shell = Command::new("sh");
        for (name, value) in command.as_std_mut().get_envs() {
            match value {
                Some(value) => shell.env(name, value),
                None => shell.env_remove(name),
            };
        }
        let path = std::env::var("PATH").unwrap_or_default();
        shell
            .args(["-c", script])
            .current_dir(&self.folder)
            .env("PATH", format!("{}/bin:{path}", self.folder.display()))
            .env("USER", "ann")
            .kill_on_drop(true);
        shell
    }
}

/// Checks a command's output against the page.
fn compare(shown: &Shown, said: &str) -> Result<(), String> {
    let wanted = masked(&shown.output.join("\n"));
    let got = masked(said);
    if wanted.is_empty() || wanted == got {
        return Ok(());
    }
    let (wanted, got) = (wanted.join("\n"), got.join("\n"));
    Err(format!(
        "line {}: {}\nthe page shows:\n{wanted}\nit prints:\n{got}",
        shown.line, shown.text
    ))
}

fn page() -> String {
    std::fs::read_to_string(PAGE).unwrap()
}

fn script_at(path: &Path, script: &str) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::write(path, format!("#!/bin/sh\n{script}\n")).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_of_the_page_does_what_the_page_shows() {
    let mut cluster = Cluster::start(3).await;
    let mut reader = Reader::new(&mut cluster, "reader", STEP_MAX);
    let read = reader.read(&page()).await;
    read.unwrap_or_else(|wrong| panic!("{wrong}"));
    assert!(reader.ran > 40, "{} commands were found", reader.ran);
    drop(reader);

    // Control: errors in a page are detected.
    let wrong = [
        ("$ quorate get none", "exit code 3"),
        ("$ quorate scan ready\nready 1", "the page shows"),
        ("$ quorate put a b\nerror: no", "exit code 0"),
        ("$ quorate watch --from 1 &\nput a b", "line 2: exit status"),
        ("$ quorate watch &", "expected output is missing"),
        ("$ quorate watch", "timed out"),
        ("$ no-such-program get a", "is not installed"),
    ];
    for (at, (text, words)) in wrong.into_iter().enumerate() {
        let patience = match words {
            "timed out" => Duration::from_secs(1),
            _ => STEP_MAX,
        };
        let mut reader = Reader::new(&mut cluster, &format!("wrong-{at}"), patience);
        let found = reader.read(&format!("```\n{text}\n```\n")).await;
        let found = found.expect_err(text);
        assert!(found.contains(words), "`{found}` lacks `{words}`");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_query_of_the_page_on_sql_gives_what_the_page_shows() {
    let mut cluster = Cluster::start(1).await;
    let ran = follow(&mut cluster, "reader", SQL_PAGE).await;
    assert!(ran > 10, "{ran} commands were found");
}

/// Runs a page's commands in a new directory and checks that those it mentions exist. Returns how many ran.
pub async fn follow(cluster: &mut Cluster, folder: &str, page: &str) -> usize {
    let title = page.lines().next().unwrap_or_default();
    let mut reader = Reader::new(cluster, folder, STEP_MAX);
    let read = reader.read(page).await;
    read.unwrap_or_else(|wrong| panic!("{title}: {wrong}"));
    for (line, span) in named_commands(page) {
        let checked = check_named(&span).await;
        checked.unwrap_or_else(|wrong| panic!("{title}: line {line}: {wrong}"));
    }
    reader.ran
}

/// Returns the help of the longest command that is a prefix of `words`, and its length in words.
async fn help_of(words: &[&str]) -> Result<(String, usize), String> {
    let mut taken = 0;
    let mut help = String::new();
    loop {
        if let Some(word) = words.get(taken)
            && (taken == 0 || lists(&help, word))
        {
            taken += 1;
            let mut command = program();
            command.args(&words[..taken]).arg("--help");
            let ran = finish(command, b"").await;
            if ran.code != 0 {
                return Err(format!("no command `{}`", words[..taken].join(" ")));
            }
            help = ran.text();
            continue;
        }
        return Ok((help, taken));
    }
}

/// Returns whether a help text lists a subcommand.
fn lists(help: &str, command: &str) -> bool {
    let listed = help.split_once("\nCommands:\n").map_or("", |(_, rest)| {
        rest.split_once("\n\n").map_or(rest, |it| it.0)
    });
    listed
        .lines()
        .any(|line| line.split_whitespace().next() == Some(command))
}

async fn check_named(span: &str) -> Result<(), String> {
    let words: Vec<_> = span.split_whitespace().skip(1).collect();
    let (help, taken) = help_of(&words).await?;
    let more = &words[taken..];
    if let (true, Some(word)) = (help.contains("\nCommands:\n"), more.first()) {
        return Err(format!("no command `{word}` in `{span}`"));
    }
    let flags = more.iter().take_while(|word| **word != "--");
    for flag in flags.filter(|word| word.starts_with("--")) {
        let flag = flag.split('=').next().unwrap_or(flag);
        if !help.contains(flag) {
            return Err(format!("no flag `{flag}` in `{span}`"));
        }
    }
    Ok(())
}

#[tokio::test]
async fn every_command_that_the_page_names_is_one() {
    let named = named_commands(&page());
    assert!(named.len() > 15, "{named:?}");
    for (line, span) in named {
        check_named(&span)
            .await
            .unwrap_or_else(|wrong| panic!("line {line}: {wrong}"));
    }
    for wrong in [
        "quorate flog",
        "quorate config shew P",
        "quorate put K V --leese",
    ] {
        check_named(wrong).await.expect_err(wrong);
    }
}

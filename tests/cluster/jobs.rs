//! Programs run by `lock` and `exec`: they receive signals and can read from the terminal, and their
//! descendants exit with them, whatever happens to the command or the lock.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};

use crate::harness::{Cluster, finish, signal, wait_until};

/// Only detects hangs. It is far below [`NEVER_KILL`], so a program that is killed late fails the test.
const ENDED_MAX: Duration = Duration::from_secs(60);
const NEVER_KILL: [&str; 2] = ["--kill-after", "10m"];
/// Starts a process in the background and one in a process group of its own, as shells with job
/// control do, and records their PIDs.
const SCRIPT: &str = "sleep 600 & echo $! >> pids; timeout 700 sleep 600 & echo $! >> pids;";

fn pids(cluster: &Cluster) -> Vec<u32> {
    let text = std::fs::read_to_string(cluster.dir().join("pids")).unwrap_or_default();
    text.lines().map(|line| line.parse().unwrap()).collect()
}

fn is_running(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"));
    stat.is_ok_and(|stat| !stat.rsplit_once(')').unwrap().1.starts_with(" Z"))
}

async fn all_ended(pids: &[u32]) {
    wait_until("all processes to exit", ENDED_MAX, async || {
        !pids.iter().any(|pid| is_running(*pid))
    })
    .await;
}

/// Returns the command `WRAPPER ARGUMENTS quorate`, with the environment of a client of the cluster.
fn wrapped(cluster: &Cluster, wrapper: &str, arguments: &[&str]) -> Command {
    let quorate = cluster.command();
    let quorate = quorate.as_std();
    let mut command = Command::new(wrapper);
    command.args(arguments).arg(quorate.get_program());
    for (name, value) in quorate.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command.kill_on_drop(true);
    command
}

/// Starts one node, with the keyspace `jobs` for locks.
async fn start_cluster() -> Cluster {
    let cluster = Cluster::start(1).await;
    let create = "keyspace create jobs --mode strong --replication 1";
    cluster.typed(0, create).await;
    cluster
}

/// Runs `quorate ARGUMENTS -- sh -c SCRIPT`, and waits until it has started `count` processes.
async fn start(cluster: &Cluster, arguments: &[&str], script: &str, count: usize) -> Child {
    // Under `nohup` this process ignores SIGHUP. The command would inherit that, and by design
    // keep ignoring it.
    let mut command = wrapped(cluster, "env", &["--default-signal"]);
    command.args(arguments).args(["--", "sh", "-c", script]);
    command.current_dir(cluster.dir()).stdout(Stdio::piped());
    let child = command.spawn().unwrap();
    started(cluster, count).await;
    child
}

async fn started(cluster: &Cluster, count: usize) {
    wait_until(
        "the processes to start",
        Duration::from_secs(20),
        async || pids(cluster).len() >= count,
    )
    .await;
}

async fn code(child: Child) -> (i32, String) {
    let ended = tokio::time::timeout(ENDED_MAX, child.wait_with_output());
    let output = ended.await.expect("the command timed out").unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    (output.status.code().unwrap_or(-1), text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_of_a_program_ends_with_its_command_and_its_lock() {
    let cluster = start_cluster().await;
    let lock = [
        "lock",
        "job",
        "--ttl",
        "3s",
        "--wait",
        "30s",
        "--keyspace",
        "jobs",
    ];
    what_does_not_end_is_killed(&cluster, &lock).await;
    let lock = [&lock[..], &NEVER_KILL].concat();
    signals_are_passed_on(&cluster, &lock).await;
    an_ignored_sighup_stays_ignored(&cluster, &lock).await;
    the_lock_is_taken_away(&cluster, &lock).await;
    the_command_stands_still(&cluster, &lock).await;
    the_command_is_killed(&cluster, &lock).await;
    what_is_left_behind_ends(&cluster, &lock).await;
    a_restart_ends_the_old_one(&cluster).await;
}

async fn signals_are_passed_on(cluster: &Cluster, lock: &[&str]) {
    for (name, number) in [("TERM", 15), ("INT", 2), ("HUP", 1)] {
        let trap = format!("trap 'echo told; exit 9' {name}; {SCRIPT} wait");
        let before = pids(cluster).len();
        let child = start(cluster, lock, &trap, before + 2).await;
        signal(child.id().unwrap(), name);
        assert_eq!(code(child).await, (9, "told\n".to_owned()), "{name}");
        all_ended(&pids(cluster)).await;
        let free = cluster.run(&["get", "job", "--keyspace", "jobs"]).await;
        assert_eq!(free.code, 3, "the lock must be released: {free:?}");

        let before = pids(cluster).len();
        let child = start(cluster, lock, &format!("{SCRIPT} wait"), before + 2).await;
        signal(child.id().unwrap(), name);
        assert_eq!(code(child).await.0, 128 + number, "{name}");
        all_ended(&pids(cluster)).await;
    }
}

async fn an_ignored_sighup_stays_ignored(cluster: &Cluster, lock: &[&str]) {
    let mut command = wrapped(cluster, "env", &["--ignore-signal=HUP"]);
    let script = "kill -HUP $$; echo survived";
    command.args(lock).args(["--", "sh", "-c", script]);
    let ran = finish(command, b"").await;
    assert_eq!((ran.code, ran.text().as_str()), (0, "survived"), "{ran:?}");
}

async fn what_does_not_end_is_killed(cluster: &Cluster, lock: &[&str]) {
    let lock = [lock, &["--kill-after", "500ms"]].concat();
    let deaf = format!("trap '' TERM; {SCRIPT} wait");
    let before = pids(cluster).len();
    let child = start(cluster, &lock, &deaf, before + 2).await;
    signal(child.id().unwrap(), "TERM");
    assert_eq!(code(child).await.0, 128 + 9);
    all_ended(&pids(cluster)).await;
}

async fn the_lock_is_taken_away(cluster: &Cluster, lock: &[&str]) {
    let before = pids(cluster).len();
    let child = start(cluster, lock, &format!("{SCRIPT} wait"), before + 2).await;
    cluster
        .expect(0, &["delete", "job", "--keyspace", "jobs"])
        .await;
    assert_eq!(code(child).await.0, 4);
    all_ended(&pids(cluster)).await;
}

/// The lease is not renewed while the command is suspended, so its children must be stopped.
async fn the_command_stands_still(cluster: &Cluster, lock: &[&str]) {
    let before = pids(cluster).len();
    let child = start(cluster, lock, &format!("{SCRIPT} wait"), before + 2).await;
    signal(child.id().unwrap(), "STOP");
    all_ended(&pids(cluster)).await;
    signal(child.id().unwrap(), "CONT");
    assert_eq!(code(child).await.0, 4);
}

async fn the_command_is_killed(cluster: &Cluster, lock: &[&str]) {
    let before = pids(cluster).len();
    let mut child = start(cluster, lock, &format!("{SCRIPT} wait"), before + 2).await;
    child.kill().await.unwrap();
    all_ended(&pids(cluster)).await;
}

async fn what_is_left_behind_ends(cluster: &Cluster, lock: &[&str]) {
    let before = pids(cluster).len();
    let daemon = "setsid sleep 600 > /dev/null 2>&1 & echo $! > daemon; sleep 0.5; exit 5";
    let child = start(cluster, lock, &format!("{SCRIPT} {daemon}"), before + 2).await;
    assert_eq!(code(child).await.0, 5);
    assert!(!pids(cluster).into_iter().any(is_running));
    let daemon = std::fs::read_to_string(cluster.dir().join("daemon")).unwrap();
    let daemon: u32 = daemon.trim().parse().unwrap();
    assert!(
        is_running(daemon),
        "a process in its own session must survive"
    );
    signal(daemon, "KILL");
}

async fn a_restart_ends_the_old_one(cluster: &Cluster) {
    cluster.expect(0, &["put", "app/level", "1"]).await;
    let exec = [&["exec", "--prefix", "app/", "--restart"][..], &NEVER_KILL].concat();
    let before = pids(cluster).len();
    let child = start(cluster, &exec, &format!("{SCRIPT} wait"), before + 2).await;
    let old = pids(cluster);
    cluster.expect(0, &["put", "app/level", "2"]).await;
    started(cluster, before + 4).await;
    assert!(
        !old.into_iter().any(is_running),
        "the old processes are still running"
    );
    signal(child.id().unwrap(), "TERM");
    assert_eq!(code(child).await.0, 0, "expected a clean exit on SIGTERM");
    all_ended(&pids(cluster)).await;
}

/// Types a line and Ctrl-C at a pseudo-terminal, then prints the interrupt count and the exit code.
const TERMINAL: &str = r#"
import os, pty, signal, sys
pid, terminal = pty.fork()
if pid == 0:
    # A shell that was started with a signal ignored cannot trap it.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.execvp(sys.argv[1], sys.argv[1:])
def until(text):
    seen = b""
    while text not in seen:
        seen += os.read(terminal, 1024)
    return seen
until(b"ready")
os.write(terminal, b"hello\n")
until(b"got hello")
os.write(terminal, b"\x03")
seen = until(b"end")
code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
print(seen.count(b"interrupted"), code)
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python"]
async fn a_terminal_is_shared() {
    let python = crate::tools::python("pty");
    let cluster = start_cluster().await;
    // The process that echoes the input is ready to be interrupted once it has done so.
    let script = "trap 'echo interrupted' INT; echo ready; read line; \
                  sh -c \"echo got $line; exec sleep 600\"; sleep 1; echo end; exit 3";
    let mut command = wrapped(&cluster, &python, &["-c", TERMINAL]);
    command.args([
        "lock",
        "tty",
        "--keyspace",
        "jobs",
        "--",
        "sh",
        "-c",
        script,
    ]);
    let ran = finish(command, b"").await;
    assert_eq!((ran.code, ran.text().as_str()), (0, "1 3"), "{ran:?}");
}

/// A process that enters a container (`docker exec`) has a session with no ID in that PID namespace.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_container_is_entered() {
    let enter = ["--pid", "--fork", "--mount-proc"];
    let probe = [&enter[..], &["true"]].concat();
    crate::tools::require("unshare", &probe, "root, to create PID namespaces");
    let cluster = start_cluster().await;
    let mut command = wrapped(&cluster, "unshare", &enter);
    command.args(["lock", "job", "--keyspace", "jobs"]);
    command.args(NEVER_KILL);
    command.args(["--", "sh", "-c", "sleep 600 & exit 5"]);
    let ran = finish(command, b"").await;
    assert_eq!(ran.code, 5, "{ran:?}");
}

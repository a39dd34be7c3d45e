//! Programs run by `lock` and `exec`: they receive signals and can read from the terminal, and their
//! descendants exit with them, whatever happens to the command or the lock.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};

use crate::cli::{BINARY, run_to_completion};
use crate::harness::{Cluster, signal, wait_until};

/// Only detects hangs. It is far below [`NEVER_KILL`], so a program that is killed late fails the test.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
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

async fn wait_for_all_to_exit(pids: &[u32]) {
    wait_until("all processes to exit", EXIT_TIMEOUT, async || {
        !pids.iter().any(|pid| is_running(*pid))
    })
    .await;
}

/// Returns the command `WRAPPER ARGUMENTS quorate`, with the environment of a client of the cluster.
fn wrapped(cluster: &Cluster, wrapper: &str, arguments: &[&str]) -> Command {
    let mut command = cluster.cli().program(wrapper);
    command.args(arguments).arg(BINARY);
    command
}

/// Starts one node, with the keyspace `jobs` for locks.
async fn start_cluster() -> Cluster {
    let cluster = Cluster::start(1).await;
    let create = "keyspace create jobs --mode strong --replication 1";
    cluster.expect(0, create).await;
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
    wait_for_pids(cluster, count).await;
    child
}

async fn wait_for_pids(cluster: &Cluster, count: usize) {
    wait_until("the processes to start", Duration::from_secs(20), async || {
        pids(cluster).len() >= count
    })
    .await;
}

async fn wait_for_output(child: Child) -> (i32, String) {
    let ended = tokio::time::timeout(EXIT_TIMEOUT, child.wait_with_output());
    let output = ended.await.expect("the command timed out").unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    (output.status.code().unwrap_or(-1), text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn child_processes_exit_with_command_and_lock() {
    let cluster = start_cluster().await;
    let lock = ["lock", "job", "--ttl", "3s", "--wait", "30s", "--keyspace", "jobs"];
    unresponsive_child_is_killed(&cluster, &lock).await;
    let lock = [&lock[..], &NEVER_KILL].concat();
    signals_are_forwarded(&cluster, &lock).await;
    an_ignored_sighup_stays_ignored(&cluster, &lock).await;
    losing_lock_stops_children(&cluster, &lock).await;
    suspending_command_stops_children(&cluster, &lock).await;
    killing_command_stops_children(&cluster, &lock).await;
    orphans_are_stopped(&cluster, &lock).await;
    restart_stops_previous_child(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs ps"]
async fn a_node_and_a_lock_work_with_the_portable_fallbacks() {
    let mut cluster = start_cluster().await;
    cluster.node(1).kill();
    cluster.node(1).start_portable();
    cluster.ready().await;
    let lock = |name: &str, signals: &str, script: &str| {
        let mut command = wrapped(&cluster, "env", &[signals]);
        command.env(quorate_platform::PORTABLE_VARIABLE, "1");
        command.args(["lock", name, "--keyspace", "jobs", "--", "sh", "-c", script]);
        command.current_dir(cluster.dir()).spawn().unwrap()
    };
    let under_nohup = lock("nohup", "--ignore-signal=HUP", "kill -HUP $$; exit 9");
    assert_eq!(wait_for_output(under_nohup).await.0, 9);
    for (name, code) in [("TERM", 143), ("KILL", -1)] {
        let before = pids(&cluster).len();
        let child = lock(name, "--default-signal", "sleep 90 & echo $! >> pids; wait");
        wait_for_pids(&cluster, before + 1).await;
        signal(child.id().unwrap(), name);
        assert_eq!(wait_for_output(child).await.0, code, "{name}");
        wait_for_all_to_exit(&pids(&cluster)).await;
    }
}

async fn signals_are_forwarded(cluster: &Cluster, lock: &[&str]) {
    for (name, number) in [("TERM", 15), ("INT", 2), ("HUP", 1)] {
        let trap = format!("trap 'echo told; exit 9' {name}; {SCRIPT} wait");
        let before = pids(cluster).len();
        let child = start(cluster, lock, &trap, before + 2).await;
        signal(child.id().unwrap(), name);
        assert_eq!(wait_for_output(child).await, (9, "told\n".to_owned()), "{name}");
        wait_for_all_to_exit(&pids(cluster)).await;
        let free = cluster.run("get job --keyspace jobs").await;
        assert_eq!(free.code, 3, "the lock must be released: {free:?}");

        let before = pids(cluster).len();
        let child = start(cluster, lock, &format!("{SCRIPT} wait"), before + 2).await;
        signal(child.id().unwrap(), name);
        assert_eq!(wait_for_output(child).await.0, 128 + number, "{name}");
        wait_for_all_to_exit(&pids(cluster)).await;
    }
}

async fn an_ignored_sighup_stays_ignored(cluster: &Cluster, lock: &[&str]) {
    let mut command = wrapped(cluster, "env", &["--ignore-signal=HUP"]);
    let script = "kill -HUP $$; echo survived";
    command.args(lock).args(["--", "sh", "-c", script]);
    let output = run_to_completion(command, b"").await;
    assert_eq!((output.code, output.text().as_str()), (0, "survived"), "{output:?}");
}

async fn unresponsive_child_is_killed(cluster: &Cluster, lock: &[&str]) {
    let lock = [lock, &["--kill-after", "500ms"]].concat();
    let ignores_term = format!("trap '' TERM; {SCRIPT} wait");
    let before = pids(cluster).len();
    let child = start(cluster, &lock, &ignores_term, before + 2).await;
    signal(child.id().unwrap(), "TERM");
    assert_eq!(wait_for_output(child).await.0, 128 + 9);
    wait_for_all_to_exit(&pids(cluster)).await;
}

async fn losing_lock_stops_children(cluster: &Cluster, lock: &[&str]) {
    let before = pids(cluster).len();
    let child = start(cluster, lock, &format!("{SCRIPT} wait"), before + 2).await;
    cluster.expect(0, "delete job --keyspace jobs").await;
    assert_eq!(wait_for_output(child).await.0, 4);
    wait_for_all_to_exit(&pids(cluster)).await;
}

/// The lease is not renewed while the command is suspended, so its children must be stopped.
async fn suspending_command_stops_children(cluster: &Cluster, lock: &[&str]) {
    let before = pids(cluster).len();
    let child = start(cluster, lock, &format!("{SCRIPT} wait"), before + 2).await;
    signal(child.id().unwrap(), "STOP");
    wait_for_all_to_exit(&pids(cluster)).await;
    signal(child.id().unwrap(), "CONT");
    assert_eq!(wait_for_output(child).await.0, 4);
}

async fn killing_command_stops_children(cluster: &Cluster, lock: &[&str]) {
    let before = pids(cluster).len();
    let mut child = start(cluster, lock, &format!("{SCRIPT} wait"), before + 2).await;
    child.kill().await.unwrap();
    wait_for_all_to_exit(&pids(cluster)).await;
}

async fn orphans_are_stopped(cluster: &Cluster, lock: &[&str]) {
    let before = pids(cluster).len();
    let daemon = "setsid sleep 600 > /dev/null 2>&1 & echo $! > daemon; sleep 0.5; exit 5";
    let child = start(cluster, lock, &format!("{SCRIPT} {daemon}"), before + 2).await;
    assert_eq!(wait_for_output(child).await.0, 5);
    assert!(!pids(cluster).into_iter().any(is_running));
    let daemon = std::fs::read_to_string(cluster.dir().join("daemon")).unwrap();
    let daemon: u32 = daemon.trim().parse().unwrap();
    assert!(is_running(daemon), "a process in its own session must survive");
    signal(daemon, "KILL");
}

async fn restart_stops_previous_child(cluster: &Cluster) {
    cluster.expect(0, "put app/level 1").await;
    let exec = [&["exec", "--prefix", "app/", "--restart"][..], &NEVER_KILL].concat();
    let before = pids(cluster).len();
    let child = start(cluster, &exec, &format!("{SCRIPT} wait"), before + 2).await;
    let old = pids(cluster);
    cluster.expect(0, "put app/level 2").await;
    wait_for_pids(cluster, before + 4).await;
    assert!(!old.into_iter().any(is_running), "the old processes are still running");
    signal(child.id().unwrap(), "TERM");
    assert_eq!(wait_for_output(child).await.0, 0, "expected a clean exit on SIGTERM");
    wait_for_all_to_exit(&pids(cluster)).await;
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
async fn child_shares_terminal() {
    let python = crate::tools::python("pty");
    let cluster = start_cluster().await;
    // The process that echoes the input is ready to be interrupted once it has done so.
    let script = "trap 'echo interrupted' INT; echo ready; read line; \
                  sh -c \"echo got $line; exec sleep 600\"; sleep 1; echo end; exit 3";
    let mut command = wrapped(&cluster, &python, &["-c", TERMINAL]);
    command.args(["lock", "tty", "--keyspace", "jobs", "--", "sh", "-c", script]);
    let output = run_to_completion(command, b"").await;
    assert_eq!((output.code, output.text().as_str()), (0, "1 3"), "{output:?}");
}

/// A process that enters a container (`docker exec`) has a session with no ID in that PID namespace.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn lock_works_in_pid_namespace() {
    let enter = ["--pid", "--fork", "--mount-proc"];
    let probe = [&enter[..], &["true"]].concat();
    crate::tools::require("unshare", &probe, "root, to create PID namespaces");
    let cluster = start_cluster().await;
    let mut command = wrapped(&cluster, "unshare", &enter);
    command.args(["lock", "job", "--keyspace", "jobs"]);
    command.args(NEVER_KILL);
    command.args(["--", "sh", "-c", "sleep 600 & exit 5"]);
    let output = run_to_completion(command, b"").await;
    assert_eq!(output.code, 5, "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_sets_unsafe_variables_only_if_allowed() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "put e/port 80").await;
    cluster.expect(0, "put e/ld/audit_example x").await;
    let exec = "exec --prefix e/ --pristine";
    let guarded = cluster.expect(0, &format!("{exec} -- env")).await;
    assert_eq!(guarded.text(), "PORT=80");
    let option = "--allow-variable LD_AUDIT_EXAMPLE";
    assert!(guarded.stderr.contains(option), "{guarded:?}");
    let line = format!("{exec} {option} -- env");
    let allowed = cluster.expect(0, &line).await;
    assert_eq!(allowed.text(), "LD_AUDIT_EXAMPLE=x\nPORT=80");
}

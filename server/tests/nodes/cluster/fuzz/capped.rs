//! Runs a test in a child process with limits on its memory and CPU time. Running out of memory or
//! stack aborts a process, so a test cannot observe either in its own.

use std::process::{Command, Output};

/// Maximum size of the child's heap and thread stacks.
const MEMORY_MAX_KIB: u64 = 768 << 10;
/// Maximum CPU time of the child per seed. Unlike a timeout, it does not depend on the machine's load.
const CPU_MAX_SECONDS: u64 = 120;
/// Set in the child.
const CHILD_VARIABLE: &str = "QUORATE_FUZZ_CAPPED";

/// In the child, runs `test` and returns `None`. Otherwise runs the current test again in a child.
fn run_in_child(test: impl FnOnce()) -> Option<Output> {
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        test();
        return None;
    }
    let seeds = std::env::var("QUORATE_FUZZ").map_or(1, |text| text.parse::<u64>().unwrap());
    let cpu_seconds = CPU_MAX_SECONDS * seeds;
    let limits = format!("ulimit -c 0 && ulimit -d {MEMORY_MAX_KIB} && ulimit -t {cpu_seconds}");
    let mut child = Command::new("sh");
    child.args(["-c", &format!("{limits} && exec \"$0\" \"$@\"")]);
    child.arg(std::env::current_exe().unwrap());
    child.args([std::thread::current().name().unwrap(), "--exact", "--nocapture"]);
    Some(child.env(CHILD_VARIABLE, "1").output().unwrap())
}

/// Runs the body of the current test under the limits.
pub fn capped(test: impl FnOnce()) {
    let Some(output) = run_in_child(test) else {
        return;
    };
    let (stdout, stderr) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    println!("{stdout}{stderr}");
    assert!(output.status.success(), "{}", output.status);
    assert!(stdout.contains("1 passed"), "the child ran no test");
}

/// The negative control. Other systems do not apply the limit to mapped memory.
#[test]
#[cfg(target_os = "linux")]
fn exceeding_the_memory_limit_is_noticed() {
    let allocate = || drop(std::hint::black_box(vec![0_u8; 1 << 30]));
    if let Some(output) = run_in_child(allocate) {
        assert!(!output.status.success());
        assert!(String::from_utf8_lossy(&output.stderr).contains("memory allocation"));
    }
}

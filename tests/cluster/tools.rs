//! External programs for the tests marked `#[ignore = "needs …"]`. A missing one fails the test.

use std::process::Command;

/// Returns the standard output of a command that checks for a tool.
///
/// Panics with `requirement` if the command cannot be run or fails.
pub fn require(program: &str, arguments: &[&str], requirement: &str) -> String {
    match Command::new(program).args(arguments).output() {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).into(),
        Ok(output) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            panic!("this test needs {requirement}: {program} failed: {stderr}")
        }
        Err(error) => panic!("this test needs {requirement}: failed to run {program}: {error}"),
    }
}

/// Returns the Python interpreter, `$QUORATE_PYTHON` or `python3`.
///
/// Panics unless it can import `modules`, a comma-separated list.
pub fn python(modules: &str) -> String {
    let python = std::env::var("QUORATE_PYTHON").unwrap_or_else(|_| "python3".to_owned());
    let requirement = format!("Python with {modules} (python3 in PATH, or QUORATE_PYTHON)");
    require(&python, &["-c", &format!("import {modules}")], &requirement);
    python
}

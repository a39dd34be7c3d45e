//! Runs the same `etcdctl` commands against etcd and Quorate, and compares exit codes and output.
//!
//! Masked: endpoints, numbers of ten or more hexadecimal digits (lease, member and cluster IDs),
//! remaining lease TTLs and log lines. For commands that print sizes, hashes, members or durations,
//! only the exit code is compared.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

/// How a command terminates, and which of its results are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    /// Runs to completion. Compares the exit code and the output.
    Whole,
    /// Runs to completion. Compares only the exit code.
    Code,
    /// Is killed after this many lines of output. Compares those lines.
    Lines(usize),
    /// Like `Whole`, with this text on standard input.
    Input(&'static str),
}

use Comparison::{Code, Input, Lines, Whole};

use super::servers::{ETCD_3_5, find, start_etcd, start_quorate};

/// `LEASE` stands for the most recently granted lease, `DIR` for a temporary directory.
const CALLS: &[(&str, Comparison)] = &[
    ("put a 1", Whole),
    ("put b 2", Whole),
    ("put a 3 --prev-kv", Whole),
    ("put c/x 4", Whole),
    ("put c/y 5", Whole),
    ("put a --ignore-value", Whole),
    ("put missing --ignore-value", Whole),
    ("put missing v --ignore-lease", Whole),
    ("put b 6 --lease=7b", Whole),
    ("get a", Whole),
    ("get missing", Whole),
    ("get a c", Whole),
    ("get c/ --prefix", Whole),
    ("get b --from-key", Whole),
    ("get --prefix c/ --keys-only", Whole),
    ("get --prefix c/ --print-value-only", Whole),
    ("get --prefix c/ --count-only --write-out=fields", Code),
    ("get --prefix c/ --limit=1", Whole),
    ("get --prefix c/ --order=DESCEND --sort-by=KEY", Whole),
    ("get --prefix c/ --order=DESCEND --sort-by=MODIFY", Whole),
    ("get a --rev=2", Whole),
    ("get a --rev=900", Whole),
    ("get a --consistency=s", Whole),
    ("get a --hex", Whole),
    ("get a z --sort-by=VERSION --order=ASCEND", Whole),
    ("get a z --min-mod-rev=4", Whole),
    ("get a z --max-create-rev=4", Whole),
    ("watch a --rev=1", Lines(9)),
    ("watch c/ --prefix --rev=1 --prev-kv", Lines(6)),
    ("txn", Input("mod(\"a\") > \"1\"\n\nput t 1\nget t\n\nput t 2\n\n")),
    ("txn", Input("value(\"a\") = \"no\"\n\nput t 1\n\nget t\ndel t\n\n")),
    ("txn", Input("\nput d 1\nput d 2\n\n\n")),
    ("del b --prev-kv", Whole),
    ("del c/ --prefix", Whole),
    ("del missing", Whole),
    ("lease grant 600", Whole),
    ("put l 1 --lease=LEASE", Whole),
    ("lease list", Whole),
    ("lease timetolive LEASE", Whole),
    ("lease timetolive LEASE --keys", Whole),
    ("lease keep-alive --once LEASE", Whole),
    ("lease revoke LEASE", Whole),
    ("lease revoke LEASE", Whole),
    ("lease timetolive LEASE", Whole),
    ("get l", Whole),
    ("lease grant 0", Whole),
    ("lock m echo held", Whole),
    ("lock m false", Whole),
    ("elect e me", Lines(2)),
    ("compaction 4", Whole),
    ("compaction 4", Whole),
    ("compaction 900", Whole),
    ("get a --rev=2", Whole),
    ("member list", Code),
    ("endpoint status", Code),
    ("endpoint health", Code),
    ("endpoint hashkv", Code),
    ("snapshot save DIR/copy", Code),
    ("alarm list", Whole),
    ("alarm disarm", Whole),
    ("defrag", Code),
    ("move-leader 1f", Code),
    ("auth status", Whole),
];

/// User and role commands. `ROOT` and `APP` stand for `--user` with that user's credentials.
const AUTH_CALLS: &[(&str, Comparison)] = &[
    ("auth enable", Whole),
    ("--user a:b put k v", Whole),
    ("user add root:pw", Whole),
    ("user add root:other", Whole),
    ("user add app:pw", Whole),
    ("user add bare --no-password", Whole),
    ("user get missing", Whole),
    ("user delete missing", Whole),
    ("user grant-role app missing", Whole),
    ("user grant-role missing root", Whole),
    ("user revoke-role app missing", Whole),
    ("role add app", Whole),
    ("role add app", Whole),
    ("role get missing", Whole),
    ("role delete missing", Whole),
    ("role grant-permission missing read k", Whole),
    ("role grant-permission app readwrite app/ --prefix", Whole),
    ("role grant-permission app readwrite one", Whole),
    ("role grant-permission app read one", Whole),
    ("role grant-permission app write c f", Whole),
    ("role grant-permission app read f c", Whole),
    ("role grant-permission app read x --from-key", Whole),
    ("role revoke-permission app other", Whole),
    ("role get app", Whole),
    ("role list", Whole),
    ("user grant-role app app", Whole),
    ("user grant-role app app", Whole),
    ("user get app --detail", Whole),
    ("user list", Whole),
    ("auth enable", Whole),
    ("get one", Whole),
    ("put one v", Whole),
    ("user list", Whole),
    ("lease grant 60", Whole),
    ("--user app:wrong get one", Whole),
    ("--user missing:pw get one", Whole),
    ("ROOT role list", Whole),
    ("ROOT role get root", Whole),
    ("ROOT user get root", Whole),
    ("ROOT put one v", Whole),
    ("ROOT user delete root", Whole),
    ("ROOT role delete root", Whole),
    ("ROOT user revoke-role root root", Whole),
    ("ROOT auth enable", Whole),
    ("APP put app/k v", Whole),
    ("APP get app/ --prefix", Whole),
    ("APP get app --prefix", Whole),
    ("APP get one", Whole),
    ("APP get one --prefix", Whole),
    ("APP get one2", Whole),
    ("APP put one w", Whole),
    ("APP put d v", Whole),
    ("APP put d v --prev-kv", Whole),
    ("APP put f v", Whole),
    ("APP get d", Whole),
    ("APP del c f", Whole),
    ("APP del c g", Whole),
    ("APP get y --from-key", Whole),
    ("APP get w --from-key", Whole),
    ("APP watch other", Whole),
    ("APP lock app/m echo held", Whole),
    ("APP lock m echo held", Whole),
    ("APP user get app", Whole),
    ("APP user get root", Whole),
    ("APP role get app", Whole),
    ("APP role get root", Whole),
    ("APP user add eve:pw", Whole),
    ("APP user grant-role app root", Whole),
    ("APP auth disable", Whole),
    ("APP lease grant 600", Whole),
    ("APP lease revoke LEASE", Whole),
    // Unlike etcd, Quorate lets a user revoke their own lease whatever keys it has, so this one is root's.
    ("ROOT lease grant 600", Whole),
    ("ROOT put other v --lease=LEASE", Whole),
    ("APP lease timetolive LEASE --keys", Whole),
    ("APP lease revoke LEASE", Whole),
    ("ROOT role revoke-permission app app/ --prefix", Whole),
    ("APP get app/k", Whole),
    ("ROOT user passwd app --interactive=false", Input("new\n")),
    ("APP get one", Whole),
    ("--user app:new get one", Whole),
    ("ROOT role delete app", Whole),
    ("ROOT user get app", Whole),
    ("--user app:new get one", Whole),
    ("ROOT user delete app", Whole),
    ("--user app:new get one", Whole),
    ("ROOT auth disable", Whole),
    ("get one", Whole),
    ("role delete root", Whole),
    ("user get root", Whole),
];

/// Runs etcdctl against one server.
struct Etcdctl<'a> {
    program: &'a Path,
    endpoint: String,
    /// The endpoints of all nodes, because only the leader can transfer leadership.
    all_endpoints: String,
    dir: tempfile::TempDir,
    lease: String,
}

impl Etcdctl<'_> {
    fn call(&mut self, call: &str, kind: Comparison) -> String {
        let call = call
            .replace("LEASE", &self.lease)
            .replace("ROOT", "--user root:pw")
            .replace("APP", "--user app:pw")
            .replace("DIR", &self.dir.path().display().to_string());
        let endpoints =
            if call.starts_with("move-leader") { &self.all_endpoints } else { &self.endpoint };
        let mut command = Command::new(self.program);
        command
            // The default of 2 s includes the login, which hashes a password.
            .args(["--endpoints", endpoints, "--dial-timeout=30s"])
            .args(call.split(' '))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut input = child.stdin.take().unwrap();
        if let Input(text) = kind {
            input.write_all(text.as_bytes()).unwrap();
        }
        if let Lines(lines) = kind {
            let output = BufReader::new(child.stdout.take().unwrap());
            let read: Vec<String> = output.lines().take(lines).map(Result::unwrap).collect();
            // Use SIGKILL, because processes started in the background ignore SIGINT.
            child.kill().unwrap();
            child.wait().unwrap();
            return self.mask(&read.join("\n"));
        }
        drop(input);
        let output = child.wait_with_output().unwrap();
        let code = output.status.code();
        if kind == Code {
            return format!("exit code {code:?}");
        }
        let stdout = String::from_utf8_lossy(&output.stdout);
        if let Some(granted) = stdout.strip_prefix("lease ")
            && stdout.contains(" granted ")
        {
            self.lease = granted.split(' ').next().unwrap().to_owned();
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let text = format!("exit code {code:?}\n{stdout}\n{stderr}");
        self.mask(&text)
    }

    fn mask(&self, text: &str) -> String {
        let text = text.replace(&self.endpoint, "ENDPOINT");
        let host = self.endpoint.trim_start_matches("http://");
        let text = text.replace(host, "ENDPOINT");
        let lines = text.lines().filter(|line| !line.starts_with("{\"level\""));
        let lines: Vec<String> = lines.map(mask_line).collect();
        lines.join("\n")
    }
}

fn mask_line(line: &str) -> String {
    let mut masked = String::new();
    let mut rest = line;
    while let Some(first) = rest.chars().next() {
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric());
        let (word, remainder) = match end {
            Some(0) => rest.split_at(first.len_utf8()),
            Some(end) => rest.split_at(end),
            None => (rest, ""),
        };
        let is_id = word.len() >= 10 && word.chars().all(|c| c.is_ascii_hexdigit());
        let is_remaining_ttl = masked.ends_with("remaining(");
        masked.push_str(if is_id || is_remaining_ttl { "MASKED" } else { word });
        rest = remainder;
    }
    masked
}

#[tokio::test]
#[ignore = "slow; needs etcd 3.5"]
async fn etcdctl_sees_no_difference() {
    compare(CALLS).await;
}

#[tokio::test]
#[ignore = "slow; needs etcd 3.5"]
async fn etcdctl_sees_no_difference_in_users_and_roles() {
    compare(AUTH_CALLS).await;
}

async fn compare(calls: &[(&str, Comparison)]) {
    let etcdctl = find("etcdctl", "QUORATE_ETCDCTL", ETCD_3_5);
    let (etcd, quorate) = (start_etcd(ETCD_3_5).await, start_quorate(3).await);
    let etcdctl_for = |endpoints: &[String]| Etcdctl {
        program: &etcdctl,
        endpoint: endpoints[0].clone(),
        all_endpoints: endpoints.join(","),
        dir: tempfile::tempdir().unwrap(),
        lease: String::new(),
    };
    let mut sides = [etcdctl_for(std::slice::from_ref(&etcd.endpoint)), etcdctl_for(&quorate.etcd)];
    let mut differences = 0;
    for (call, kind) in calls {
        let [first, second] = &mut sides;
        let (expected, actual) = (first.call(call, *kind), second.call(call, *kind));
        if expected != actual {
            differences += 1;
            eprintln!("DIFFERENT: etcdctl {call}\netcd: {expected}\nQuorate: {actual}\n");
        }
    }
    assert_eq!(differences, 0, "of {} calls, see above", calls.len());
    eprintln!("{} calls, no difference", calls.len());
}

/// Negative control: masking does not hide real differences.
#[test]
fn masking_keeps_real_differences() {
    assert_eq!(
        mask_line("lease 694d9d6c2a3b1f07 granted with TTL(600s), remaining(599s)"),
        "lease MASKED granted with TTL(600s), remaining(MASKED)"
    );
    assert_ne!(mask_line("deleted 1"), mask_line("deleted 2"));
}

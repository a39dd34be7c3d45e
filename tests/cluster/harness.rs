//! Test harness: a cluster of server processes in a temporary directory, with helpers to kill, stop,
//! restart and query them. The checks themselves belong in the tests.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientOptions, TlsOptions};
use quorate_lab::ports::free_block;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

/// The program under test.
pub const BINARY: &str = env!("CARGO_BIN_EXE_quorate");
/// Maximum time for a cluster to become ready.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for a node to exit after it is signalled.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for a CLI command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Bytes of each server log that a failed test shows.
const LOG_TAIL_BYTES: usize = 6000;

/// A set of server processes and the directory that holds their data.
pub struct Cluster {
    nodes: Vec<Node>,
    dir: TempDir,
    fault: Option<&'static str>,
    /// Directory with the client certificates, or `None` to connect without TLS.
    certs: Option<PathBuf>,
}

/// One server process, running or not.
pub struct Node {
    pub id: u64,
    pub listen: SocketAddr,
    pub http: SocketAddr,
    pub dir: PathBuf,
    log: PathBuf,
    arguments: Vec<String>,
    fault: Option<&'static str>,
    child: Option<Child>,
}

/// The exit code and output of a command.
#[derive(Debug)]
pub struct CommandOutput {
    pub code: i32,
    pub stdout: Vec<u8>,
    pub stderr: String,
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
        self.text()
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }
}

/// Returns an address with a free port that no other test will get.
pub fn free_address() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, free_block(1).unwrap()))
}

impl Cluster {
    /// Starts a cluster and waits until it serves linearizable puts. Other tests may run their own clusters
    /// at the same time. Splits the default keyspace at the space-separated keys in `QUORATE_TEST_SPLITS`.
    pub async fn start(nodes: u64) -> Cluster {
        let cluster = Cluster::launch(nodes);
        cluster.ready().await;
        if let Ok(keys) = std::env::var("QUORATE_TEST_SPLITS") {
            cluster.expect_line(0, "upgrade finish").await;
            for key in keys.split_whitespace() {
                cluster.expect_line(0, &format!("range split {key}")).await;
            }
        }
        cluster
    }

    /// Like `start`, but the servers run with a deliberate bug, which is compiled in by the feature
    /// `planted-faults`.
    #[cfg(feature = "planted-faults")]
    pub async fn start_with_fault(nodes: u64, fault: &'static str) -> Cluster {
        let cluster = Cluster::launch_with(nodes, Some(fault));
        cluster.ready().await;
        cluster
    }

    /// Starts a cluster without waiting for it to become ready.
    pub fn launch(nodes: u64) -> Cluster {
        Cluster::launch_with(nodes, None)
    }

    /// Starts a second cluster for the same test, and waits until it serves.
    pub async fn start_another(&self, nodes: u64) -> Cluster {
        let cluster = Cluster::launch_with(nodes, None);
        cluster.ready().await;
        cluster
    }

    fn launch_with(nodes: u64, fault: Option<&'static str>) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let addresses: Vec<(u64, SocketAddr)> =
            (1..=nodes).map(|id| (id, free_address())).collect();
        let mut cluster = Cluster {
            nodes: Vec::new(),
            dir,
            fault,
            certs: None,
        };
        cluster.bootstrap(&addresses, |_| Vec::new());
        cluster
    }

    /// Starts a cluster with TLS and waits until it serves. The callback writes certificates to the given
    /// directory, for the node with the given ID or, if the ID is 0, for the clients.
    pub async fn start_secure(nodes: u64, write_certs: impl Fn(u64, &Path)) -> Cluster {
        let mut cluster = Cluster::launch_with(0, None);
        let dir = |id| cluster.dir.path().join(format!("certs-{id}"));
        (0..=nodes).for_each(|id| write_certs(id, &dir(id)));
        let certs: Vec<PathBuf> = (0..=nodes).map(dir).collect();
        cluster.certs = Some(certs[0].clone());
        let addresses: Vec<(u64, SocketAddr)> =
            (1..=nodes).map(|id| (id, free_address())).collect();
        cluster.bootstrap(&addresses, |id| {
            let certs = &certs[usize::try_from(id).unwrap()];
            vec![format!("--certs-dir={}", certs.display())]
        });
        cluster.ready().await;
        cluster
    }

    /// Like `start`, with extra arguments for each node.
    pub async fn start_with(nodes: u64, extra_args: &[String]) -> Cluster {
        let mut cluster = Cluster::launch_with(0, None);
        let addresses = Vec::from_iter((1..=nodes).map(|id| (id, free_address())));
        cluster.bootstrap(&addresses, |_| extra_args.to_vec());
        cluster.ready().await;
        cluster
    }

    fn bootstrap(&mut self, nodes: &[(u64, SocketAddr)], extra_args: impl Fn(u64) -> Vec<String>) {
        for (id, listen) in nodes {
            let peers = nodes.iter().filter(|(peer, _)| peer != id);
            let peers = peers.map(|(peer, address)| format!("--peer={peer}={address}"));
            self.add(*id, *listen, peers.chain(extra_args(*id)).collect());
        }
    }

    /// Starts another node, with these arguments in addition to its ID, directory and addresses.
    pub fn add(&mut self, id: u64, listen: SocketAddr, extra_args: Vec<String>) {
        let dir = self.dir.path().join(format!("node-{id}"));
        let http = free_address();
        let mut arguments = vec![
            "server".to_owned(),
            format!("--id={id}"),
            format!("--dir={}", dir.display()),
            format!("--listen={listen}"),
            format!("--http-listen={http}"),
            "--cluster=test".to_owned(),
        ];
        arguments.extend(extra_args);
        let log = self.dir.path().join(format!("node-{id}.log"));
        let mut node = Node {
            id,
            listen,
            http,
            dir,
            log,
            arguments,
            fault: self.fault,
            child: None,
        };
        node.start();
        self.nodes.push(node);
    }

    /// Starts a node that joins through the running nodes.
    pub fn join(&mut self, id: u64) {
        let peers = self.nodes.iter().filter(|node| node.is_running());
        let mut extra_args: Vec<String> = peers
            .map(|node| format!("--peer={}={}", node.id, node.listen))
            .collect();
        extra_args.push("--join".to_owned());
        self.add(id, free_address(), extra_args);
    }

    /// Like `join`, and waits until the cluster status shows the node as reachable.
    pub async fn join_and_wait(&mut self, id: u64) {
        self.join(id);
        let client = self.client();
        wait_until("a new node in the status", READY_TIMEOUT, async || {
            let status = client.admin().status().await;
            status.is_ok_and(|status| status.nodes.iter().any(|n| n.id == id && n.reachable))
        })
        .await;
    }

    /// Waits until a linearizable put succeeds, and each running node answers reads.
    pub async fn ready(&self) {
        self.wait_until_served("a put", self.endpoints(), async |client| {
            client.put("ready", "").await.is_ok()
        })
        .await;
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            let endpoint = vec![node.listen.to_string()];
            self.wait_until_served("a get at each node", endpoint, async |client| {
                client.get("ready").await.is_ok()
            })
            .await;
        }
    }

    async fn wait_until_served(
        &self,
        description: &str,
        endpoints: Vec<String>,
        attempt: impl AsyncFn(&Client) -> bool,
    ) {
        let client = self.connect(ClientOptions {
            endpoints,
            timeout: Duration::from_secs(1),
            ..ClientOptions::default()
        });
        wait_until(description, READY_TIMEOUT, async || attempt(&client).await).await;
    }

    pub fn endpoints(&self) -> Vec<String> {
        let running = self.nodes.iter().filter(|node| !node.is_removed());
        running.map(|node| node.listen.to_string()).collect()
    }

    /// Returns a client for all nodes, with default options.
    pub fn client(&self) -> Client {
        self.client_with(ClientOptions::default())
    }

    /// Returns a client for all nodes, with the given options.
    pub fn client_with(&self, options: ClientOptions) -> Client {
        self.connect(ClientOptions {
            endpoints: self.endpoints(),
            ..options
        })
    }

    fn connect(&self, options: ClientOptions) -> Client {
        let client = match self.certs.clone() {
            Some(dir) => Client::connect_with_tls(options, TlsOptions::new(dir)),
            None => Client::connect(options),
        };
        client.unwrap()
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn ids(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        let found = self.nodes.iter_mut().find(|node| node.id == id);
        found.unwrap_or_else(|| panic!("no node {id}"))
    }

    /// Returns the value of a node's unlabelled integer metric, or 0 if it is absent.
    pub async fn metric(&self, id: u64, name: &str) -> u64 {
        self.sample(id, name).await.unwrap_or_default()
    }

    /// Returns the value of a node's unlabelled metric.
    pub async fn sample<T: std::str::FromStr>(&self, id: u64, name: &str) -> Option<T> {
        let node = self.nodes.iter().find(|node| node.id == id).unwrap();
        let endpoint = node.listen.to_string();
        let metrics = self.run(&["metrics", "--endpoints", &endpoint]).await;
        let parse_value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
        metrics.text().lines().find_map(parse_value)
    }

    /// Returns the ID and number of open watches of each running node.
    pub async fn watches(&self) -> Vec<(u64, u64)> {
        let mut open = Vec::new();
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            open.push((node.id, self.metric(node.id, "quorate_watches").await));
        }
        open
    }

    /// The leader of the default keyspace's range; waits for one that its replicas agree on.
    pub async fn leader(&self) -> u64 {
        self.leader_and_term().await.0
    }

    /// The leader of the default keyspace's range, and its term.
    pub async fn leader_and_term(&self) -> (u64, u64) {
        let client = self.client();
        let mut found = (0, 0);
        wait_until("a leader", READY_TIMEOUT, async || {
            let Ok(ranges) = client.admin().ranges("default", false).await else {
                return false;
            };
            let is_leader = |replica: &&quorate_proto::v1::ReplicaStatus| replica.role == "leader";
            let leader = ranges.first().and_then(|range| {
                let leaders: Vec<_> = range.replicas.iter().filter(is_leader).collect();
                let [leader] = leaders[..] else { return None };
                (leader.node == range.leader).then_some((leader.node, leader.term))
            });
            found = leader.unwrap_or_default();
            leader.is_some()
        })
        .await;
        found
    }

    /// Runs a command against this cluster.
    pub async fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.run_with_stdin(arguments, b"").await
    }

    /// Like `run`, and asserts the exit code.
    pub async fn expect(&self, code: i32, arguments: &[&str]) -> CommandOutput {
        let output = self.run(arguments).await;
        assert_eq!(output.code, code, "{arguments:?}: {output:?}");
        output
    }

    /// Like `expect`, with the arguments given as one space-separated line.
    pub async fn expect_line(&self, code: i32, line: &str) -> CommandOutput {
        self.expect(code, &Vec::from_iter(line.split(' '))).await
    }

    /// Runs a command with bytes on its standard input.
    pub async fn run_with_stdin(&self, arguments: &[&str], stdin: &[u8]) -> CommandOutput {
        let mut command = self.command();
        command.args(arguments);
        run_to_completion(command, stdin).await
    }

    /// Returns a command configured with this cluster's endpoints and no arguments.
    pub fn command(&self) -> tokio::process::Command {
        let mut command = quorate_command();
        command.env("QUORATE_ENDPOINTS", self.endpoints().join(","));
        command.envs(self.certs.iter().map(|dir| ("QUORATE_CERTS_DIR", dir)));
        command
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            if std::thread::panicking() {
                let state = node.process_state();
                eprintln!("--- log of node {} ({state})\n{}", node.id, node.log_tail());
            }
            node.kill();
        }
    }
}

impl Node {
    /// Starts the process, which must not be running.
    pub fn start(&mut self) {
        self.spawn(Command::new(BINARY));
    }

    /// Like `start`, with the fallbacks for other systems than Linux.
    pub fn start_portable(&mut self) {
        let mut env = Command::new("env");
        env.args([
            &format!("{}=1", quorate_platform::PORTABLE_VARIABLE),
            BINARY,
        ]);
        self.spawn(env);
    }

    /// Like `start`, with these limits of open files.
    pub fn start_with_file_limits(&mut self, soft: usize, hard: usize) {
        let script = format!("ulimit -Sn {soft} && ulimit -Hn {hard} && exec \"$@\"");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script, "sh", BINARY]);
        self.spawn(shell);
    }

    fn spawn(&mut self, mut command: Command) {
        assert!(self.child.is_none(), "node {} is already running", self.id);
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .unwrap();
        command.envs(self.fault.map(|fault| ("QUORATE_PLANT", fault)));
        command
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        self.child = Some(command.spawn().unwrap());
    }

    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// The exit status or, on Linux, what each thread waits for. Tells a crash from a deadlock.
    fn process_state(&mut self) -> String {
        let Some(child) = &mut self.child else {
            return "stopped by the test".to_owned();
        };
        if let Ok(Some(status)) = child.try_wait() {
            return status.to_string();
        }
        let threads = std::fs::read_dir(format!("/proc/{}/task", child.id()))
            .into_iter()
            .flatten()
            .flatten();
        let waits: Vec<_> = threads
            .flat_map(|it| std::fs::read_to_string(it.path().join("wchan")))
            .collect();
        format!("running, threads in {waits:?}")
    }

    fn is_removed(&self) -> bool {
        !self.dir.exists() && !self.is_running()
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the node is not running").id()
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // It may have exited already.
            let _ = child.kill();
            child.wait().unwrap();
        }
    }

    /// Sends a signal by name.
    pub fn signal(&self, name: &str) {
        signal(self.pid(), name);
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn terminate(&mut self) -> ExitStatus {
        self.signal("TERM");
        self.wait_for_exit().await
    }

    /// Waits for the process to exit.
    pub async fn wait_for_exit(&mut self) -> ExitStatus {
        let mut child = self.child.take().expect("the node is not running");
        let deadline = Instant::now() + STOP_TIMEOUT;
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                return status;
            }
            if Instant::now() > deadline {
                self.child = Some(child);
                panic!("node {} did not stop: {}", self.id, self.log_tail());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sets the log file for the next start, and returns the previous one.
    pub fn log_to(&mut self, path: &Path) -> PathBuf {
        std::mem::replace(&mut self.log, path.to_owned())
    }

    /// Returns the resident memory in KiB.
    pub fn resident_kib(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status.lines().find(|line| line.starts_with("VmRSS:"));
        let number = line.and_then(|line| line.split_whitespace().nth(1));
        number.unwrap().parse().unwrap()
    }

    /// Returns the number of open file descriptors, including sockets.
    pub fn open_files(&self) -> usize {
        let open = std::fs::read_dir(format!("/proc/{}/fd", self.pid()));
        open.unwrap().count()
    }

    /// Returns the tail of the node's log.
    pub fn log_tail(&self) -> String {
        let bytes = std::fs::read(&self.log).unwrap_or_default();
        let from = bytes.len().saturating_sub(LOG_TAIL_BYTES);
        String::from_utf8_lossy(&bytes[from..]).into_owned()
    }
}

/// Sends a signal by name.
pub fn signal(pid: u32, name: &str) {
    let signal = match name {
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        _ => panic!("unknown signal {name}"),
    };
    kill_process(process_id(pid), signal)
        .unwrap_or_else(|error| panic!("failed to send SIG{name} to {pid}: {error}"));
}

/// Converts the ID of a child process for `rustix`.
pub fn process_id(pid: u32) -> Pid {
    Pid::from_raw(pid.try_into().unwrap()).unwrap()
}

/// Returns a `quorate` command that inherits no settings from the test's environment.
pub fn quorate_command() -> tokio::process::Command {
    clean_command(BINARY)
}

/// Returns a command that inherits no `QUORATE_*` variables and is killed when dropped.
pub fn clean_command(quorate_command: &str) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(quorate_command);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("QUORATE_") {
            command.env_remove(name);
        }
    }
    command.kill_on_drop(true);
    command
}

/// Runs a command to completion.
pub async fn run_to_completion(
    mut command: tokio::process::Command,
    stdin: &[u8],
) -> CommandOutput {
    use tokio::io::AsyncWriteExt;
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut pipe = child.stdin.take().unwrap();
    // A command that fails early does not read its input.
    let _ = pipe.write_all(stdin).await;
    drop(pipe);
    let output = tokio::time::timeout(COMMAND_TIMEOUT, child.wait_with_output()).await;
    let output = output
        .unwrap_or_else(|_| panic!("{command:?} timed out"))
        .unwrap();
    CommandOutput {
        code: output.status.code().unwrap_or(-1),
        stdout: output.stdout,
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Polls until the condition is true. Panics with the description on timeout.
pub async fn wait_until(
    description: &str,
    timeout: Duration,
    mut condition: impl AsyncFnMut() -> bool,
) {
    let deadline = Instant::now() + timeout;
    while !condition().await {
        assert!(
            Instant::now() < deadline,
            "waited {timeout:?} for {description}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads a count from an environment variable, for longer runs than the default.
pub fn count_from_env(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{variable}={text} is not a number"))
    })
}

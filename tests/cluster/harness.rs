//! Test harness: a cluster of server processes in a temporary directory, with helpers to kill, stop,
//! restart and query them. The checks themselves belong in the tests.

use std::cell::Cell;
use std::fmt::Debug;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Once;
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientOptions, Got, ReadOptions, TlsOptions, WriteOptions};
use quorate_lab::ports::free_block;
use quorate_lab::process::Process;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::cli::{Arguments, BINARY, Cli, CommandOutput, REQUEST_TIMEOUT};

/// Maximum time for a cluster to become ready.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for a node to exit after it is signalled.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Time after which a negative control that has shown no anomaly fails.
pub const CONTROL_TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Bytes of each server log that a failed test shows.
const LOG_TAIL_BYTES: usize = 6000;

/// A set of server processes and the directory that holds their data.
pub struct Cluster {
    nodes: Vec<Node>,
    dir: TempDir,
    name: &'static str,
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
    process: Option<Process>,
}

/// Returns an address with a free port that no other test will get.
pub fn free_address() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, free_block(1).unwrap()))
}

impl Cluster {
    /// Starts a cluster and waits until it serves linearizable puts. Other tests may run their own clusters
    /// at the same time. Splits the default keyspace at the space-separated keys in `QUORATE_TEST_SPLITS`.
    pub async fn start(nodes: u64) -> Cluster {
        let cluster = Cluster::start_with(nodes, &[]).await;
        if let Ok(keys) = std::env::var("QUORATE_TEST_SPLITS") {
            cluster.expect(0, "upgrade finish").await;
            for key in keys.split_whitespace() {
                cluster.expect(0, &format!("range split {key}")).await;
            }
        }
        cluster
    }

    /// Like `start`, but the servers run with a planted bug.
    pub async fn start_with_fault(nodes: u64, fault: &'static str) -> Cluster {
        let mut cluster = Cluster::empty();
        cluster.fault = Some(fault);
        cluster.bootstrap(nodes, |_| Vec::new()).await
    }

    /// Creates a cluster without nodes.
    pub fn empty() -> Cluster {
        record_panics();
        let dir = tempfile::tempdir().unwrap();
        Cluster { nodes: Vec::new(), dir, name: "test", fault: None, certs: None }
    }

    /// Sets the cluster name of the nodes that are added later. It must match that of their directories.
    pub fn named(mut self, name: &'static str) -> Cluster {
        self.name = name;
        self
    }

    /// Starts a second cluster for the same test, and waits until it serves.
    pub async fn start_another(&self, nodes: u64) -> Cluster {
        Cluster::start_with(nodes, &[]).await
    }

    /// Starts a cluster with TLS and waits until it serves. The callback writes certificates to the given
    /// directory, for the node with the given ID or, if the ID is 0, for the clients.
    pub async fn start_secure(nodes: u64, write_certs: impl Fn(u64, &Path)) -> Cluster {
        let mut cluster = Cluster::empty();
        let dir = |id| cluster.dir.path().join(format!("certs-{id}"));
        (0..=nodes).for_each(|id| write_certs(id, &dir(id)));
        let certs: Vec<PathBuf> = (0..=nodes).map(dir).collect();
        cluster.certs = Some(certs[0].clone());
        let certs_of = |id| vec![format!("--certs-dir={}", certs[id as usize].display())];
        cluster.bootstrap(nodes, certs_of).await
    }

    /// Like `start`, with extra arguments for each node.
    pub async fn start_with(nodes: u64, extra_args: &[String]) -> Cluster {
        Cluster::empty().bootstrap(nodes, |_| extra_args.to_vec()).await
    }

    /// Starts the initial members, each with its own extra arguments, and waits until they serve.
    pub async fn bootstrap(mut self, nodes: u64, extra_args: impl Fn(u64) -> Vec<String>) -> Self {
        let nodes = Vec::from_iter((1..=nodes).map(|id| (id, free_address())));
        for (id, listen) in &nodes {
            let peers = nodes.iter().filter(|(peer, _)| peer != id);
            let peers = peers.map(|(peer, address)| format!("--peer={peer}={address}"));
            self.add(*id, *listen, peers.chain(extra_args(*id)).collect());
        }
        self.ready().await;
        self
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
            format!("--cluster={}", self.name),
        ];
        arguments.extend(extra_args);
        let log = self.dir.path().join(format!("node-{id}.log"));
        let mut node =
            Node { id, listen, http, dir, log, arguments, fault: self.fault, process: None };
        node.start();
        self.nodes.push(node);
    }

    /// Starts a node that joins through the running nodes.
    pub fn join(&mut self, id: u64) {
        let peers = self.nodes.iter().filter(|node| node.is_running());
        let mut extra_args: Vec<String> =
            peers.map(|node| format!("--peer={}={}", node.id, node.listen)).collect();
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

    /// Kills those of these nodes that are running, starts them all, and waits until the cluster is
    /// [ready](Self::ready).
    pub async fn restart(&mut self, ids: &[u64]) {
        for id in ids {
            self.node(*id).kill();
            self.node(*id).start();
        }
        self.ready().await;
    }

    /// Waits until a linearizable put of the key `ready` succeeds, and [its replicas](Self::wait_for_replicas)
    /// have it.
    pub async fn ready(&self) {
        let client = self.client();
        retry("a put", READY_TIMEOUT, || client.put("ready", "")).await;
        self.wait_for_replicas("ready").await;
    }

    /// Waits until each running node answers a linearizable read of a key in the default keyspace, and each
    /// of those with a replica serves a stale read of that value itself. A successful read proves less: a
    /// node forwards even stale reads while its replica is empty.
    pub async fn wait_for_replicas(&self, key: &'static str) {
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            let endpoints = vec![node.listen.to_string()];
            let client = self.connect(ClientOptions { endpoints, ..client_options() });
            let description = format!("`{key}` at node {}", node.id);
            let latest = retry(&description, READY_TIMEOUT, || client.get(key)).await;
            let latest = latest.entry.map(|entry| entry.revision);
            retry(&description, READY_TIMEOUT, async || {
                let stale = client.get_with(key, read_at("stale")).await;
                let Got { entry, receipt, .. } = stale.map_err(|error| error.to_string())?;
                let is_ready = if receipt.node.0 == node.id {
                    entry.map(|entry| entry.revision) >= latest
                } else {
                    self.replicas_of(key).await.is_some_and(|ids| !ids.contains(&node.id))
                };
                is_ready.then_some(()).ok_or_else(|| format!("{receipt:?}"))
            })
            .await;
        }
    }

    /// The nodes with a replica of a key in the default keyspace, or `None` if the request fails.
    async fn replicas_of(&self, key: &str) -> Option<Vec<u64>> {
        let ranges = self.client().admin().ranges("default", false).await.ok()?;
        let range = ranges.iter().find(|range| {
            range.start <= key.as_bytes() && (range.end.is_empty() || range.end > key.as_bytes())
        })?;
        Some(range.replicas.iter().map(|replica| replica.node).collect())
    }

    pub fn endpoints(&self) -> Vec<String> {
        let running = self.nodes.iter().filter(|node| !node.is_removed());
        running.map(|node| node.listen.to_string()).collect()
    }

    /// Returns a client for all nodes, with [`client_options`].
    pub fn client(&self) -> Client {
        self.client_with(client_options())
    }

    /// Returns a client for all nodes, with the given options.
    pub fn client_with(&self, options: ClientOptions) -> Client {
        self.connect(ClientOptions { endpoints: self.endpoints(), ..options })
    }

    /// Returns a client for all nodes that prefers the one at this index.
    pub fn client_preferring(&self, index: usize) -> Client {
        let mut endpoints = self.endpoints();
        endpoints.rotate_left(index % self.nodes.len());
        self.connect(ClientOptions { endpoints, ..client_options() })
    }

    /// Returns a client with these options, and the cluster's certificates.
    pub fn connect(&self, options: ClientOptions) -> Client {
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
        retry("a leader", READY_TIMEOUT, async || {
            let ranges = client.admin().ranges("default", false).await;
            let range = ranges.ok().and_then(|it| it.into_iter().next());
            let range = range.unwrap_or_default();
            match Vec::from_iter(range.replicas.iter().filter(|it| it.role == "leader"))[..] {
                [leader] if leader.node == range.leader => Ok((leader.node, leader.term)),
                _ => Err(range),
            }
        })
        .await
    }

    /// Kills the leader of the default keyspace's range, and returns its ID.
    pub async fn kill_leader(&mut self) -> u64 {
        let leader = self.leader().await;
        self.node(leader).kill();
        leader
    }

    /// Kills all nodes.
    pub fn kill_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::kill);
    }

    /// Sends a signal by name to all nodes.
    pub fn signal_all(&self, name: &str) {
        self.nodes.iter().for_each(|node| node.signal(name));
    }

    /// Waits until the tail of a node's log contains a text.
    pub async fn wait_for_log(&mut self, id: u64, text: &str) {
        let is_logged = async || self.node(id).log_tail().contains(text);
        wait_until(text, READY_TIMEOUT, is_logged).await;
    }

    /// The shell of a client of this cluster. The next methods are short for those of [`Cli`].
    pub fn cli(&self) -> Cli {
        let cli = Cli::default().env("QUORATE_ENDPOINTS", self.endpoints().join(","));
        match &self.certs {
            Some(dir) => cli.env("QUORATE_CERTS_DIR", dir),
            None => cli,
        }
    }

    pub fn keyspace(&self, name: &str) -> Cli {
        self.cli().keyspace(name)
    }

    pub fn command(&self, arguments: &(impl Arguments + ?Sized)) -> Command {
        self.cli().command(arguments)
    }

    pub async fn run(&self, arguments: &(impl Arguments + ?Sized)) -> CommandOutput {
        self.cli().run(arguments).await
    }

    pub async fn run_with_stdin(
        &self,
        arguments: &(impl Arguments + ?Sized),
        stdin: &[u8],
    ) -> CommandOutput {
        self.cli().run_with_stdin(arguments, stdin).await
    }

    pub async fn expect(&self, code: i32, arguments: &(impl Arguments + ?Sized)) -> CommandOutput {
        self.cli().expect(code, arguments).await
    }

    pub async fn expect_stderr(
        &self,
        code: i32,
        arguments: &(impl Arguments + ?Sized),
        text: &str,
    ) -> CommandOutput {
        self.cli().expect_stderr(code, arguments, text).await
    }

    pub async fn run_all(&self, lines: &[&str]) {
        self.cli().run_all(lines).await;
    }

    /// Repeats a command until it succeeds.
    pub async fn wait_for_success(&self, arguments: &(impl Arguments + ?Sized)) {
        retry(&arguments.words().join(" "), READY_TIMEOUT, async || {
            let output = self.run(arguments).await;
            (output.code == 0).then_some(()).ok_or(output)
        })
        .await;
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
        if let Some(message) = LAST_PANIC.take().filter(|_| std::thread::panicking()) {
            eprintln!("--- the test {message}");
        }
    }
}

thread_local! {
    static LAST_PANIC: Cell<Option<String>> = const { Cell::new(None) };
}

/// Lets a cluster repeat a test's panic message after its logs, because CI shows only the end of the output.
fn record_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            LAST_PANIC.set(Some(panic.to_string()));
            report(panic);
        }));
    });
}

impl Node {
    /// Starts the process, which must not be running, and does not wait for it. Use [`Cluster::restart`], unless
    /// the test is about a node that is not ready.
    pub fn start(&mut self) {
        self.spawn(Command::new(BINARY));
    }

    /// Replaces an address wherever the next start uses it.
    pub fn replace_address(&mut self, old: SocketAddr, new: SocketAddr) {
        for argument in &mut self.arguments {
            if let Some(option) = argument.strip_suffix(&format!("={old}")) {
                *argument = format!("{option}={new}");
            }
        }
        if self.listen == old {
            self.listen = new;
        }
    }

    /// Like `start`, with the fallbacks for other systems than Linux.
    pub fn start_portable(&mut self) {
        let mut command = Command::new(BINARY);
        command.env(quorate_platform::PORTABLE_VARIABLE, "1");
        self.spawn(command);
    }

    /// Like `start`, with these limits of open files.
    pub fn start_with_file_limits(&mut self, soft: usize, hard: usize) {
        let script = format!("ulimit -Sn {soft} && ulimit -Hn {hard} && exec \"$@\"");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script, "sh", BINARY]);
        self.spawn(shell);
    }

    fn spawn(&mut self, mut command: Command) {
        assert!(!self.is_running(), "node {} is already running", self.id);
        command.envs(self.fault.map(|fault| ("QUORATE_PLANT", fault)));
        self.process = Some(Process::start(command.args(&self.arguments), &self.log).unwrap());
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// The exit status or, on Linux, what each thread waits for. Tells a crash from a deadlock.
    fn process_state(&mut self) -> String {
        let Some(process) = &mut self.process else {
            return "stopped by the test".to_owned();
        };
        if let Ok(Some(status)) = process.try_wait() {
            return status.to_string();
        }
        let threads =
            std::fs::read_dir(format!("/proc/{}/task", self.pid())).into_iter().flatten().flatten();
        let waits: Vec<_> =
            threads.flat_map(|it| std::fs::read_to_string(it.path().join("wchan"))).collect();
        format!("running, threads in {waits:?}")
    }

    fn is_removed(&self) -> bool {
        !self.dir.exists() && !self.is_running()
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().and_then(Process::id).expect("the node is not running")
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.reap(Duration::ZERO);
        }
    }

    /// Sends a signal by name.
    pub fn signal(&self, name: &str) {
        signal(self.pid(), name);
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn terminate(&mut self) -> ExitStatus {
        self.signal("TERM");
        let status = self.process.as_mut().unwrap().wait(STOP_TIMEOUT).await;
        let status =
            status.unwrap_or_else(|| panic!("node {} did not stop: {}", self.id, self.log_tail()));
        self.process = None;
        status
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
    kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), signal)
        .unwrap_or_else(|error| panic!("failed to send SIG{name} to {pid}: {error}"));
}

/// Polls until the condition is true. Panics with the description on timeout.
pub async fn wait_until(
    description: &str,
    timeout: Duration,
    mut condition: impl AsyncFnMut() -> bool,
) {
    let deadline = Instant::now() + timeout;
    while !condition().await {
        assert!(Instant::now() < deadline, "waited {timeout:?} for {description}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Repeats an attempt until it succeeds. Panics with the last error on timeout, even if an attempt hangs.
pub async fn retry<T, E: Debug>(
    description: &str,
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let mut last_error = None;
    let attempts = tokio::time::timeout(timeout, async {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => last_error = Some(error),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    let result = attempts.await;
    result.unwrap_or_else(|_| panic!("waited {timeout:?} for {description}: {last_error:?}"))
}

/// Waits until a process that has just been started listens on a port.
pub async fn wait_for_port(address: SocketAddr) {
    retry("the port", READY_TIMEOUT, || TcpStream::connect(address)).await;
}

/// The default options of a client, with [`REQUEST_TIMEOUT`].
pub fn client_options() -> ClientOptions {
    ClientOptions { timeout: REQUEST_TIMEOUT, ..ClientOptions::default() }
}

/// The options of a read at a level or ladder.
pub fn read_at(level: &str) -> ReadOptions {
    ReadOptions { ladder: Some(level.parse().unwrap()), ..ReadOptions::default() }
}

/// The options of a write at a level or ladder.
pub fn write_at(level: &str) -> WriteOptions {
    WriteOptions { ladder: Some(level.parse().unwrap()), ..WriteOptions::default() }
}

/// Reads a count from an environment variable, for longer runs than the default.
pub fn count_from_env(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |text| {
        text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number"))
    })
}

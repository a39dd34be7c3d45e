//! Starts the two stores under comparison. Each uses a temporary directory and stops when dropped.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use quorate_lab::ports::{free_addresses, free_block};
use rustix::process::{Signal, kill_process};
use tempfile::TempDir;

use crate::harness::process_id;

/// Maximum time for a store to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(20);

/// A running etcd or Quorate process.
pub struct Server {
    pub endpoints: Vec<String>,
    /// Endpoints of Quorate's native API.
    pub native_endpoints: Vec<String>,
    /// Process IDs by Quorate node ID.
    pub nodes: HashMap<u64, u64>,
    child: Child,
    _dir: TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        // On SIGTERM, `dev` also stops its nodes.
        let _ = kill_process(process_id(self.child.id()), Signal::TERM);
        let deadline = Instant::now() + STOP_TIMEOUT;
        while Instant::now() < deadline {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return;
            }
            std::thread::sleep(POLL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The oldest etcd that any test compares with. Debian ships it.
pub const ETCD_3_4: (u32, u32) = (3, 4);
/// For comparisons with behavior that changed after 3.4.
pub const ETCD_3_5: (u32, u32) = (3, 5);

/// Returns the etcd program that `variable` names, or else the first suitable one in PATH.
///
/// Panics if there is none of version `min_version` or newer.
pub fn find(name: &str, variable: &str, min_version: (u32, u32)) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let candidates: Vec<PathBuf> = match std::env::var_os(variable) {
        Some(named) => vec![named.into()],
        None => Vec::from_iter(std::env::split_paths(&path).map(|dir| dir.join(name))),
    };
    let found = candidates
        .into_iter()
        .find(|path| has_min_version(path, min_version));
    let (major, minor) = min_version;
    found.unwrap_or_else(|| {
        panic!("this test needs {name} {major}.{minor} or newer, in PATH or named by {variable}")
    })
}

/// Whether the program reports version `min_version` or newer.
fn has_min_version(program: &Path, min_version: (u32, u32)) -> bool {
    ["--version", "version"].iter().any(|argument| {
        let Ok(output) = Command::new(program).arg(argument).output() else {
            return false;
        };
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let version = text.split_whitespace().find_map(|word| {
            let (major, rest) = word.split_once('.')?;
            let minor = rest.split('.').next()?;
            Some((major.parse::<u32>().ok()?, minor.parse::<u32>().ok()?))
        });
        version.is_some_and(|version| version >= min_version)
    })
}

/// Starts a single-member etcd.
pub fn start_etcd(program: &Path) -> Server {
    start_etcd_from(program, |_| {})
}

/// Starts a single-member etcd on a data directory that `make_data` prepares.
pub fn start_etcd_from(program: &Path, make_data: impl FnOnce(&Path)) -> Server {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    make_data(&data);
    let ports = free_addresses(2).unwrap();
    let [client, peer] = [0, 1].map(|index| format!("http://{}", ports[index]));
    let log = std::fs::File::create(dir.path().join("log")).unwrap();
    let child = Command::new(program)
        .arg("--data-dir")
        .arg(&data)
        .args(["--listen-client-urls", &client])
        .args(["--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer])
        .args(["--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", &format!("default={peer}")])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .unwrap();
    Server {
        endpoints: vec![client],
        native_endpoints: Vec::new(),
        nodes: HashMap::new(),
        child,
        _dir: dir,
    }
}

/// Retries a `quorate` command until it succeeds.
fn retry_command(endpoint: &str, arguments: &[&str]) {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let output = Command::new(env!("CARGO_BIN_EXE_quorate"))
            .env("QUORATE_ENDPOINTS", endpoint)
            .args(arguments)
            .output()
            .unwrap();
        if output.status.success() {
            return;
        }
        assert!(Instant::now() < deadline, "{arguments:?}: {output:?}");
        std::thread::sleep(POLL);
    }
}

/// Starts one Quorate node with the given options. Also returns its metrics address.
pub fn start_node(options: &[&str]) -> (Server, String) {
    start_cluster(&[options]).remove(0)
}

/// Starts one Quorate node per list of options. Also returns their metrics addresses.
pub fn start_cluster(options: &[&[&str]]) -> Vec<(Server, String)> {
    // Three ports per node: gRPC, HTTP and the etcd API.
    let ports = free_addresses(options.len() * 3).unwrap();
    let ports: Vec<String> = ports.iter().map(ToString::to_string).collect();
    let started = options.iter().enumerate().map(|(index, options)| {
        let [grpc, http, etcd] = &ports[index * 3..][..3] else {
            unreachable!("each node has three ports")
        };
        let dir = tempfile::tempdir().unwrap();
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let others = ports
            .chunks(3)
            .enumerate()
            .filter(|(other, _)| *other != index);
        let child = Command::new(env!("CARGO_BIN_EXE_quorate"))
            .args(["server", "--id", &(index + 1).to_string(), "--listen", grpc])
            .args(["--http-listen", http, "--etcd-listen", etcd])
            .args(others.map(|(other, ports)| format!("--peer={}={}", other + 1, ports[0])))
            .arg("--dir")
            .arg(dir.path().join("data"))
            .args(*options)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        let server = Server {
            endpoints: vec![format!("http://{etcd}")],
            native_endpoints: vec![grpc.clone()],
            nodes: HashMap::new(),
            child,
            _dir: dir,
        };
        (server, http.clone())
    });
    let started: Vec<_> = started.collect();
    let create = ["keyspace", "create", "etcd", "--api", "etcd"];
    retry_command(&started[0].0.native_endpoints[0], &create);
    started
}

/// Starts Quorate with three nodes.
pub fn start_quorate() -> Server {
    start_nodes(3)
}

/// Starts Quorate with the given number of nodes.
pub fn start_nodes(nodes: usize) -> Server {
    start_in(tempfile::tempdir().unwrap(), nodes)
}

/// Starts `quorate dev` on free ports with the data directory `dir/data`, which may already exist.
/// If there is a file `dir/secret-keys`, the nodes encrypt secrets with it.
pub fn start_in(dir: TempDir, nodes: usize) -> Server {
    // `--port 0` would reuse the ports that an existing data directory has recorded.
    let port = free_block(u16::try_from(nodes * 2).unwrap()).unwrap();
    let ready = dir.path().join("ready.json");
    let log = std::fs::File::create(dir.path().join("log")).unwrap();
    let keys = Some(dir.path().join("secret-keys")).filter(|path| path.exists());
    let mut child = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .envs(keys.map(|path| ("QUORATE_SECRET_KEYS", path)))
        .args(["dev", "--nodes", &nodes.to_string(), "--etcd-port", "0"])
        .args(["--port", &port.to_string()])
        .arg("--dir")
        .arg(dir.path().join("data"))
        .arg("--ready-file")
        .arg(&ready)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .unwrap();
    let deadline = Instant::now() + READY_TIMEOUT;
    let file = loop {
        let read = std::fs::read(&ready).ok();
        let json = read.and_then(|read| serde_json::from_slice::<serde_json::Value>(&read).ok());
        if let Some(json) = json {
            break json;
        }
        if Instant::now() > deadline || !matches!(child.try_wait(), Ok(None)) {
            let _ = child.kill();
            let log = std::fs::read_to_string(dir.path().join("log"));
            panic!("quorate dev failed to start: {log:?}");
        }
        std::thread::sleep(POLL);
    };
    let endpoints = file["etcd"].as_array().unwrap().iter();
    let nodes = file["nodes"].as_array().unwrap().iter();
    let number = |value: &serde_json::Value| value.as_u64().unwrap();
    Server {
        endpoints: endpoints
            .map(|address| format!("http://{}", address.as_str().unwrap()))
            .collect(),
        native_endpoints: serde_json::from_value(file["endpoints"].clone()).unwrap(),
        nodes: nodes
            .map(|node| (number(&node["id"]), number(&node["pid"])))
            .collect(),
        child,
        _dir: dir,
    }
}

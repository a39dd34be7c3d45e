//! Starts the two stores under comparison. Each uses a temporary directory and stops when dropped.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use quorate_lab::ports::free_block;
use quorate_lab::process::Process;
use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::dev::Dev;
use crate::harness::{Cluster, READY_TIMEOUT, free_address, retry, wait_for_port};
use crate::http::wait_for_response;

/// A running etcd with a single member.
pub struct Etcd {
    pub endpoint: String,
    process: Process,
    _dir: TempDir,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.process.reap(Duration::ZERO);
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
    let found = candidates.into_iter().find(|path| has_min_version(path, min_version));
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

/// Starts an etcd of version `min_version` or newer, and waits until it serves.
pub async fn start_etcd(min_version: (u32, u32)) -> Etcd {
    start_etcd_from(min_version, |_| {}).await
}

/// Like `start_etcd`, on a data directory that `make_data` prepares.
pub async fn start_etcd_from(min_version: (u32, u32), make_data: impl FnOnce(&Path)) -> Etcd {
    let mut command = tokio::process::Command::new(find("etcd", "QUORATE_ETCD", min_version));
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    make_data(&data);
    let address = free_address();
    let [client, peer] = [address, free_address()].map(|it| format!("http://{it}"));
    command
        .arg("--data-dir")
        .arg(&data)
        .args(["--listen-client-urls", &client])
        .args(["--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer])
        .args(["--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", &format!("default={peer}")]);
    let process = Process::start(&mut command, &dir.path().join("log")).unwrap();
    wait_for_port(address).await;
    wait_for_response(address, "GET /version", "etcdserver").await;
    Etcd { endpoint: client, process, _dir: dir }
}

/// Starts one Quorate node per list of options. Also returns the URLs of their etcd ports.
pub async fn start_cluster(options: &[&[&str]]) -> (Cluster, Vec<String>) {
    let ports: Vec<SocketAddr> = options.iter().map(|_| free_address()).collect();
    let options_of = |id: u64| {
        let index = id as usize - 1;
        let own = options[index].iter().map(ToString::to_string);
        Vec::from_iter(own.chain([format!("--etcd-listen={}", ports[index])]))
    };
    let cluster = Cluster::empty().bootstrap(options.len() as u64, options_of).await;
    cluster.wait_for_success("keyspace create etcd --api etcd").await;
    let urls = ports.iter().map(|address| format!("http://{address}"));
    (cluster, urls.collect())
}

/// Starts `quorate dev` with etcd ports.
pub async fn start_quorate(nodes: u16) -> Dev {
    start_in(tempfile::tempdir().unwrap(), nodes).await
}

/// Like `start_quorate`, with the data directory `dir/data`, which may already exist.
pub async fn start_in(dir: TempDir, nodes: u16) -> Dev {
    // `--port 0` would reuse the ports that an existing data directory has recorded.
    let port = free_block(nodes * 2).unwrap();
    let options = format!("--nodes {nodes} --port {port} --etcd-port 0 --dir data");
    Dev::start_in(dir, &options).await
}

/// Connects to a store, which may have just been started.
pub async fn connect(endpoint: &str) -> KvClient<Channel> {
    let connect = || KvClient::connect(endpoint.to_owned());
    retry("a connection", READY_TIMEOUT, connect).await
}

//! The archives of past releases: how to start them, and what they must contain.
//!
//! Each has the directory `data` of a three-node `quorate dev` cluster, or the directory `backup`.
//!
//! | name | content | script |
//! | --- | --- | --- |
//! | `stopped`, `killed` | a cluster after SIGTERM, and after SIGKILL | the release's `ask` |
//! | `backup` | a backup of that cluster, from release 2 on | the release's `ask` |
//! | `lagging` | a killed cluster whose node 3 lacks the log entries of most writes | `ask-lagging` |
//! | `unfinished` | like `lagging`, but created by release 5 and written by release 6 at cluster version 11 | `ask-lagging` |
//!
//! From release 3 on, `print-key` prints the key of the secrets. From release 4 on, `stopped` and `killed` ended during a
//! partition, and `ask-partitioned` reads the writes that were not yet committed.
//!
//! The entries that node 3 lacks are puts, deletes, TTLs, touches, siblings, counters, sets, maps, leases, transactions, a
//! split and an etcd compaction, as far as the release has them. Those archives also have the directory `clients`.

use std::net::SocketAddr;
use std::process::Command;

use serde_json::Value;
use tempfile::{NamedTempFile, TempDir};

use super::{fixture, recorded, run_script};
use crate::cli::Cli;
use crate::harness::{Cluster, READY_TIMEOUT, free_address, retry, wait_for_port};
use crate::http::fetch;

/// The node IDs of every archived cluster.
pub const NODES: [u64; 3] = [1, 2, 3];

/// The number of a release, and the name of one of its archives.
#[derive(Clone, Copy)]
pub struct Archive(pub u8, pub &'static str);

impl Archive {
    /// Extracts the archive into a new directory, with the file `secret-keys` if the release has a key.
    pub fn unpack(self) -> TempDir {
        let Archive(release, name) = self;
        let directory = tempfile::tempdir().unwrap();
        let mut path = fixture(&format!("release-{release}/{name}.tar.gz"));
        // A minimal system has gzip, but no xz.
        let mut decompressed = NamedTempFile::new().unwrap();
        if let Ok(compressed) = std::fs::read(path.with_extension("xz")) {
            std::io::copy(
                &mut lzma_rust2::XzReader::new(&compressed[..], false),
                &mut decompressed,
            )
            .unwrap();
            path = decompressed.path().to_owned();
        }
        let output = Command::new("tar")
            .args(["--no-same-owner", "-xf"])
            .arg(path)
            .current_dir(directory.path())
            .output()
            .expect("failed to run tar");
        assert!(output.status.success(), "{output:?}");
        let print_key = fixture(&format!("release-{release}/print-key"));
        if print_key.exists() {
            let key = Command::new("sh").arg(print_key).output().unwrap().stdout;
            // A temporary file is private to its owner.
            let file = NamedTempFile::new_in(&directory).unwrap();
            std::fs::write(&file, key).unwrap();
            file.persist(directory.path().join("secret-keys")).unwrap();
        }
        directory
    }

    /// Asserts that a cluster returns what the release returned. The variable `ETCD` of `cli` is an etcd endpoint.
    pub async fn check_answers(self, cli: &Cli) {
        let Archive(release, name) = self;
        let own = |file: &str| format!("release-{release}/{file}");
        let (script, expected) = match name {
            "lagging" | "unfinished" => {
                ("ask-lagging".to_owned(), own(&format!("expected-{name}.txt")))
            }
            _ => (own("ask"), own("expected.txt")),
        };
        let ran = run_script(&script, cli).await;
        assert_eq!(ran.text(), recorded(&expected), "{}", ran.stderr);

        if release >= 4 && ["stopped", "killed"].contains(&name) {
            let expected = recorded(&own("expected-partitioned.txt"));
            retry("the writes of both sides of the partition", READY_TIMEOUT, async || {
                let ran = run_script(&own("ask-partitioned"), cli).await;
                (ran.text() == expected).then_some(()).ok_or(ran)
            })
            .await;
        }
    }
}

/// Waits until the catalog has these addresses. It has those of the original cluster until each node registers.
pub async fn wait_for_addresses(cli: &Cli, endpoints: &[String]) {
    retry("the new addresses in the catalog", READY_TIMEOUT, async || {
        let status = cli.run("status -o json").await;
        endpoints.iter().all(|address| status.text().contains(address)).then_some(()).ok_or(status)
    })
    .await;
}

/// Waits until all replicas of each range have the same hashes, of the log's state and of the eventual store. Panics at
/// once if two replicas differ at the same log index.
pub async fn wait_for_agreement(cli: &Cli) {
    retry("the replicas to agree", READY_TIMEOUT, async || {
        let output = cli.run("ranges --hash -o json").await;
        if output.code != 0 {
            return Err(output.stderr);
        }
        let listing = output.json();
        let ranges = listing["ranges"].as_array().unwrap();
        assert!(!ranges.is_empty(), "{listing}");
        let pending = Vec::from_iter(ranges.iter().filter(|range| !replicas_agree(range)));
        pending.first().map_or(Ok(()), |range| Err(range.to_string()))
    })
    .await;
}

fn replicas_agree(range: &Value) -> bool {
    let is_known = |hash: &Value| hash.as_str().is_some_and(|hash| !hash.is_empty());
    let replicas = range["replicas"].as_array().unwrap();
    let agree = |a: &Value, b: &Value| {
        let is_comparable =
            is_known(&a["hash"]) && is_known(&b["hash"]) && a["hash_applied"] == b["hash_applied"];
        assert!(!is_comparable || a["hash"] == b["hash"], "the replicas have diverged: {range}");
        let (a, b) = (&a["eventual"], &b["eventual"]);
        let is_complete = a["filled"] == true && is_known(&a["hash"]);
        is_comparable && (a.is_null() || is_complete) && a["hash"] == b["hash"]
    };
    !replicas.is_empty() && replicas.iter().all(|a| replicas.iter().all(|b| agree(a, b)))
}

/// The nodes of an archive, as `quorate server` processes on new ports.
pub struct Servers {
    pub cluster: Cluster,
    /// The extracted archive, without the nodes' directories.
    pub files: TempDir,
    archive: Archive,
    listen: [SocketAddr; 3],
    etcd: [SocketAddr; 3],
}

impl Servers {
    /// Extracts an archive, and starts no node.
    pub fn unpack(archive: Archive) -> Servers {
        let (cluster, files) = (Cluster::empty().named("dev"), archive.unpack());
        for name in NODES.map(|id| format!("node-{id}")) {
            std::fs::rename(files.path().join("data").join(&name), cluster.dir().join(name))
                .unwrap();
        }
        let addresses = || NODES.map(|_| free_address());
        Servers { cluster, files, archive, listen: addresses(), etcd: addresses() }
    }

    /// Starts a node for the first time, and does not wait for it. Its restarts keep the extra arguments.
    pub fn add(&mut self, id: u64, extra_args: &[String]) {
        let index = id as usize - 1;
        let peers = NODES.into_iter().zip(self.listen).filter(|(peer, _)| *peer != id);
        let mut arguments =
            Vec::from_iter(peers.map(|(peer, address)| format!("--peer={peer}={address}")));
        arguments.push(format!("--etcd-listen={}", self.etcd[index]));
        let keys = self.files.path().join("secret-keys");
        arguments.extend(keys.exists().then(|| format!("--secret-keys={}", keys.display())));
        arguments.extend_from_slice(extra_args);
        self.cluster.add(id, self.listen[index], arguments);
    }

    /// Like `add`, for all nodes.
    pub fn add_all(&mut self, extra_args: &[String]) {
        for id in NODES {
            self.add(id, extra_args);
        }
    }

    /// Waits until a node's `/readyz` responds with this status, and contains this text.
    pub async fn wait_for_readiness(&mut self, id: u64, status: u16, text: &str) {
        let http = self.cluster.node(id).http;
        wait_for_port(http).await;
        retry(&format!("{status} {text} from node {id}"), READY_TIMEOUT, async || {
            let reply = fetch(http, "GET /readyz", &[]).await;
            (reply.status == status && reply.contains(text))
                .then_some(())
                .ok_or_else(|| reply.to_string())
        })
        .await;
    }

    /// Waits until all nodes serve, and asserts that the cluster has been migrated. Writes no key.
    pub async fn wait_until_migrated(&mut self) {
        for address in self.listen {
            self.cluster.wait_for_success(&format!("scan --limit 1 --endpoints {address}")).await;
        }
        for id in NODES {
            self.wait_for_readiness(id, 200, "").await;
        }
        wait_for_addresses(&self.cli(), &self.cluster.endpoints()).await;
        let status = self.cluster.expect(0, "upgrade status -o json").await.json();
        assert!(status["cluster_version"].as_u64() >= Some(12), "{status}");
    }

    /// Waits for the migration, and asserts that the cluster has all data, and that its replicas agree.
    pub async fn check(&mut self) {
        self.wait_until_migrated().await;
        self.archive.check_answers(&self.cli()).await;
        wait_for_agreement(&self.cli()).await;
    }

    /// The shell of a client, with the variable `ETCD`.
    pub fn cli(&self) -> Cli {
        self.cluster.cli().env("ETCD", self.etcd[0].to_string())
    }
}

//! A cluster that `quorate dev` runs in a temporary directory.

use std::ops::Deref;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;

use quorate_lab::process::Process;
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;

use crate::cli::Cli;
use crate::harness::{READY_TIMEOUT, STOP_TIMEOUT, retry};

/// A running `quorate dev`. It dereferences to the shell of its initial user, in its directory.
pub struct Dev {
    process: Process,
    /// The contents of the ready file, `ready.json`.
    pub ready: Value,
    /// The endpoints of the native API.
    pub endpoints: Vec<String>,
    /// The URLs of the etcd API.
    pub etcd: Vec<String>,
    pub dir: Arc<TempDir>,
    cli: Cli,
}

impl Dev {
    /// Starts a new cluster on free ports, and waits until it serves.
    pub async fn start(options: &str) -> Dev {
        Dev::start_in(TempDir::new().unwrap(), &format!("--port 0 {options}")).await
    }

    /// Starts a cluster in a directory that may already have data. If there is a file `secret-keys`, the nodes
    /// encrypt secrets with it.
    pub async fn start_in(dir: impl Into<Arc<TempDir>>, options: &str) -> Dev {
        let dir = dir.into();
        let [log, file, keys] =
            ["dev.log", "ready.json", "secret-keys"].map(|name| dir.path().join(name));
        let cli = Cli::default().in_dir(dir.path());
        let mut command = cli.command(&format!("dev --ready-file ready.json {options}"));
        command.envs(keys.exists().then_some(("QUORATE_SECRET_KEYS", keys)));
        let mut process = Process::start(&mut command, &log).unwrap();
        let ready: Value = retry("the ready file", READY_TIMEOUT, async || {
            let output = std::fs::read_to_string(&log).unwrap();
            assert_eq!(process.try_wait().unwrap(), None, "{output}");
            serde_json::from_slice(&std::fs::read(&file).unwrap_or_default()).map_err(|_| output)
        })
        .await;
        let list = |name: &str| Vec::<String>::deserialize(&ready[name]).unwrap_or_default();
        let (endpoints, etcd) = (list("endpoints"), list("etcd"));
        let mut cli = cli.env("QUORATE_ENDPOINTS", endpoints.join(","));
        for (name, field) in [("QUORATE_CERTS_DIR", "certs"), ("QUORATE_USER", "user")] {
            if let Some(value) = ready[field].as_str() {
                cli = cli.env(name, value);
            }
        }
        let etcd = etcd.iter().map(|it| format!("http://{it}")).collect();
        Dev { process, ready, endpoints, etcd, dir, cli }
    }

    /// The shell of a client of one node.
    pub fn at(&self, node: usize) -> Cli {
        self.env("QUORATE_ENDPOINTS", &self.endpoints[node - 1])
    }

    /// The CA certificate of a secure cluster.
    pub fn ca(&self) -> PathBuf {
        let certs = self.ready["certs"].as_str().unwrap();
        self.dir.path().join(certs).join("ca.crt")
    }

    /// Sends a signal to `dev` itself, and waits for it to exit.
    pub async fn end(&mut self, signal: Signal) -> ExitStatus {
        assert!(self.process.signal(signal).unwrap());
        self.process.wait(READY_TIMEOUT).await.expect("dev did not exit")
    }

    /// Stops the cluster, and asserts a clean exit.
    pub async fn stop(&mut self) {
        let status = self.end(Signal::TERM).await;
        assert!(status.success(), "{status}");
    }
}

impl Deref for Dev {
    type Target = Cli;

    fn deref(&self) -> &Cli {
        &self.cli
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // On SIGTERM, `dev` also stops its nodes.
        let _ = self.process.signal(Signal::TERM);
        self.process.reap(STOP_TIMEOUT);
    }
}

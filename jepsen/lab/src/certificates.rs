//! Certificates for a run with TLS: its own CA, one certificate for all nodes, and one for all clients.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use quorate_client::{Client, ClientOptions, TlsOptions};
use tokio::process::Command;

use crate::error::LabError;

/// The user name in the client certificate.
const USER: &str = "lab";

/// Runs `program` to create the certificates in the run's directory, valid for the node addresses `hosts`.
pub(crate) async fn create(
    program: &Path,
    dir: &Path,
    hosts: BTreeSet<IpAddr>,
) -> Result<PathBuf, LabError> {
    let certs_dir = dir.join("lab-certs");
    // A retried run has different addresses.
    if certs_dir.exists() {
        std::fs::remove_dir_all(&certs_dir).map_err(|error| LabError::file(&certs_dir, error))?;
    }
    let hosts = hosts.iter().map(IpAddr::to_string);
    let node = ["create-node".to_owned()].into_iter().chain(hosts);
    let client = ["create-client", USER].map(str::to_owned);
    for arguments in [vec!["create-ca".to_owned()], node.collect(), client.into()] {
        let mut command = Command::new(program);
        command.arg("cert").args(&arguments);
        command.arg("--certs-dir").arg(&certs_dir);
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
        let output = output.await.map_err(|error| LabError::file(program, error))?;
        if !output.status.success() {
            let problem = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            let message = format!("failed to create certificates: {problem}");
            return Err(LabError::refused(message, "use another --dir"));
        }
    }
    Ok(certs_dir)
}

/// Creates a client that uses TLS if the run has certificates.
pub(crate) fn connect(
    options: ClientOptions,
    certs_dir: Option<&Path>,
) -> Result<Client, LabError> {
    let client = match certs_dir {
        Some(dir) => Client::connect_with_tls(options, TlsOptions::new(dir)),
        None => Client::connect(options),
    };
    client.map_err(LabError::Prepare)
}

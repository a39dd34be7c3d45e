//! Partitions and delays between the nodes of `quorate dev`, and faults between them and their `clients`.
//!
//! A file in the cluster's directory lists the nodes and the faulty links. A change rewrites it, and then asks
//! each node to reload it. Nodes apply the faults to the messages that they send (`transport`), so a healthy
//! cluster needs neither proxies nor polling.

pub(crate) mod clients;
mod transport;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::http::header::AUTHORIZATION;
use axum::http::{Method, Request, Response, StatusCode};
use futures::future::join_all;
use quorate_client::atomic_file;
use quorate_tls::{CertificateOwner, Credentials};
use serde::{Deserialize, Serialize};

pub use self::clients::ClientFault;
pub(crate) use self::transport::DevTransport;
use crate::http_client;

/// The name of the file in a cluster's directory.
pub const NETWORK_FILE: &str = "dev-network.json";
pub(crate) const RELOAD_PATH: &str = "/console/data/dev/reload";
/// Ends the problem of a node that has denied a reload.
pub const TOKEN_HINT: &str = "it needs an administrator's access token";
const DELAY_MAX_MS: u64 = 5_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// The contents of [`NETWORK_FILE`].
#[derive(Debug, Deserialize, Serialize)]
pub struct DevNetwork {
    /// The nodes' HTTP addresses, starting with that of node 1.
    pub nodes: Vec<String>,
    /// The directory with the certificate of `user`, if the nodes use TLS.
    pub certs_dir: Option<PathBuf>,
    /// The user as whom requests are sent.
    pub user: String,
    /// The links that are not healthy.
    pub links: Vec<LinkFault>,
    /// The nodes that do not serve their clients normally.
    #[serde(default)]
    pub clients: BTreeMap<u64, ClientFault>,
}

/// The state of a link, in both directions.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub struct LinkFault {
    /// The IDs of its ends, in ascending order.
    pub nodes: [u64; 2],
    /// Whether it carries no messages.
    pub blocked: bool,
    /// The delay of each message.
    pub delay_ms: u64,
}

/// A change to the links between groups of nodes.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkChange {
    /// Disjoint groups of node IDs. A single group selects its links to all other nodes, and none selects all links.
    pub groups: Vec<Vec<u64>>,
    /// Blocks or unblocks the links, if set.
    pub blocked: Option<bool>,
    /// Sets their delay, if set. At most 5,000.
    pub delay_ms: Option<u64>,
}

fn check_node(node: u64, nodes: u64) -> Result<(), String> {
    if !(1..=nodes).contains(&node) {
        return Err(format!("invalid node {node}: the cluster has the nodes 1 to {nodes}"));
    }
    Ok(())
}

fn is_denied(response: &Response<String>) -> bool {
    matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

fn invalid_input(problem: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, problem)
}

impl LinkChange {
    fn validate(&self, nodes: u64) -> Result<(), String> {
        let mut seen = BTreeSet::new();
        for node in self.groups.iter().flatten() {
            check_node(*node, nodes)?;
            if !seen.insert(node) {
                return Err(format!("invalid groups: node {node} appears twice"));
            }
        }
        if self.groups.len() == 1 && seen.len() as u64 == nodes {
            return Err("invalid group: it has all nodes, so no link leaves it".to_owned());
        }
        if self.delay_ms > Some(DELAY_MAX_MS) {
            return Err(format!("invalid delay: the maximum is {DELAY_MAX_MS} ms"));
        }
        Ok(())
    }

    fn selects(&self, nodes: [u64; 2]) -> bool {
        let [one, other] =
            nodes.map(|node| self.groups.iter().position(|group| group.contains(&node)));
        match self.groups.len() {
            0 => true,
            1 => one != other,
            _ => one != other && one.is_some() && other.is_some(),
        }
    }
}

impl DevNetwork {
    /// Reads the file in a cluster's directory.
    ///
    /// # Errors
    ///
    /// The file is missing or invalid.
    pub fn read(dir: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&std::fs::read(dir.join(NETWORK_FILE))?)?)
    }

    /// Replaces the file in a cluster's directory.
    ///
    /// # Errors
    ///
    /// The file cannot be written.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        atomic_file::replace(&dir.join(NETWORK_FILE), &serde_json::to_vec(self)?, None)
    }

    /// Applies a change to the file. It takes effect with [`DevNetwork::reload_nodes`].
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::InvalidInput`] describes an invalid change. Other errors are those of the file.
    pub fn change(dir: &Path, change: &LinkChange) -> io::Result<Self> {
        Self::update(dir, |network| {
            let count = network.nodes.len() as u64;
            change.validate(count).map_err(invalid_input)?;
            let mut links = Vec::new();
            for nodes in (1..count).flat_map(|one| (one + 1..=count).map(move |other| [one, other]))
            {
                let mut link = network.link(nodes);
                if change.selects(nodes) {
                    link.blocked = change.blocked.unwrap_or(link.blocked);
                    link.delay_ms = change.delay_ms.unwrap_or(link.delay_ms);
                }
                links.extend((link.blocked || link.delay_ms > 0).then_some(link));
            }
            network.links = links;
            Ok(())
        })
    }

    /// Sets or removes the fault of some nodes' clients in the file.
    ///
    /// # Errors
    ///
    /// As for [`DevNetwork::change`].
    pub fn change_clients(
        dir: &Path,
        nodes: &[u64],
        fault: Option<ClientFault>,
    ) -> io::Result<Self> {
        Self::update(dir, |network| {
            for node in network.select(nodes)? {
                network.clients.remove(&node);
                network.clients.extend(fault.map(|fault| (node, fault)));
            }
            Ok(())
        })
    }

    /// Returns `nodes`, or all nodes if there are none.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::InvalidInput`] for a node that the cluster does not have.
    pub fn select(&self, nodes: &[u64]) -> io::Result<Vec<u64>> {
        let count = self.nodes.len() as u64;
        nodes.iter().try_for_each(|node| check_node(*node, count)).map_err(invalid_input)?;
        Ok((1..=count).filter(|node| nodes.is_empty() || nodes.contains(node)).collect())
    }

    fn update(dir: &Path, change: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<Self> {
        // The file itself is replaced, so concurrent changes lock its directory.
        let lock = File::open(dir)?;
        lock.lock()?;
        let mut network = Self::read(dir)?;
        change(&mut network)?;
        network.write(dir).map(|()| network)
    }

    fn link(&self, mut nodes: [u64; 2]) -> LinkFault {
        nodes.sort_unstable();
        let found = self.links.iter().find(|link| link.nodes == nodes);
        found.copied().unwrap_or(LinkFault { nodes, ..LinkFault::default() })
    }

    /// Makes all nodes but the `skipped` ones apply the file. Returns a problem for each that did not confirm it.
    /// `token` is the caller's access token, for a cluster with authentication.
    pub async fn reload_nodes(&self, skipped: &[u64], token: Option<&str>) -> Vec<String> {
        let nodes = (1..=self.nodes.len()).filter(|node| !skipped.contains(&(*node as u64)));
        let reloads = nodes.map(|node| async move {
            let reload = self.request(node, Method::POST, RELOAD_PATH, String::new(), token);
            let problem = match reload.await {
                Ok(response) if response.status().is_success() => return None,
                Ok(response) if is_denied(&response) => {
                    format!("{}; {TOKEN_HINT}", response.status())
                }
                Ok(response) => format!("{} {}", response.status(), response.body().trim()),
                Err(error) => error.to_string(),
            };
            Some(format!("node {node} did not confirm the change: {problem}"))
        });
        join_all(reloads).await.into_iter().flatten().collect()
    }

    /// Sends a request to a node's HTTP port, which no fault affects. The node gets `token` only if it requires one,
    /// because the token may be for another cluster.
    pub(crate) async fn request(
        &self,
        node: usize,
        method: Method,
        path: &str,
        body: String,
        token: Option<&str>,
    ) -> io::Result<Response<String>> {
        let response = self.send(node, method.clone(), path, body.clone(), None).await?;
        if token.is_some() && is_denied(&response) {
            return self.send(node, method, path, body, token).await;
        }
        Ok(response)
    }

    async fn send(
        &self,
        node: usize,
        method: Method,
        path: &str,
        body: String,
        token: Option<&str>,
    ) -> io::Result<Response<String>> {
        let address = node.checked_sub(1).and_then(|index| self.nodes.get(index));
        let address = address.ok_or_else(|| io::Error::other(format!("invalid node {node}")))?;
        let credentials = self
            .certs_dir
            .as_ref()
            .map(|dir| Credentials::open(dir, CertificateOwner::User(self.user.clone())));
        let credentials = credentials.transpose().map_err(io::Error::other)?;
        let mut request =
            Request::builder().method(method).uri(path).header("quorate-console", "1");
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        tokio::time::timeout(
            REQUEST_TIMEOUT,
            http_client::send(address, credentials, request, body),
        )
        .await?
    }
}

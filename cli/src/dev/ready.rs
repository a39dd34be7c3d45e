//! Detects that a local cluster is ready, and writes the ready file.
//!
//! A cluster is ready once a linearizable write has succeeded and the nodes serve reads on their own ports.

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::connection::Connection;
use quorate_client::{Client, ClientError, ClientOptions, ReadOptions, WriteOptions};
use quorate_etcd::ETCD_KEYSPACE_DEFAULT;
use quorate_types::{Api, KeyspaceOptions, Ladder, Level, Mode};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::cluster_dir::write_atomically;
use super::error::DevError;
use super::secure::{self, DEV_USER};
use super::topology::Topology;

/// Timeout of one attempt of the write, which is retried until it succeeds.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum time for a node to respond on its own port once the cluster is serving.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// The keyspace that always exists.
const KEYSPACE: &str = "default";
/// The probe key, which is only deleted: a put that timed out could arrive after its delete, and leave the key behind.
/// Its name avoids collisions with user keys.
const PROBE_KEY: &str = "\u{0}quorate-dev-ready";

/// Waits until the cluster is serving. Returns the nodes that do not respond on their own port.
pub(super) async fn wait(topology: &Topology) -> Vec<u64> {
    while write_once(topology).await.is_err() {
        sleep(RETRY_DELAY).await;
    }
    // Needed for data from the previous release. The timeout keeps nodes that are down from blocking the rest.
    let finished = async {
        while finish_upgrade(topology).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    };
    let _ = timeout(NODE_TIMEOUT, finished).await;
    if topology.certs_dir.is_some() {
        while enable_auth(topology).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }
    ensure_etcd_keyspace(topology).await;
    let probes = topology.nodes.iter().map(|node| async {
        let responded =
            timeout(NODE_TIMEOUT, wait_until_serving(topology, node.listen.to_string()));
        (node.id, responded.await.is_ok())
    });
    join_all(probes)
        .await
        .into_iter()
        .filter(|(_, responded)| !responded)
        .map(|(id, _)| id)
        .collect()
}

fn client(topology: &Topology, endpoints: Vec<String>) -> Result<Client, ClientError> {
    let connection = Connection {
        options: ClientOptions {
            endpoints,
            keyspace: KEYSPACE.to_owned(),
            timeout: ATTEMPT_TIMEOUT,
            ..ClientOptions::default()
        },
        tls: topology.certs_dir.as_deref().map(secure::tls_options),
        access_token: None,
    };
    connection.client()
}

/// All nodes of a local cluster run the same binary, so there is no rolling downgrade to allow for.
async fn finish_upgrade(topology: &Topology) -> Result<(), ClientError> {
    let client = client(topology, topology.endpoints())?;
    client.admin().finish_upgrade().await.map(drop)
}

async fn enable_auth(topology: &Topology) -> Result<(), ClientError> {
    secure::enable_auth(&client(topology, topology.endpoints())?).await
}

async fn write_once(topology: &Topology) -> Result<(), ClientError> {
    let client = client(topology, topology.endpoints())?;
    let options =
        WriteOptions { ladder: Some(Ladder::from(Level::Linearizable)), ..WriteOptions::default() };
    client.delete_with(PROBE_KEY, options).await?;
    Ok(())
}

/// Creates the keyspace for etcd clients, unless it exists from an earlier run.
async fn ensure_etcd_keyspace(topology: &Topology) {
    if topology.etcd_endpoints().is_empty() {
        return;
    }
    let options =
        KeyspaceOptions { mode: Mode::Strong, api: Api::Etcd, ..KeyspaceOptions::default() };
    let make = async || {
        let client = client(topology, topology.endpoints())?;
        let admin = client.admin();
        match admin.keyspace(ETCD_KEYSPACE_DEFAULT).await {
            Ok(Some(_)) => Ok(()),
            // A missing keyspace can also be reported as an error.
            Ok(None) | Err(_) => {
                let created = admin.create_growing_keyspace(
                    ETCD_KEYSPACE_DEFAULT,
                    &options,
                    Default::default(),
                );
                created.await.map(|_| ())
            }
        }
    };
    while make().await.is_err() {
        sleep(RETRY_DELAY).await;
    }
}

async fn wait_until_serving(topology: &Topology, endpoint: String) {
    let read = async |endpoint: String| {
        let options = ReadOptions {
            ladder: Some(Ladder::from(Level::Linearizable)),
            ..ReadOptions::default()
        };
        client(topology, vec![endpoint])?.get_with(PROBE_KEY, options).await
    };
    while read(endpoint.clone()).await.is_err() {
        sleep(RETRY_DELAY).await;
    }
}

/// Writes the ready file. `pids` holds the nodes' process IDs, in node order.
pub(super) fn write_file(path: &Path, topology: &Topology, pids: &[u32]) -> Result<(), DevError> {
    let text = format!("{}\n", description(topology, pids));
    write_atomically(path, text.as_bytes())
}

fn description(topology: &Topology, pids: &[u32]) -> Value {
    let nodes = topology.nodes.iter().zip(pids).map(|(node, pid)| {
        json!({
            "id": node.id,
            "pid": pid,
            "endpoint": node.listen.to_string(),
            "http": node.http.to_string(),
            "dir": node.dir.display().to_string(),
        })
    });
    let mut description = json!({
        "endpoints": topology.endpoints(),
        "etcd": topology.etcd_endpoints(),
        "nodes": nodes.collect::<Vec<_>>(),
    });
    if let Some(dir) = &topology.certs_dir {
        description["certs"] = json!(dir);
        description["user"] = json!(DEV_USER);
    }
    description
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_ready_file_has_the_fields_of_the_interface() {
        let topology = Topology::plan(2, 0, 0, &[], Path::new("/data")).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ready.json");
        write_file(&path, &topology, &[11, 12]).unwrap();
        let read: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        assert_eq!(read["endpoints"].as_array().unwrap().len(), 2);
        assert_eq!(read["etcd"].as_array().unwrap().len(), 2);
        assert_eq!(read["nodes"][1]["id"], 2);
        assert_eq!(read["nodes"][1]["pid"], 12);
        assert_eq!(read["nodes"][1]["dir"], "/data/node-2");
        assert_eq!(read["nodes"][0]["endpoint"], read["endpoints"][0]);
        assert!(read["nodes"][0]["http"].as_str().unwrap().contains(':'));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}

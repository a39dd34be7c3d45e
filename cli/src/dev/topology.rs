//! The nodes, ports and directories of a local cluster.
//!
//! Ports are probed before any node starts, so that a port in use cannot cause a partial startup.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use quorate_lab::ports::free_block;

use super::cluster_dir::node_dir;
use super::error::DevError;

/// Maximum number of nodes in a local cluster.
pub const DEV_NODES_MAX: u16 = 9;
/// Each node uses a gRPC port, followed by an HTTP port.
const PORTS_PER_NODE: u16 = 2;
/// The cluster name stored in the nodes' data.
const CLUSTER_NAME: &str = "dev";

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodePlan {
    /// The node ID, starting at 1.
    pub id: u64,
    /// The gRPC listen address.
    pub listen: SocketAddr,
    /// The HTTP listen address.
    pub http: SocketAddr,
    /// The listen address for etcd clients, or `None` if the port was in use.
    pub etcd: Option<SocketAddr>,
    /// The node's data directory.
    pub dir: PathBuf,
}

/// The layout of a local cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// The nodes, in ID order.
    pub nodes: Vec<NodePlan>,
    /// The directory with the certificates of the nodes and the initial user, or `None` without TLS.
    pub certs_dir: Option<PathBuf>,
    /// The directory with the network file, or `None` if the cluster cannot be partitioned.
    pub network_dir: Option<PathBuf>,
}

impl Topology {
    /// Plans `nodes` nodes under `dir`. etcd clients get every second port starting at `etcd_port`, if free,
    /// or any free port if it is 0. The other ports start at `port`. If that is 0, the ports in `last` are
    /// reused if all are free, to keep addresses stable; otherwise any free ports are used. All ports were
    /// free when probed.
    ///
    /// # Errors
    ///
    /// [`DevError::NodeCount`], [`DevError::PortsOutOfRange`], [`DevError::PortInUse`].
    pub fn plan(
        nodes: u16,
        port: u16,
        etcd_port: u16,
        last: &[u16],
        dir: &Path,
    ) -> Result<Self, DevError> {
        if nodes == 0 || nodes > DEV_NODES_MAX {
            return Err(DevError::NodeCount { nodes });
        }
        let ports_total = nodes * PORTS_PER_NODE;
        if port != 0 && port.checked_add(ports_total - 1).is_none() {
            return Err(DevError::PortsOutOfRange { port, nodes });
        }
        let ports_total = usize::from(ports_total);
        let reserved = if port != 0 {
            reserve_ports(&(port..).take(ports_total).collect::<Vec<_>>())?
        } else {
            let reused = (last.len() == ports_total).then(|| reserve_ports(last).ok());
            match reused.flatten() {
                Some(reserved) => reserved,
                None => reserve_ports(&vec![0; ports_total])?,
            }
        };
        let etcd = reserve_etcd_ports(nodes, etcd_port);
        let plans =
            reserved.chunks_exact(usize::from(PORTS_PER_NODE)).zip(etcd.iter()).zip(1..).map(
                |((pair, etcd), id)| NodePlan {
                    id,
                    listen: pair[0].1,
                    http: pair[1].1,
                    etcd: etcd.as_ref().map(|reserved| reserved.1),
                    dir: node_dir(dir, id),
                },
            );
        Ok(Self { nodes: plans.collect(), certs_dir: None, network_dir: None })
    }

    /// The number of nodes that must run for the cluster to serve.
    pub fn majority(&self) -> usize {
        self.nodes.len() / 2 + 1
    }

    /// The gRPC addresses, in the format of `--endpoints`.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.listen.to_string()).collect()
    }

    /// The addresses for etcd clients.
    pub fn etcd_endpoints(&self) -> Vec<String> {
        let served = self.nodes.iter().filter_map(|node| node.etcd);
        served.map(|address| address.to_string()).collect()
    }

    /// All ports, in the order of the nodes.
    pub fn ports(&self) -> Vec<u16> {
        self.nodes.iter().flat_map(|node| [node.listen.port(), node.http.port()]).collect()
    }

    /// The arguments that start a node, except those that tie it to its parent process.
    pub fn arguments(&self, node: &NodePlan) -> Vec<String> {
        let mut arguments = vec![
            "server".to_owned(),
            format!("--id={}", node.id),
            format!("--dir={}", node.dir.display()),
            format!("--listen={}", node.listen),
            format!("--http-listen={}", node.http),
            format!("--cluster={CLUSTER_NAME}"),
        ];
        arguments.extend(node.etcd.map(|etcd| format!("--etcd-listen={etcd}")));
        let certs = self.certs_dir.as_ref();
        arguments.extend(certs.map(|dir| format!("--certs-dir={}", dir.display())));
        arguments
            .extend(self.network_dir.iter().map(|dir| format!("--dev-cluster={}", dir.display())));
        let peers = self.nodes.iter().filter(|peer| peer.id != node.id);
        arguments.extend(peers.map(|peer| format!("--peer={}={}", peer.id, peer.listen)));
        arguments
    }
}

/// Binds all ports at once, so that no port is chosen twice.
fn reserve_ports(ports: &[u16]) -> Result<Vec<(TcpListener, SocketAddr)>, DevError> {
    ports.iter().map(|port| reserve_port(*port)).collect()
}

/// Binds an etcd port for each node. A node whose port is in use gets none.
fn reserve_etcd_ports(nodes: u16, port: u16) -> Vec<Option<(TcpListener, SocketAddr)>> {
    let ports = (0..nodes).map(|node| match port {
        0 => Some(0),
        port => port.checked_add(node * PORTS_PER_NODE),
    });
    ports.map(|port| reserve_port(port?).ok()).collect()
}

/// Binds a port. For port 0, picks one outside the ephemeral range, where an outgoing connection could take
/// it before the node listens.
fn reserve_port(port: u16) -> Result<(TcpListener, SocketAddr), DevError> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let chosen = if port == 0 { free_block(1) } else { Ok(port) };
    chosen
        .and_then(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)))
        .and_then(|listener| {
            let bound = listener.local_addr()?;
            Ok((listener, bound))
        })
        .map_err(|source| DevError::PortInUse { address, source })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn any_free_ports_are_all_different() {
        let topology = Topology::plan(3, 0, 0, &[], Path::new("d")).unwrap();
        let mut ports = topology.ports();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 6);
        assert_eq!(topology.nodes[2].dir, Path::new("d/node-3"));
    }

    #[test]
    fn free_ports_avoid_ephemeral_range() {
        let topology = Topology::plan(3, 0, 0, &[], Path::new("d")).unwrap();
        let etcd = topology.nodes.iter().map(|node| node.etcd.unwrap().port());
        for port in topology.ports().into_iter().chain(etcd) {
            assert!(port < 32_768, "{port}");
        }
    }

    #[test]
    fn ports_follow_each_other_and_one_in_use_is_named() {
        let holder = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = holder.local_addr().unwrap();
        match Topology::plan(1, taken.port(), 0, &[], Path::new("d")) {
            Err(DevError::PortInUse { address, .. }) => assert_eq!(address, taken),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn ports_of_the_last_run_are_taken_again_if_all_are_free() {
        let last = Topology::plan(2, 0, 0, &[], Path::new("d")).unwrap().ports();
        let reused = Topology::plan(2, 0, 0, &last, Path::new("d")).unwrap();
        assert_eq!(reused.ports(), last);
        let _holder = TcpListener::bind(("127.0.0.1", last[1])).unwrap();
        let others = Topology::plan(2, 0, 0, &last, Path::new("d")).unwrap();
        assert!(!others.ports().contains(&last[1]));
    }

    #[test]
    fn explicit_ports_may_repeat_last_run() {
        let first = Topology::plan(3, 0, 0, &[], Path::new("d")).unwrap();
        let port = first.nodes[0].listen.port();
        // Six consecutive ports may not be free, but the first one is.
        let last = [port, port];
        let reused = Topology::plan(1, port, 0, &last, Path::new("d"));
        let free = TcpListener::bind(("127.0.0.1", port + 1)).is_ok();
        assert!(reused.is_ok() || !free, "{reused:?}");
    }

    #[test]
    fn counts_and_ports_have_bounds() {
        assert!(matches!(
            Topology::plan(0, 0, 0, &[], Path::new("d")),
            Err(DevError::NodeCount { nodes: 0 })
        ));
        assert!(matches!(
            Topology::plan(10, 0, 0, &[], Path::new("d")),
            Err(DevError::NodeCount { .. })
        ));
        assert!(matches!(
            Topology::plan(3, 65_531, 0, &[], Path::new("d")),
            Err(DevError::PortsOutOfRange { .. })
        ));
    }

    #[test]
    fn node_arguments_list_peers() {
        let topology = Topology::plan(3, 0, 0, &[], Path::new("d")).unwrap();
        let arguments = topology.arguments(&topology.nodes[1]);
        let peers: Vec<_> =
            arguments.iter().filter(|argument| argument.starts_with("--peer=")).collect();
        assert_eq!(peers.len(), 2);
        assert!(peers[0].starts_with("--peer=1=127.0.0.1:"), "{peers:?}");
        assert!(peers[1].starts_with("--peer=3=127.0.0.1:"), "{peers:?}");
        assert_eq!(topology.majority(), 2);
    }
}

//! Hosts for nodes, and the network faults between them.
//!
//! There are two kinds. *netns* gives each node a network namespace and lets the kernel drop packets;
//! it needs Linux and root. *proxy* runs TCP proxies in this process on the loopback interface, and
//! works on any system without privileges. For both, `node` starts and kills the processes.

mod netns;
mod proxy;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::process::Command;

use crate::error::LabError;
use crate::nemesis::Nemesis;

pub use netns::preflight;

/// A directed link between two nodes, usually one to block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Link {
    /// The sending node.
    pub from: usize,
    /// The receiving node.
    pub to: usize,
}

/// The degradation of a link that is not fully blocked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkFault {
    /// The fixed delay added to all traffic.
    pub delay: Duration,
    /// The maximum additional random delay. Order is preserved.
    pub jitter: Duration,
    /// The bandwidth limit; `None` means unlimited.
    pub bytes_per_second: Option<u64>,
    /// The percentage of packets to drop.
    pub loss_percent: u8,
    /// Whether connections are reset.
    pub resets: bool,
}

impl LinkFault {
    /// Combines two degradations.
    pub(crate) fn combine(self, other: Self) -> Self {
        let both = |a: Option<u64>, b: Option<u64>| a.into_iter().chain(b).min();
        Self {
            delay: self.delay + other.delay,
            jitter: self.jitter + other.jitter,
            bytes_per_second: both(self.bytes_per_second, other.bytes_per_second),
            loss_percent: self.loss_percent.max(other.loss_percent),
            resets: self.resets || other.resets,
        }
    }
}

/// The degraded links. All other links are unaffected.
pub type LinkFaults = BTreeMap<Link, LinkFault>;

/// Which of a node's ports its peers connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerPort {
    /// The client port.
    Shared,
    /// This many other ports. The first is the one that Quorate uses for HTTP.
    Separate(usize),
}

/// The kinds of hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostsKind {
    /// Network namespaces.
    Netns,
    /// TCP proxies on the loopback interface.
    Proxy,
}

/// The hosts of a run. Nodes are numbered from 1, like the cluster's node IDs.
#[async_trait]
pub trait Hosts: Send + Sync {
    /// The address on which a node serves gRPC.
    fn listen(&self, node: usize) -> SocketAddr;

    /// The address on which a node serves HTTP.
    fn http(&self, node: usize) -> SocketAddr;

    /// The address that a third-party node dials for another's peer port `index`, counting from 0. For a link from a
    /// node to itself, the address on which it listens.
    fn peer_address(&self, link: Link, index: usize) -> SocketAddr;

    /// The address that `from` dials to reach `to`, if it differs from the listen address.
    fn detour(&self, from: usize, to: usize) -> Option<SocketAddr>;

    /// Builds a command that runs a program on the node's host.
    fn command(&self, node: usize, program: &Path) -> Command;

    /// Blocks exactly these links and unblocks all others. Client traffic is never blocked.
    async fn cut(&self, cuts: &BTreeSet<Link>) -> Result<(), LabError>;

    /// The total number of packets, or connections and stream chunks, blocked so far.
    async fn held(&self) -> Result<u64, LabError>;

    /// Degrades exactly these links. Plan validation has already rejected unsupported faults.
    async fn strain(&self, strains: &LinkFaults) -> Result<(), LabError>;

    /// The total number of packets, stream chunks or connections degraded so far.
    async fn strained(&self) -> Result<u64, LabError>;

    /// Bytes that stalled connections have yet to deliver. Data blocked by a partition
    /// arrives only when the sender retransmits it, which can be seconds after the heal.
    async fn on_their_way(&self) -> Result<u64, LabError>;

    /// Removes everything that was created for this run.
    async fn close(&self);
}

impl HostsKind {
    /// All kinds.
    pub const ALL: [Self; 2] = [Self::Netns, Self::Proxy];

    /// Its name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Netns => "netns",
            Self::Proxy => "proxy",
        }
    }

    /// Describes its requirements and the faults that it supports.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Netns => {
                "network namespaces: need Linux, root, `ip` and `nft`; support one-way and two-way \
                 partitions per node pair (packets are dropped silently), random packet loss, bandwidth \
                 limits and connection resets, but not delays"
            }
            Self::Proxy => {
                "TCP proxies on loopback: any system, no root; support one-way and two-way partitions per \
                 node pair (streams stall and new connections hang), delays, bandwidth limits and connection \
                 resets, but not packet loss"
            }
        }
    }

    /// Whether this kind of host supports a nemesis.
    pub(crate) const fn supports(self, nemesis: Nemesis) -> bool {
        match self {
            // The target kernels have no queueing discipline that delays packets.
            Self::Netns => !matches!(nemesis, Nemesis::Delay),
            Self::Proxy => !matches!(nemesis, Nemesis::Loss),
        }
    }

    fn check(self, nemeses: &[Nemesis]) -> Result<(), LabError> {
        let Some(impossible) = nemeses.iter().find(|nemesis| !self.supports(**nemesis)) else {
            return Ok(());
        };
        let (name, nemesis_name) = (self.name(), impossible.name());
        let others = Self::ALL.into_iter().find(|kind| kind.supports(*impossible));
        let hint = others.map(|kind| format!("--hosts {}: {}", kind.name(), kind.description()));
        Err(LabError::refused(
            format!(
                "the nemesis {nemesis_name} is not supported on {name} ({})",
                self.description()
            ),
            hint.unwrap_or_default(),
        ))
    }

    /// Validates the requested kind or, if there is none, picks the best one that supports all nemeses.
    pub(crate) async fn choose(
        requested: Option<Self>,
        nemeses: &[Nemesis],
    ) -> Result<Self, LabError> {
        match requested {
            Some(Self::Proxy) => Self::Proxy.check(nemeses).map(|()| Self::Proxy),
            Some(Self::Netns) => {
                Self::Netns.check(nemeses)?;
                match preflight().await {
                    Ok(()) => Ok(Self::Netns),
                    Err(missing) => Err(LabError::refused(
                        format!("--hosts netns is not available: {missing}"),
                        "try --hosts proxy",
                    )),
                }
            }
            None if Self::Netns.check(nemeses).is_err() => {
                Self::Proxy.check(nemeses).map(|()| Self::Proxy)
            }
            None => match preflight().await {
                Ok(()) => Ok(Self::Netns),
                Err(_) => Self::Proxy.check(nemeses).map(|()| Self::Proxy),
            },
        }
    }

    /// Creates hosts for `nodes` nodes, whose peers connect to the port selected by `peer_port`.
    pub(crate) async fn open(
        self,
        nodes: usize,
        peer_port: PeerPort,
    ) -> Result<Arc<dyn Hosts>, LabError> {
        Ok(match self {
            Self::Netns => Arc::new(netns::Netns::open(nodes).await?),
            Self::Proxy => Arc::new(proxy::Proxies::open(nodes, peer_port).await?),
        })
    }
}

impl std::str::FromStr for HostsKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == text);
        found.ok_or_else(|| "valid values are netns and proxy".to_owned())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[tokio::test]
    async fn unsupported_nemesis_is_rejected_by_name() {
        let check = async |requested, nemesis, expected: &str| {
            let error = HostsKind::choose(Some(requested), &[nemesis]).await.unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        };
        check(HostsKind::Netns, Nemesis::Delay, "delay is not supported on netns").await;
        check(HostsKind::Proxy, Nemesis::Loss, "loss is not supported on proxy").await;
        let chosen = HostsKind::choose(None, &[Nemesis::Delay]).await.unwrap();
        assert_eq!(chosen, HostsKind::Proxy, "only proxies support delays");
        let both = [Nemesis::Delay, Nemesis::Loss];
        assert!(HostsKind::choose(None, &both).await.is_err());
    }

    #[test]
    fn link_faults_combine() {
        let slow = LinkFault {
            delay: Duration::from_millis(10),
            bytes_per_second: Some(900),
            ..LinkFault::default()
        };
        let slower = LinkFault {
            delay: Duration::from_millis(5),
            bytes_per_second: Some(100),
            resets: true,
            ..LinkFault::default()
        };
        let both = slow.combine(slower);
        assert_eq!(both.delay, Duration::from_millis(15));
        assert_eq!(both.bytes_per_second, Some(100));
        assert!(both.resets);
    }
}

//! The nemeses, which inject faults. Each fault records evidence that it took effect.
//!
//! Several nemeses can run concurrently, each on its own schedule. `partition` computes which links to
//! block. `runner` injects and heals faults, using `links` for degraded links, `disks` for disk
//! faults, and `corruption` for corruption.

mod corruption;
mod disks;
mod failover;
mod links;
mod nodes;
mod partition;
mod ranges;
mod runner;
mod timing;
mod upgrade;

use std::str::FromStr;
use std::time::Duration;

use serde_json::{Value as Json, json};

use crate::error::LabError;

pub(crate) use corruption::DATA_LOSS;
pub(crate) use runner::{NemesisContext, run_nemesis};
pub use timing::{FaultTiming, TimeRange};
pub(crate) use upgrade::finish as finish_upgrade;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nemesis {
    /// Partitions the nodes into two halves.
    Halves,
    /// Partitions a minority from the rest.
    Minority,
    /// Each node reaches a majority, but no two nodes reach the same one.
    MajorityRing,
    /// Partitions the nodes into two halves, with one node that reaches both.
    Bridge,
    /// One node can receive but not send, or the reverse.
    OneWay,
    /// Partitions the leader from all other nodes. Clients still reach it.
    IsolateLeader,
    /// Partitions one region from the others.
    IsolateRegion,
    /// A partition into halves that starts and heals several times a second.
    Flapping,
    /// kill -9 of a random node.
    KillOne,
    /// kill -9 of the leader.
    KillLeader,
    /// kill -9 of a majority at once.
    KillMajority,
    /// kill -9 of all nodes at once.
    KillAll,
    /// SIGSTOP of a random node.
    PauseOne,
    /// SIGSTOP of the leader, longer than an election takes.
    PauseLeader,
    /// SIGSTOP of all nodes.
    PauseAll,
    /// Stops and restarts the nodes gracefully, one at a time.
    RollingRestart,
    /// Offsets a minority's clocks by up to two seconds, in either direction.
    ClockSkew,
    /// Makes one node's clock jump back and forth many times a second.
    ClockStrobe,
    /// Power loss on a random node: it is killed and loses its unsynced writes.
    PowerCut,
    /// Power loss on all nodes at once.
    PowerCutAll,
    /// Slows down syncs on a minority of the nodes.
    DiskSlow,
    /// One node's disk is full.
    DiskFull,
    /// One node's syncs fail, and their data is lost.
    SyncError,
    /// Flips bits in the files of a stopped node.
    BitFlip,
    /// Asks the leader to transfer leadership of its ranges.
    TransferLeader,
    /// Replicas of a range move to other nodes.
    Move,
    /// Splits and merges ranges.
    Split,
    /// Drains a node, then cancels the drain.
    Drain,
    /// New nodes join.
    Join,
    /// A rolling upgrade to a newer binary, with some rollbacks.
    Upgrade,
    /// Delays traffic between nodes.
    Delay,
    /// Limits the bandwidth between nodes.
    SlowLink,
    /// Packets between nodes are lost at random.
    Loss,
    /// Connections between nodes are reset.
    Reset,
}

impl Nemesis {
    /// All nemeses.
    pub const ALL: [Self; 34] = [
        Self::Halves,
        Self::Minority,
        Self::MajorityRing,
        Self::Bridge,
        Self::OneWay,
        Self::IsolateLeader,
        Self::IsolateRegion,
        Self::Flapping,
        Self::KillOne,
        Self::KillLeader,
        Self::KillMajority,
        Self::KillAll,
        Self::PauseOne,
        Self::PauseLeader,
        Self::PauseAll,
        Self::RollingRestart,
        Self::ClockSkew,
        Self::ClockStrobe,
        Self::PowerCut,
        Self::PowerCutAll,
        Self::DiskSlow,
        Self::DiskFull,
        Self::SyncError,
        Self::BitFlip,
        Self::TransferLeader,
        Self::Move,
        Self::Split,
        Self::Drain,
        Self::Join,
        Self::Upgrade,
        Self::Delay,
        Self::SlowLink,
        Self::Loss,
        Self::Reset,
    ];

    /// Its name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Halves => "halves",
            Self::Minority => "minority",
            Self::MajorityRing => "majority-ring",
            Self::Bridge => "bridge",
            Self::OneWay => "one-way",
            Self::IsolateLeader => "isolate-leader",
            Self::IsolateRegion => "isolate-region",
            Self::Flapping => "flapping",
            Self::KillOne => "kill",
            Self::KillLeader => "kill-leader",
            Self::KillMajority => "kill-majority",
            Self::KillAll => "kill-all",
            Self::PauseOne => "pause",
            Self::PauseLeader => "pause-leader",
            Self::PauseAll => "pause-all",
            Self::RollingRestart => "rolling-restart",
            Self::ClockSkew => "clock-skew",
            Self::ClockStrobe => "clock-strobe",
            Self::PowerCut => "power-cut",
            Self::PowerCutAll => "power-cut-all",
            Self::DiskSlow => "disk-slow",
            Self::DiskFull => "disk-full",
            Self::SyncError => "fsync-error",
            Self::BitFlip => "bit-flip",
            Self::TransferLeader => "transfer-leader",
            Self::Move => "move",
            Self::Split => "split",
            Self::Drain => "drain",
            Self::Join => "join",
            Self::Upgrade => "upgrade",
            Self::Delay => "delay",
            Self::SlowLink => "slow-link",
            Self::Loss => "loss",
            Self::Reset => "reset",
        }
    }

    /// Whether it needs disk fault injection in the nodes.
    pub(crate) const fn needs_disk_faults(self) -> bool {
        matches!(
            self,
            Self::PowerCut | Self::PowerCutAll | Self::DiskSlow | Self::DiskFull | Self::SyncError
        )
    }

    /// Whether it must know the leader.
    pub(crate) const fn targets_leader(self) -> bool {
        matches!(
            self,
            Self::IsolateLeader | Self::KillLeader | Self::PauseLeader | Self::TransferLeader
        )
    }

    /// Whether it partitions random nodes. Such faults may never separate the leader from a majority for long enough.
    pub(crate) const fn is_random_partition(self) -> bool {
        matches!(
            self,
            Self::Halves
                | Self::Minority
                | Self::MajorityRing
                | Self::Bridge
                | Self::OneWay
                | Self::Flapping
        )
    }

    /// The largest difference that it causes between two nodes' clocks.
    pub(crate) const fn clock_skew(self) -> Duration {
        match self {
            Self::ClockSkew | Self::ClockStrobe => {
                Duration::from_millis(2 * runner::OFFSET_MAX_MS as u64)
            }
            _ => Duration::ZERO,
        }
    }

    /// Whether it works on third-party stores, through the adapter protocol.
    pub(crate) const fn supports_foreign_stores(self) -> bool {
        match self {
            Self::IsolateRegion
            | Self::ClockSkew
            | Self::ClockStrobe
            | Self::BitFlip
            | Self::TransferLeader
            | Self::Move
            | Self::Split
            | Self::Upgrade
            | Self::Drain
            | Self::Join => false,
            Self::Halves
            | Self::Minority
            | Self::MajorityRing
            | Self::Bridge
            | Self::OneWay
            | Self::Flapping
            | Self::KillOne
            | Self::KillMajority
            | Self::KillAll
            | Self::PauseOne
            | Self::PauseAll
            | Self::RollingRestart
            | Self::Delay
            | Self::SlowLink
            | Self::Loss
            | Self::Reset
            | Self::IsolateLeader
            | Self::KillLeader
            | Self::PauseLeader => true,
            Self::PowerCut
            | Self::PowerCutAll
            | Self::DiskSlow
            | Self::DiskFull
            | Self::SyncError => false,
        }
    }

    /// Checks that the cluster has enough nodes for this nemesis.
    ///
    /// # Errors
    ///
    /// [`LabError::Refused`] gives the required number.
    pub(crate) fn check(self, nodes: usize) -> Result<(), LabError> {
        let min_nodes = match self {
            // One more than the usual replication factor.
            Self::MajorityRing | Self::Drain | Self::Move => 4,
            Self::Bridge
            | Self::IsolateRegion
            | Self::Minority
            | Self::ClockSkew
            | Self::ClockStrobe
            | Self::BitFlip
            | Self::Upgrade => 3,
            Self::Halves
            | Self::OneWay
            | Self::IsolateLeader
            | Self::Flapping
            | Self::TransferLeader
            | Self::Split
            | Self::Delay
            | Self::SlowLink
            | Self::Loss
            | Self::Reset => 2,
            Self::KillOne
            | Self::KillLeader
            | Self::KillMajority
            | Self::KillAll
            | Self::PauseOne
            | Self::PauseLeader
            | Self::PauseAll
            | Self::RollingRestart
            | Self::PowerCut
            | Self::PowerCutAll
            | Self::DiskSlow
            | Self::DiskFull
            | Self::Join
            | Self::SyncError => 1,
        };
        if nodes >= min_nodes {
            return Ok(());
        }
        let message =
            format!("the nemesis {} needs at least {min_nodes} nodes, got {nodes}", self.name());
        Err(LabError::refused(message, ""))
    }
}

impl FromStr for Nemesis {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|nemesis| nemesis.name() == text);
        found.ok_or_else(|| {
            let names: Vec<&str> = Self::ALL.iter().map(|nemesis| nemesis.name()).collect();
            format!("valid values are none, {}", names.join(", "))
        })
    }
}

/// A fault that was injected and healed.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) nemesis: Nemesis,
    /// Relative to the start of the history.
    pub(crate) begin: Duration,
    pub(crate) end: Duration,
    /// The affected nodes or links.
    pub(crate) description: String,
    /// Evidence that the fault took effect; `None` if it is unconfirmed.
    pub(crate) proof: Option<String>,
    /// For a fault of the leader: the node that took over, if one did.
    pub(crate) failover: Option<failover::Failover>,
    /// A violation that the store committed during the fault.
    pub(crate) violation: Option<String>,
}

impl Fault {
    pub(crate) fn to_json(&self) -> Json {
        json!({
            "nemesis": self.nemesis.name(),
            "begin_ms": self.begin.as_millis() as u64,
            "end_ms": self.end.as_millis() as u64,
            "what": self.description,
            "proof": self.proof,
            "successor": self.failover.map(|it| it.successor),
            "failover_ms": self.failover.map(|it| it.after.as_millis() as u64),
            "breach": self.violation,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for nemesis in Nemesis::ALL {
            assert_eq!(nemesis.name().parse(), Ok(nemesis));
        }
        assert!("gremlin".parse::<Nemesis>().is_err());
    }

    #[test]
    fn too_few_nodes_are_refused() {
        assert!(Nemesis::MajorityRing.check(3).is_err());
        assert!(Nemesis::MajorityRing.check(5).is_ok());
    }
}

//! The states of a process's membership, and the transitions between them. No I/O.

use quorate_types::NodeId;

use crate::node::disks::DiskFault;

/// Whether a node participates in its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MemberStatus {
    /// It belongs to its cluster.
    Member,
    /// The node is new, and is waiting to join or bootstrap a cluster.
    New(String),
    /// The node's data directory is barred, for the given reason.
    Barred(DiskFault),
}

impl MemberStatus {
    /// Explains why a node does not participate, and how to fix it.
    fn problem(&self, node: NodeId) -> Option<String> {
        let fault = match self {
            MemberStatus::Member => return None,
            MemberStatus::New(reason) => return Some(format!("node {node} is new: {reason}")),
            MemberStatus::Barred(fault) => fault,
        };
        let remedy = match fault {
            DiskFault::Unrecognized => {
                "it will rejoin and catch up once a majority of the other nodes is reachable".to_string()
            }
            DiskFault::Superseded | DiskFault::OldCopy { .. } => {
                "it keeps that data until each of its ranges has a majority without it, and then restarts with an \
                 empty directory; if that does not happen, run `quorate advise`".to_string()
            }
            DiskFault::Duplicate => {
                "stop the other process first. A copy of a data directory must not reach its original cluster; to \
                 read its data, see `quorate salvage --help`".to_string()
            }
            DiskFault::Claimed => {
                "to rejoin them, move its data directory aside, and start it with an empty one and --join --peer \
                 ID=HOST:PORT. The old directory keeps the writes that it has acknowledged; to read them, start a \
                 node on it at another address, and run `quorate export`".to_string()
            }
            DiskFault::OtherCluster => {
                "start it with the peers of its own cluster, or with an empty data directory".to_string()
            }
        };
        Some(format!("node {node} neither votes nor serves: {fault}; {remedy}"))
    }
}

/// What a process learns about its membership.
#[derive(Clone, Debug)]
pub(crate) enum MemberEvent {
    /// It cannot join or bootstrap a cluster yet, for this reason.
    Waiting(String),
    /// Its data directory belongs to the cluster.
    Admitted,
    /// A peer or the catalog objects to it.
    Rejected(DiskFault),
    /// Whether most nodes' addresses lead to another cluster now.
    AmongOtherCluster(bool),
    /// It has bootstrapped a cluster alone, and a member of another one has called it at this address as one of theirs.
    CalledByOtherCluster,
}

/// All that decides whether a process may vote and serve, apart from its removal from the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MemberState {
    pub(super) status: MemberStatus,
    /// Whether the directory has ever belonged to a cluster, and so holds data.
    pub(super) has_belonged: bool,
    /// Unlike a fault in `status`, this ends when the addresses lead to its own cluster again.
    is_among_other_cluster: bool,
    /// Whether it has the fault [`DiskFault::Claimed`], which no event ends.
    is_claimed: bool,
}

impl Default for MemberState {
    fn default() -> MemberState {
        let status = MemberStatus::New("starting up".to_string());
        MemberState {
            status,
            has_belonged: false,
            is_among_other_cluster: false,
            is_claimed: false,
        }
    }
}

impl MemberState {
    /// The state after an event.
    pub(super) fn next(&self, event: MemberEvent) -> MemberState {
        use {DiskFault::*, MemberEvent::*, MemberStatus::*};
        let has_belonged = self.has_belonged || matches!(event, Admitted);
        let status = match (&self.status, event) {
            (_, AmongOtherCluster(is_among_other_cluster)) => {
                return MemberState { is_among_other_cluster, ..self.clone() };
            }
            (_, CalledByOtherCluster) => return MemberState { is_claimed: true, ..self.clone() },
            (Barred(Duplicate), _) | (Member | Barred(_), Waiting(_)) => self.status.clone(),
            (New(_), Waiting(reason)) => New(reason),
            (_, Admitted) => Member,
            // The directory holds data that this cluster does not know.
            (_, Rejected(Unrecognized)) if has_belonged => Barred(OtherCluster),
            // The directory is merely new, so it cannot have been replaced.
            (_, Rejected(Superseded)) if !has_belonged => Barred(Unrecognized),
            (_, Rejected(fault)) => Barred(fault),
        };
        MemberState { status, has_belonged, ..*self }
    }

    /// Why the process must refuse clients. A new one need not, because it stores nothing.
    pub(super) fn fault(&self) -> Option<DiskFault> {
        match self.status {
            _ if self.is_claimed => Some(DiskFault::Claimed),
            _ if self.is_among_other_cluster => Some(DiskFault::OtherCluster),
            MemberStatus::Barred(fault) => Some(fault),
            MemberStatus::Member | MemberStatus::New(_) => None,
        }
    }

    /// Whether the directory has outdated data of this cluster.
    pub(super) fn is_old_copy(&self) -> bool {
        matches!(self.status, MemberStatus::Barred(fault) if fault.is_old_copy())
    }

    /// Why the process does not serve, and how to fix it.
    pub(super) fn problem(&self, node: NodeId) -> Option<String> {
        match self.fault() {
            Some(fault) => MemberStatus::Barred(fault).problem(node),
            None => self.status.problem(node),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DiskFault::*;
    use super::MemberEvent::*;
    use super::*;

    #[test]
    fn events_lead_to_the_expected_fault() {
        let waiting = || Waiting(String::new());
        let old_copy = OldCopy { found: 1, reached: 2 };
        let cases = [
            (vec![waiting()], None),
            (vec![Rejected(Unrecognized), waiting()], Some(Unrecognized)),
            (vec![Rejected(Superseded)], Some(Unrecognized)),
            (vec![Rejected(Unrecognized), Admitted], None),
            (vec![Admitted, Rejected(Unrecognized)], Some(OtherCluster)),
            (vec![Admitted, Rejected(Superseded)], Some(Superseded)),
            (vec![Rejected(Duplicate), Admitted, Rejected(old_copy)], Some(Duplicate)),
            (vec![Admitted, AmongOtherCluster(true)], Some(OtherCluster)),
            (vec![Admitted, AmongOtherCluster(true), AmongOtherCluster(false)], None),
            (vec![Admitted, Rejected(old_copy), AmongOtherCluster(false)], Some(old_copy)),
        ];
        for (events, fault) in cases {
            let state =
                events.iter().fold(MemberState::default(), |it, event| it.next(event.clone()));
            assert_eq!(state.fault(), fault, "{events:?}");
        }
    }
}

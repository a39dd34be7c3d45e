//! Advice for operators: describes the problems of a cluster and how to fix them. It is derived from node
//! reports and from the levels that can be served, and changes nothing.

use quorate_cluster::access::Permission;
use quorate_cluster::access::view::Need;
use quorate_proto::v1;
use quorate_proto::v1::{HotKey, NodeStatus, StatusResponse};
use quorate_types::NodeId;

use super::capacity::{Capacity, Layout};
use super::outlook::ServedNow;
use crate::access::Asker;
use crate::gateway::Gateway;

/// A node that lags by more committed entries than this is reported as not keeping up.
const LAG_MAX_ENTRIES: u64 = 10_000;
/// A disk is reported as almost full when less than `1 / DISK_FREE_PART` of it is free.
const DISK_FREE_PART: u64 = 10;
/// A longer repair lag is reported. Anti-entropy repair normally finds differences within minutes.
const REPAIR_LAG_MAX_MS: u64 = 15 * 60 * 1_000;

/// How urgent a notice is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// Requests are refused, or data is at risk.
    Now,
    /// Another failure would cause refused requests or put data at risk.
    Soon,
    /// For information only.
    Note,
}

impl Urgency {
    const fn name(self) -> &'static str {
        match self {
            Urgency::Now => "now",
            Urgency::Soon => "soon",
            Urgency::Note => "note",
        }
    }
}

/// A suggested action and the command that performs it. The command is empty if there is none.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Remedy {
    what: String,
    command: String,
}

impl Remedy {
    pub(super) fn new(what: &str, command: String) -> Remedy {
        Remedy {
            what: what.to_owned(),
            command,
        }
    }

    fn to_wire(&self) -> v1::Remedy {
        v1::Remedy {
            what: self.what.clone(),
            command: self.command.clone(),
        }
    }
}

/// One thing that an operator should know.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Notice {
    pub(crate) urgency: Urgency,
    pub(crate) text: String,
    pub(crate) remedies: Vec<Remedy>,
}

impl Notice {
    fn new(urgency: Urgency, text: String, remedies: &[(&str, String)]) -> Notice {
        let remedy = |(what, command): &(&str, String)| Remedy::new(what, command.clone());
        Notice {
            urgency,
            text,
            remedies: remedies.iter().map(remedy).collect(),
        }
    }

    fn to_wire(&self) -> v1::Notice {
        v1::Notice {
            urgency: self.urgency.name().to_owned(),
            text: self.text.clone(),
            remedies: self.remedies.iter().map(Remedy::to_wire).collect(),
        }
    }
}

/// A one-sentence summary of the cluster's state, and the notices for the operator.
#[derive(Debug)]
pub(crate) struct Advice {
    headline: String,
    /// The urgency of the headline, which depends only on the levels that can be served.
    urgency: Urgency,
    notices: Vec<Notice>,
}

impl Advice {
    pub(crate) fn of(status: &StatusResponse, served: &ServedNow) -> Advice {
        let mut notices: Vec<Notice> = status.nodes.iter().flat_map(of_node).collect();
        let answered = status.nodes.iter().find(|one| one.id == status.answered_by);
        notices.extend(answered.into_iter().flat_map(of_peers));
        notices.extend(status.hot_keys.iter().map(of_hot_key));
        notices.extend(of_upgrade(status));
        // The sort is stable, so equally urgent notices stay in node order.
        notices.sort_by_key(|notice| notice.urgency);
        let (urgency, headline) = headline(served);
        Advice {
            headline,
            urgency,
            notices,
        }
    }

    /// Builds the response, adding the advice on the number of nodes.
    pub(crate) fn to_wire(&self, answered_by: NodeId, capacity: &Capacity) -> v1::AdviseResponse {
        let count = |nodes: usize| u32::try_from(nodes).unwrap_or(u32::MAX);
        v1::AdviseResponse {
            answered_by: answered_by.0,
            nodes: count(capacity.nodes),
            nodes_wanted: count(capacity.nodes_wanted),
            verdict: capacity.verdict.name().to_owned(),
            reasons: capacity.reasons.clone(),
            remedies: capacity.remedies.iter().map(Remedy::to_wire).collect(),
            processor_share: capacity.processor_share,
            disk_share: capacity.disk_share,
            full_in_days: capacity.full_in_days,
            headline: self.headline.clone(),
            urgency: self.urgency.name().to_owned(),
            notices: self.notices.iter().map(Notice::to_wire).collect(),
        }
    }
}

/// The cluster summary that an operator sees first.
#[derive(Debug)]
pub struct Overview {
    /// The status of the nodes.
    pub status: StatusResponse,
    /// The consistency levels that can be served now.
    pub served: ServedNow,
    /// The problems found, and their remedies.
    pub advice: v1::AdviseResponse,
}

impl Gateway {
    /// Returns this node's view of all nodes, the availability of the keyspaces that the caller may read, and
    /// the resulting advice.
    pub(crate) async fn overview(&self, asker: &Asker) -> Overview {
        let status = self.status_for(asker).await;
        let may_see = |keyspace: &str| {
            let need = Need::Any(keyspace.into(), Permission::Read);
            self.permit_one(asker, &need).is_ok()
        };
        let served = self.served_now(may_see);
        let capacity = self.capacity(&status);
        let advice = Advice::of(&status, &served).to_wire(self.node_id(), &capacity);
        Overview {
            status,
            served,
            advice,
        }
    }

    /// Estimates how many nodes the cluster needs.
    pub(crate) fn capacity(&self, status: &StatusResponse) -> Capacity {
        Capacity::of(&status.nodes, &Layout::of(&self.node().catalog()))
    }
}

/// Formats a count, as in `1 range` or `2 ranges`.
pub(super) fn counted(count: usize, what: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {what}{plural}")
}

/// Capitalizes the first letter of a name.
fn capital(name: &str) -> String {
    let (first, rest) = name.split_at(name.len().min(1));
    first.to_uppercase() + rest
}

/// Formats node IDs, as in `Node 1` or `Nodes 1, 2 and 3`.
pub(super) fn listed(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    let plural = if names.len() == 1 { "" } else { "s" };
    format!("Node{plural} {}", series(&names))
}

/// Formats a list, as in `a` or `a, b and c`.
pub(super) fn series(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [one] => one.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

fn headline(served: &ServedNow) -> (Urgency, String) {
    let of_keys = || {
        served
            .levels
            .iter()
            .filter(|level| level.operation != "change")
    };
    let refused = of_keys().find(|level| level.is_lost());
    let must_not_fail = served.must_not_fail();
    let first = must_not_fail.first();
    let next = match first.and_then(|node| served.first_lost_with(*node)) {
        None => "Any one node may fail.".to_owned(),
        Some((level, ranges)) => format!(
            "{} must not fail next: {} requests would be refused in {}.",
            listed(&must_not_fail),
            level.level,
            counted(ranges, "more range")
        ),
    };
    if let Some(level) = refused {
        let text = format!(
            "{} requests are refused in {} of {}. {next}",
            capital(&level.level),
            level.refused,
            counted(level.ranges, "range")
        );
        return (Urgency::Now, text);
    }
    if served.levels.iter().any(|level| level.is_lost()) {
        let text = format!(
            "All keys are served, but keyspaces, nodes and users cannot be changed. {next}"
        );
        return (Urgency::Now, text);
    }
    let urgency = if must_not_fail.is_empty() {
        Urgency::Note
    } else {
        Urgency::Soon
    };
    (urgency, format!("All ranges are served. {next}"))
}

fn of_node(node: &NodeStatus) -> Vec<Notice> {
    let id = node.id;
    if !node.reachable {
        let text = format!(
            "Node {id} ({}, zone {}) is unreachable.",
            node.endpoint, node.zone
        );
        let remedies = [
            (
                "Restart it on its machine with the same options:",
                format!("quorate server --id {id} --dir DIR …"),
            ),
            (
                "If its machine is permanently lost, add a new node and replace it:",
                format!("quorate node replace {id}"),
            ),
        ];
        return vec![Notice::new(Urgency::Soon, text, &remedies)];
    }
    let mut notices = of_alarms(node);
    let (free, total) = (node.disk_free_bytes, node.disk_total_bytes);
    if total > 0 && free < total / DISK_FREE_PART {
        let text = format!(
            "The disk of node {id} is {} % full. The node stops serving when it runs out of space.",
            100 - free.saturating_mul(100) / total
        );
        let remedies = [(
            "Free disk space, or move its ranges to other nodes:",
            format!("quorate node drain {id}"),
        )];
        notices.push(Notice::new(Urgency::Soon, text, &remedies));
    }
    if node.apply_lag > LAG_MAX_ENTRIES {
        let text = format!(
            "Node {id} is lagging by {} committed entries.",
            node.apply_lag
        );
        let remedies = [("Find the lagging replica:", "quorate ranges".to_owned())];
        notices.push(Notice::new(Urgency::Soon, text, &remedies));
    }
    if node.repair_lag_ms > REPAIR_LAG_MAX_MS {
        let text = format!(
            "Anti-entropy repair has not completed on node {id} for {} minutes.",
            node.repair_lag_ms / 60_000
        );
        let remedies = [("Run a repair now:", "quorate repair".to_owned())];
        notices.push(Notice::new(Urgency::Soon, text, &remedies));
    }
    if node.draining {
        let text = format!(
            "Node {id} is draining and still holds {}.",
            counted(node.ranges as usize, "range")
        );
        let remedies = [
            ("Check its progress:", format!("quorate node drain {id}")),
            (
                "Once it is empty, remove it:",
                format!("quorate node remove {id}"),
            ),
        ];
        notices.push(Notice::new(Urgency::Note, text, &remedies));
    }
    if node.hints > 0 {
        let hints = counted(
            usize::try_from(node.hints).unwrap_or(usize::MAX),
            "eventual write",
        );
        let text = format!(
            "Node {id} holds {hints} for unreachable nodes and will hand off automatically."
        );
        notices.push(Notice::new(Urgency::Note, text, &[]));
    }
    notices
}

/// Returns the notices for the alarms of a reachable node.
fn of_alarms(node: &NodeStatus) -> Vec<Notice> {
    if node.trouble.is_empty() {
        return Vec::new();
    }
    let id = node.id;
    let new_disk = format!("quorate server --id {id} --dir EMPTY-DIR …");
    let mut remedies: Vec<(&str, String)> = Vec::new();
    for kind in &node.alarms {
        remedies.push(match kind.as_str() {
            "clock" => ("Synchronize the machine's clock and keep it synchronized:", "timedatectl set-ntp true".to_owned()),
            "replicas-differ" => ("Stop the diverged node and restart it with an empty data directory. It recovers from the other nodes:", "quorate server --id N --dir EMPTY-DIR …".to_owned()),
            "stopped-replica" => ("Find the disk that was replaced or restored, and restart its node with an empty data directory:", new_disk.clone()),
            "disk-stalled" => ("Check the node's disk. Other nodes serve its requests in the meantime:", "iostat -x 1".to_owned()),
            "range-stalled" | "task-failing" => ("Check the replicas of the range, then the node's log:", "quorate ranges".to_owned()),
            _ => continue,
        });
    }
    if node.alarms.is_empty() {
        remedies.push(("If its disk is full, free some space and restart it. If the disk is lost, restart it with an empty data directory:", new_disk));
    }
    let text = format!("Node {id}: {}.", node.trouble.trim_end_matches('.'));
    vec![Notice::new(Urgency::Now, text, &remedies)]
}

/// Returns a notice for each peer that the responding node sees flapping.
fn of_peers(node: &NodeStatus) -> Vec<Notice> {
    let flaps = node
        .peers
        .iter()
        .filter(|peer| peer.reachable && !peer.steady && peer.returns > 1);
    let notice = |peer: &v1::PeerView| {
        let text = format!(
            "Node {} is flapping: node {} lost and regained contact with it {} times within a minute. Check \
             the network between them.",
            peer.node, node.id, peer.returns
        );
        Notice::new(Urgency::Soon, text, &[])
    };
    flaps.map(notice).collect()
}

/// Returns a notice if all nodes run a newer version but the upgrade has not been finished.
fn of_upgrade(status: &StatusResponse) -> Option<Notice> {
    let known = status.nodes.iter();
    let known = known.map(|node| node.reachable.then_some(node.knows_version));
    let least = known.collect::<Option<Vec<u32>>>()?.into_iter().min()?;
    if least <= status.cluster_version {
        return None;
    }
    let text = "All nodes run a newer version, but its features are not enabled yet.".to_owned();
    let remedies = [(
        "Finish the upgrade. Nodes can be downgraded until then, but not afterwards:",
        "quorate upgrade finish".to_owned(),
    )];
    Some(Notice::new(Urgency::Note, text, &remedies))
}

/// Returns the notice for a hot key.
fn of_hot_key(hot: &HotKey) -> Notice {
    let text = format!(
        "Key `{}` in keyspace `{}` receives {:.0} % of the {} requests per second to range {}. Read it at a \
         level that any replica can serve, such as stale, or split it into several keys.",
        hot.key.escape_ascii(),
        hot.keyspace,
        hot.share * 100.0,
        hot.range_requests_per_second,
        hot.range
    );
    Notice::new(Urgency::Note, text, &[])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy(id: u64) -> NodeStatus {
        NodeStatus {
            id,
            reachable: true,
            ..NodeStatus::default()
        }
    }

    #[test]
    fn a_healthy_node_has_no_notice_and_each_trouble_has_its_command() {
        assert!(of_node(&healthy(1)).is_empty());
        let check = |node: NodeStatus, expected: &str| {
            let notices = of_node(&node);
            let commands = notices.iter().flat_map(|notice| &notice.remedies);
            let commands: Vec<&str> = commands.map(|one| &*one.command).collect();
            assert!(commands.contains(&expected), "{notices:?}");
        };
        let away = NodeStatus {
            reachable: false,
            ..healthy(3)
        };
        check(away, "quorate node replace 3");
        let full = NodeStatus {
            disk_free_bytes: 5,
            disk_total_bytes: 100,
            ..healthy(2)
        };
        check(full, "quorate node drain 2");
        let wrong = NodeStatus {
            trouble: "the clock is 3 s ahead".to_owned(),
            alarms: vec!["clock".to_owned()],
            ..healthy(1)
        };
        check(wrong, "timedatectl set-ntp true");
    }

    #[test]
    fn an_upgrade_is_to_be_finished_once_all_nodes_have_made_it() {
        let status = |cluster_version, known: [u32; 2]| StatusResponse {
            cluster_version,
            nodes: known
                .map(|knows_version| NodeStatus {
                    knows_version,
                    ..healthy(1)
                })
                .into(),
            ..StatusResponse::default()
        };
        assert_eq!(of_upgrade(&status(5, [5, 5])), None);
        assert_eq!(of_upgrade(&status(0, [5, 0])), None);
        let notice = of_upgrade(&status(0, [5, 5])).unwrap();
        assert_eq!(notice.remedies[0].command, "quorate upgrade finish");
    }
}

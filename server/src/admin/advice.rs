//! Advice for operators: describes the problems of a cluster and how to fix them. It is derived from node
//! reports and from the levels that can be served, and changes nothing.

use quorate_cluster::access::Permission;
use quorate_cluster::access::view::Requirement;
use quorate_cluster::catalog::{CatalogView, KeyspaceView};
use quorate_gateway::access::Principal;
use quorate_proto::v1;
use quorate_proto::v1::{HotKey, NodeStatus, StatusResponse};
use quorate_types::limits::{REPLICATION_DEFAULT, REPLICATION_MAX};
use quorate_types::{Api, NodeId, Task};

use super::availability::ClusterAvailability;
use super::capacity::{Capacity, Layout};
use super::remedies::{Remedies, for_old_copies, is_almost_full};
use super::status::is_scaled_down;
use crate::admin::Admin;

/// A node that lags by more committed entries than this is reported as not keeping up.
const LAG_MAX_ENTRIES: u64 = 10_000;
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
    description: String,
    command: String,
}

impl Remedy {
    pub(super) fn new(description: &str, command: String) -> Remedy {
        Remedy { description: description.to_owned(), command }
    }

    fn to_wire(&self) -> v1::Remedy {
        v1::Remedy { what: self.description.clone(), command: self.command.clone() }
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
        let remedy =
            |(description, command): &(&str, String)| Remedy::new(description, command.clone());
        Notice { urgency, text, remedies: remedies.iter().map(remedy).collect() }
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
    fn new(
        status: &StatusResponse,
        availability: &ClusterAvailability,
        cluster: Remedies<'_>,
        is_visible: impl Fn(&str) -> bool,
    ) -> Advice {
        let catalog = cluster.catalog;
        let lost = lost_ranges_notice(cluster, &is_visible);
        let has_lost_ranges = lost.is_some();
        let mut notices = Vec::from_iter(isolation_notice(status.answered_by, cluster).or(lost));
        notices.extend(status.nodes.iter().flat_map(|node| node_notices(node, cluster)));
        notices.extend(pause_notice(catalog));
        let keyspaces = catalog.keyspaces().iter().filter(|it| is_visible(&it.name));
        notices.extend(keyspaces.filter_map(|it| {
            replication_notice(it, catalog).or_else(|| etcd_members_notice(it, catalog))
        }));
        let keyspaces = catalog.keyspaces().iter().filter(|it| is_visible(&it.name));
        notices.extend(keyspaces.flat_map(failed_index_notices));
        let responder = status.nodes.iter().find(|one| one.id == status.answered_by);
        notices.extend(responder.into_iter().flat_map(flapping_notices));
        notices.extend(status.hot_keys.iter().map(hot_key_notice));
        notices.extend(upgrade_notice(status));
        // The sort is stable, so equally urgent notices stay in node order.
        notices.sort_by_key(|notice| notice.urgency);
        let (urgency, headline) = match headline(availability) {
            // Heartbeats arrive later than reports, and list only a limited number of ranges.
            (Urgency::Soon | Urgency::Note, _) if has_lost_ranges => {
                (Urgency::Now, "Some ranges have no majority.".to_owned())
            }
            headline => headline,
        };
        Advice { headline, urgency, notices }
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
            processor_share: capacity.cpu_share,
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
    pub availability: ClusterAvailability,
    /// The problems found, and their remedies.
    pub advice: v1::AdviseResponse,
}

impl Admin<'_> {
    /// Returns this node's view of all nodes, the availability of the keyspaces that the caller may read, and
    /// the resulting advice.
    pub(crate) async fn overview(self, principal: &Principal) -> Overview {
        let status = self.status_for(principal).await;
        let is_visible = |keyspace: &str| {
            let need = Requirement::Any(keyspace.into(), Permission::Read);
            self.authorizer().authorize_one(principal, &need).is_ok()
        };
        let availability = self.availability(is_visible);
        let capacity = self.capacity(&status);
        let catalog = self.node().catalog();
        let quorum = |range| self.node().quorum(&catalog, range);
        // This asks for all replicas of all nodes, so a cluster that has had no accident skips it.
        let is_suspect = |node: &NodeStatus| {
            !node.trouble.is_empty()
                || catalog.disk_of(NodeId(node.id)).is_some_and(|disk| disk.added > 0)
        };
        let mut cluster =
            Remedies { catalog: &catalog, nodes: &status.nodes, quorum: &quorum, lost: &[] };
        let lost;
        if cluster.has_catalog_majority() && status.nodes.iter().any(is_suspect) {
            lost = self.node().find_lost_ranges(&catalog).await;
            cluster.lost = &lost;
        }
        let advice = Advice::new(&status, &availability, cluster, is_visible)
            .to_wire(self.node().node_id(), &capacity);
        Overview { status, availability, advice }
    }

    /// Estimates how many nodes the cluster needs.
    pub(crate) fn capacity(&self, status: &StatusResponse) -> Capacity {
        let mut nodes = status.nodes.clone();
        nodes.retain(|node| !is_scaled_down(node));
        let catalog = self.node().catalog();
        let quorum = |range| self.node().quorum(&catalog, range);
        let cluster = Remedies { catalog: &catalog, nodes: &nodes, quorum: &quorum, lost: &[] };
        Capacity::new(&nodes, &Layout::new(&catalog, &status.cluster), |id| {
            cluster.can_drain(NodeId(id))
        })
    }
}

/// Formats a count, as in `1 range` or `2 ranges`.
pub(super) fn pluralize(count: usize, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

/// Capitalizes the first letter of a name.
fn capitalize(name: &str) -> String {
    let (first, rest) = name.split_at(name.len().min(1));
    first.to_uppercase() + rest
}

/// Formats node IDs, as in `Node 1` or `Nodes 1, 2 and 3`.
pub(super) fn format_nodes(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    let plural = if names.len() == 1 { "" } else { "s" };
    format!("Node{plural} {}", format_list(&names))
}

/// Formats a list, as in `a` or `a, b and c`.
pub(super) fn format_list(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [one] => one.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

fn headline(availability: &ClusterAvailability) -> (Urgency, String) {
    let key_levels = || availability.levels.iter().filter(|level| level.operation != "change");
    let refused = key_levels().find(|level| level.is_lost());
    let critical_nodes = availability.critical_nodes();
    let losses = critical_nodes.iter().filter_map(|it| availability.first_level_lost_without(*it));
    let losses = Vec::from_iter(losses);
    let noun = if refused.is_some() { "more range" } else { "range" };
    let next = match losses.iter().max_by_key(|(_, ranges)| *ranges) {
        None => "Any one node may fail.".to_owned(),
        Some((level, ranges)) => format!(
            "{} must not fail next: {} requests would be refused in {}{}.",
            format_nodes(&critical_nodes),
            level.level,
            if losses.iter().all(|(_, other)| other == ranges) { "" } else { "up to " },
            pluralize(*ranges, noun)
        ),
    };
    if let Some(level) = refused {
        let text = format!(
            "{} requests are refused in {} of {}. {next}",
            capitalize(&level.level),
            level.refused,
            pluralize(level.ranges, "range")
        );
        return (Urgency::Now, text);
    }
    if availability.levels.iter().any(|level| level.is_lost()) {
        let text = format!(
            "All keys are served, but keyspaces, nodes and users cannot be changed. {next}"
        );
        return (Urgency::Now, text);
    }
    let urgency = if critical_nodes.is_empty() { Urgency::Note } else { Urgency::Soon };
    (urgency, format!("All ranges are served. {next}"))
}

/// Returns a notice if the responding node reaches too few nodes to tell whether they or the network have failed.
fn isolation_notice(responder: u64, cluster: Remedies<'_>) -> Option<Notice> {
    let unreachable = cluster.nodes.iter().filter(|node| !node.reachable && !is_scaled_down(node));
    let endpoints: Vec<&str> = unreachable.map(|node| node.endpoint.as_str()).collect();
    if cluster.reaches_catalog_majority() || endpoints.is_empty() {
        return None;
    }
    let text = format!(
        "Node {responder} cannot reach a majority of the nodes. They may be healthy, and this node cut off by a network \
         partition."
    );
    let command = format!("quorate advise --endpoints {}", endpoints.join(","));
    Some(Notice::new(
        Urgency::Now,
        text,
        &[("Check the network, and ask them before you restart any:", command)],
    ))
}

/// Returns a notice if visible keyspaces have ranges without a majority.
fn lost_ranges_notice(cluster: Remedies<'_>, is_visible: impl Fn(&str) -> bool) -> Option<Notice> {
    let keyspaces = cluster.lost.iter().filter_map(|it| cluster.catalog.range(it.range));
    let mut names: Vec<String> =
        keyspaces.map(|(it, _)| it.name.clone()).filter(|it| is_visible(it)).collect();
    let ranges = pluralize(names.len(), "range");
    names.dedup();
    let text = format!("Quorum is lost in {ranges} of {}.", format_list(&names));
    (!names.is_empty()).then(|| Notice::new(Urgency::Now, text, &[cluster.for_lost_ranges()]))
}

/// Returns a notice while rebuilds are paused, because a pause does not expire.
/// The duplicates are not named, because the caller may be allowed to read only some keys.
fn failed_index_notices(keyspace: &KeyspaceView) -> impl Iterator<Item = Notice> {
    let indexes = keyspace.indexes.iter().map(|it| &it.descriptor);
    indexes.filter(|index| index.state() == v1::index::State::Failed).map(move |index| {
        let (index, keyspace) = (&index.name, &keyspace.name);
        let text = format!(
            "Unique index {index} of keyspace {keyspace} has duplicates. It serves no queries and rejects no writes."
        );
        let remedy = (
            "Find the keys, change or delete one of them, and create the index again:",
            format!("quorate index list --keyspace {keyspace}"),
        );
        Notice::new(Urgency::Now, text, &[remedy])
    })
}

fn pause_notice(catalog: &CatalogView) -> Option<Notice> {
    let text = "Rebuilds are paused: the replicas of a failed node are not replaced.".to_owned();
    let remedies =
        [("After the maintenance, resume them:", "quorate node resume-rebuilds".to_owned())];
    catalog.are_rebuilds_paused().then(|| Notice::new(Urgency::Soon, text, &remedies))
}

fn node_notices(node: &NodeStatus, cluster: Remedies<'_>) -> Vec<Notice> {
    let id = node.id;
    if is_scaled_down(node) {
        let text = format!("Node {id} is drained and stopped.");
        let remedies = [
            ("To use it again, start it and run:", format!("quorate node drain {id} --cancel")),
            (
                "If its ID will never be needed again, remove it:",
                format!("quorate node remove {id} --force"),
            ),
        ];
        return vec![Notice::new(Urgency::Note, text, &remedies)];
    }
    if !node.reachable {
        let text = format!("Node {id} ({}, zone {}) is unreachable.", node.endpoint, node.zone);
        let remedies = [
            (
                "Check the network. If the node has stopped, start it with the same options.",
                String::new(),
            ),
            cluster.for_lost_machine(NodeId(id)),
        ];
        return vec![Notice::new(Urgency::Soon, text, &remedies)];
    }
    let mut notices = alarm_notices(node, cluster);
    let (free, total) = (node.disk_free_bytes, node.disk_total_bytes);
    if is_almost_full(node, 0) {
        let text = format!(
            "The disk of node {id} is {} % full. Below its reserve, writes that add data are refused.",
            100 - free.saturating_mul(100) / total
        );
        let remedies = cluster.for_full_disk(node);
        notices.push(Notice::new(Urgency::Soon, text, &remedies));
    }
    if node.overloaded {
        let text = format!(
            "Node {id} has lacked the CPU time for some requests within the last five minutes."
        );
        let remedies = [(
            "Give it more CPU time, add nodes, or reduce the load. To find the busiest keys:",
            "quorate status".to_owned(),
        )];
        notices.push(Notice::new(Urgency::Soon, text, &remedies));
    }
    if node.apply_lag > LAG_MAX_ENTRIES {
        let text = format!("Node {id} is lagging by {} committed entries.", node.apply_lag);
        let remedies = [("Find the lagging replica:", "quorate ranges".to_owned())];
        notices.push(Notice::new(Urgency::Soon, text, &remedies));
    }
    if node.repair_lag_ms > REPAIR_LAG_MAX_MS {
        let text = format!(
            "Anti-entropy repair has not completed on node {id} for {} minutes.",
            node.repair_lag_ms / 60_000
        );
        let remedies = if cluster.are_all_reachable() {
            [("Run a repair now:", "quorate repair".to_owned())]
        } else {
            [(
                "It cannot complete until the unreachable nodes are started or removed.",
                String::new(),
            )]
        };
        notices.push(Notice::new(Urgency::Soon, text, &remedies));
    }
    if node.draining {
        let text = format!(
            "Node {id} is draining and still holds {}.",
            pluralize(node.ranges as usize, "range")
        );
        let remedies = [
            ("Check its progress:", format!("quorate node drain {id}")),
            (
                "Once it is empty, stop it. If its ID will never be needed again, first remove it:",
                format!("quorate node remove {id}"),
            ),
        ];
        notices.push(Notice::new(Urgency::Note, text, &remedies));
    }
    if !node.old_copies.is_empty() {
        let text =
            format!("Node {id} keeps the data that it had when it was restored from a snapshot.");
        notices.push(Notice::new(Urgency::Note, text, &for_old_copies(node)));
    }
    if node.started_without_peers
        && let Some(peer) = cluster.nodes.iter().find(|it| it.id != id && !is_scaled_down(it))
    {
        let text = format!(
            "Node {id} was started without peers. If it loses its disk, it may serve a new, empty cluster until another \
             node reaches it."
        );
        let remedy = format!("Add `--join --peer {}={}` to its options.", peer.id, peer.endpoint);
        notices.push(Notice::new(Urgency::Note, text, &[(remedy.as_str(), String::new())]));
    }
    if node.hints > 0 {
        let hints = pluralize(usize::try_from(node.hints).unwrap_or(usize::MAX), "eventual write");
        let text = format!(
            "Node {id} holds {hints} for unreachable nodes and will hand off automatically."
        );
        notices.push(Notice::new(Urgency::Note, text, &[]));
    }
    notices
}

/// Returns the notices for the alarms of a reachable node.
fn alarm_notices(node: &NodeStatus, cluster: Remedies<'_>) -> Vec<Notice> {
    const FINISH_UPGRADE: &str = "quorate upgrade finish";
    if node.trouble.is_empty() {
        return Vec::new();
    }
    let id = node.id;
    let host = node.endpoint.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']));
    let mut remedies: Vec<(&str, String)> = Vec::new();
    for kind in &node.alarms {
        let remedy = match kind.as_str() {
            "clock" => (
                "Synchronize the machine's clock and keep it synchronized:",
                "timedatectl set-ntp true".to_owned(),
            ),
            "replicas-differ" if !cluster.are_all_reachable() => (
                "Start the unreachable nodes first: only a majority can rebuild the diverged replica.",
                String::new(),
            ),
            "replicas-differ" => (
                "If all keyspaces have at least three replicas, restart the diverged node with an empty data directory, --join, and a --peer option for another node.",
                String::new(),
            ),
            "stopped-replica" => cluster.for_lost_data(NodeId(id)),
            "certificate-expired" => (
                "Renew the CA if it has expired, issue a certificate for all names of the node, and copy it to the node, which reloads it:",
                format!("quorate cert create-node {host} --overwrite"),
            ),
            "disk-full" => {
                remedies.extend(cluster.for_full_disk(node));
                continue;
            }
            "secret-key" => (
                "Add the missing key to the node's --secret-keys file. To compare the nodes' keys:",
                "quorate config secret keys".to_owned(),
            ),
            "disk-stalled" => (
                "Check the node's disk. Other nodes serve its requests in the meantime:",
                "iostat -x 1".to_owned(),
            ),
            "task-failing"
                if node.trouble.contains(&format!("{} keeps failing", Task::Link(0))) =>
            {
                if node.trouble.contains(FINISH_UPGRADE) {
                    remedies.push(("The link's other cluster is too old. Upgrade its nodes, then run this there:", FINISH_UPGRADE.to_owned()));
                }
                remedies.push((
                    "Remove the cause that the link reports, and check that it follows again:",
                    "quorate link list".to_owned(),
                ));
                continue;
            }
            "range-stalled" | "task-failing" => (
                "Check the replicas of the range, then the node's log:",
                "quorate ranges".to_owned(),
            ),
            _ => continue,
        };
        remedies.push(remedy);
    }
    if node.alarms.is_empty() {
        remedies.extend(for_old_copies(node));
        remedies.push(cluster.for_lost_data(NodeId(id)));
    }
    let text = format!("Node {id}: {}.", node.trouble.trim_end_matches('.'));
    vec![Notice::new(Urgency::Now, text, &remedies)]
}

/// Returns a notice for each peer that the responding node sees flapping.
fn flapping_notices(node: &NodeStatus) -> Vec<Notice> {
    let flapping =
        node.peers.iter().filter(|peer| peer.reachable && !peer.steady && peer.returns > 1);
    let notice = |peer: &v1::PeerView| {
        let text = format!(
            "Node {} is flapping: node {} lost and regained contact with it {} times within a minute. Check \
             the network between them.",
            peer.node, node.id, peer.returns
        );
        Notice::new(Urgency::Soon, text, &[])
    };
    flapping.map(notice).collect()
}

/// Returns a notice for a keyspace that tolerates no failure, although there are enough nodes.
fn replication_notice(keyspace: &KeyspaceView, catalog: &CatalogView) -> Option<Notice> {
    let (name, replicas) = (&keyspace.name, keyspace.options.replication);
    let can_raise = catalog.available_nodes().count() >= usize::from(REPLICATION_DEFAULT);
    if replicas >= REPLICATION_DEFAULT || keyspace.has_automatic_replication || !can_raise {
        return None;
    }
    let replicas = pluralize(replicas.into(), "replica");
    let text = format!("Keyspace `{name}` has {replicas}, so one failure costs it its majority.");
    let command = format!("quorate keyspace alter {name} --replication {REPLICATION_DEFAULT}");
    Some(Notice::new(Urgency::Note, text, &[("Add replicas:", command)]))
}

/// Returns a notice for an etcd keyspace with fewer replicas than its clients see voting members.
fn etcd_members_notice(keyspace: &KeyspaceView, catalog: &CatalogView) -> Option<Notice> {
    let (name, replicas) = (&keyspace.name, usize::from(keyspace.options.replication));
    let members = catalog.staying_nodes().count();
    if keyspace.options.api != Api::Etcd || replicas >= members {
        return None;
    }
    let text = format!(
        "etcd's member list has {members} voters, but keyspace `{name}` has {}, and tolerates the failure of {}.",
        pluralize(replicas, "replica"),
        (replicas - 1) / 2
    );
    // An even number tolerates no more failures than the odd one below it.
    let useful = (members.min(REPLICATION_MAX.into()) - 1) | 1;
    let remedy = ("Add replicas:", format!("quorate keyspace alter {name} --replication {useful}"));
    Some(Notice::new(Urgency::Note, text, (useful > replicas).then_some(remedy).as_slice()))
}

/// Returns a notice if all nodes run a newer version but the upgrade has not been finished.
fn upgrade_notice(status: &StatusResponse) -> Option<Notice> {
    let versions = status.nodes.iter().filter(|node| !is_scaled_down(node));
    let versions = versions.map(|node| node.reachable.then_some(node.knows_version));
    let min_version = versions.collect::<Option<Vec<u32>>>()?.into_iter().min()?;
    if min_version <= status.cluster_version {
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
fn hot_key_notice(hot: &HotKey) -> Notice {
    let text = format!(
        "Key `{}` in keyspace `{}` receives {:.0} % of the {} requests per second to range {}. Split it into \
         several keys or, if these are reads, use a level that any replica can serve.",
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
    use quorate_cluster::catalog::first_catalog;
    use quorate_cluster::quorum::Quorum;
    use quorate_proto::internal::CatalogNode;

    use super::*;

    fn healthy(id: u64) -> NodeStatus {
        NodeStatus { id, reachable: true, ..NodeStatus::default() }
    }

    /// The commands suggested for the first of `count` nodes, of which the first `affected` have a problem.
    fn commands(count: u64, affected: usize, problem: impl Fn(&mut NodeStatus)) -> Vec<String> {
        let members = (1..=count).map(|id| CatalogNode { id, weight: 1, ..CatalogNode::default() });
        let voters = Vec::from_iter((1..=count.min(3)).map(NodeId));
        let first = first_catalog("c", members.collect(), &voters).unwrap();
        let catalog = CatalogView::new(first).unwrap();
        let mut nodes = Vec::from_iter((1..=count).map(healthy));
        nodes.iter_mut().take(affected).for_each(problem);
        let quorum = |range| Quorum::new(catalog.replicas(range), |_| true);
        let notices = node_notices(
            &nodes[0],
            Remedies { catalog: &catalog, nodes: &nodes, quorum: &quorum, lost: &[] },
        );
        let remedies = notices.into_iter().flat_map(|notice| notice.remedies);
        remedies.map(|remedy| remedy.command).collect()
    }

    #[test]
    fn each_node_problem_suggests_a_command_that_can_succeed() {
        let down = |node: &mut NodeStatus| node.reachable = false;
        assert!(commands(3, 0, down).is_empty());
        assert_eq!(commands(4, 1, down)[1], "quorate node remove 1 --force");
        assert_eq!(commands(3, 1, down)[1], "quorate node replace 1");
        assert_eq!(commands(3, 2, down)[1], "quorate salvage --help");
        let scaled_down = |node: &mut NodeStatus| (node.reachable, node.draining) = (false, true);
        assert_eq!(commands(4, 1, scaled_down)[0], "quorate node drain 1 --cancel");

        let full = |node: &mut NodeStatus| (node.disk_free_bytes, node.disk_total_bytes) = (5, 100);
        assert_eq!(commands(4, 1, full)[1], "quorate node drain 1");
        assert_eq!(commands(3, 1, full), ["quorate ranges"]);
        assert_eq!(commands(4, 4, full), ["quorate ranges"]);
        let full_of_old_data = |node: &mut NodeStatus| {
            full(node);
            node.old_copies = vec!["/data/old-copy-1".to_owned()];
        };
        assert_eq!(commands(3, 1, full_of_old_data)[0], "rm -r '/data/old-copy-1'");

        let without_peers = |node: &mut NodeStatus| node.started_without_peers = true;
        assert!(commands(1, 1, without_peers).is_empty());
        assert_eq!(commands(3, 1, without_peers), [""]);

        let failed = |node: &mut NodeStatus| node.trouble = "the log has failed".to_owned();
        assert_eq!(commands(3, 1, failed), [""]);
        assert_eq!(commands(1, 1, failed), ["quorate salvage --help"]);
        let skewed = |node: &mut NodeStatus| {
            node.trouble = "the clock is 3 s ahead".to_owned();
            node.alarms = vec!["clock".to_owned()];
        };
        assert_eq!(commands(3, 1, skewed), ["timedatectl set-ntp true"]);
        let paused_link = |node: &mut NodeStatus| {
            node.trouble =
                "a link keeps failing: link l is paused: run `quorate upgrade finish` there"
                    .to_owned();
            node.alarms = vec!["task-failing".to_owned()];
        };
        assert_eq!(commands(3, 1, paused_link), ["quorate upgrade finish", "quorate link list"]);
    }

    #[test]
    fn an_etcd_keyspace_with_fewer_replicas_than_members_gets_a_notice() {
        let remedies = |count: u64| {
            let node = |id| CatalogNode { id, weight: 1, ..CatalogNode::default() };
            let first = first_catalog("c", (1..=count).map(node).collect(), &[NodeId(1)]).unwrap();
            let catalog = CatalogView::new(first).unwrap();
            let mut keyspace = catalog.keyspaces()[0].clone();
            assert_eq!(etcd_members_notice(&keyspace, &catalog), None);
            (keyspace.options.api, keyspace.options.replication) = (Api::Etcd, 3);
            let remedies = etcd_members_notice(&keyspace, &catalog)?.remedies.into_iter();
            Some(String::from_iter(remedies.map(|remedy| remedy.command)))
        };
        assert_eq!(remedies(3), None);
        assert_eq!(remedies(4).unwrap(), "");
        assert_eq!(remedies(6).unwrap(), "quorate keyspace alter default --replication 5");
    }

    #[test]
    fn upgrade_notice_appears_once_all_nodes_are_upgraded() {
        let status = |cluster_version, versions: [u32; 2]| StatusResponse {
            cluster_version,
            nodes: versions.map(|knows_version| NodeStatus { knows_version, ..healthy(1) }).into(),
            ..StatusResponse::default()
        };
        assert_eq!(upgrade_notice(&status(5, [5, 5])), None);
        assert_eq!(upgrade_notice(&status(0, [5, 0])), None);
        let notice = upgrade_notice(&status(0, [5, 5])).unwrap();
        assert_eq!(notice.remedies[0].command, "quorate upgrade finish");
    }
}

//! The text of the capacity advice, with the commands that add or remove nodes.

use quorate_proto::v1::NodeStatus;
use quorate_types::NodeId;

use super::load::Load;
use super::{Capacity, Layout, SCALE_OUT, Verdict};
use crate::admin::advice::{Remedy, format_list, format_nodes, pluralize};

const DAYS_A_YEAR: u32 = 365;
/// The zone of a node that was started without one.
const ZONE_DEFAULT: &str = "default";

/// Fills in the reasons and remedies. `pools` are the groups of nodes that share their load, and
/// `surplus` is the node to remove.
pub(super) fn explain(
    capacity: &mut Capacity,
    all: &Load<'_>,
    pools: &[Load<'_>],
    layout: &Layout,
    surplus: Option<u64>,
) {
    let nodes = pluralize(all.active_count, "node");
    match capacity.verdict {
        Verdict::Add => explain_add(capacity, all, pools, layout),
        Verdict::Remove => explain_remove(capacity, all, surplus),
        Verdict::Spread => explain_spread(capacity, all),
        Verdict::Enough => {
            let are = if all.active_count == 1 { "is" } else { "are" };
            let text = format!("{nodes} {are} enough: {}.", describe_usage(all));
            capacity.reasons.push(text);
        }
        Verdict::Unknown if all.nodes.is_empty() => {
            let text = "The responding node has no cluster metadata yet.".to_owned();
            capacity.reasons.push(text);
        }
        Verdict::Unknown => capacity.reasons.push(format!(
            "Too early to tell whether {nodes} will be enough: every node needs five minutes of CPU \
             measurements."
        )),
    }
    let unreachable = all.nodes.iter().filter(|node| !node.reachable);
    let unreachable: Vec<NodeId> = unreachable.map(|node| NodeId(node.id)).collect();
    if !unreachable.is_empty() {
        let does = if unreachable.len() == 1 { "does" } else { "do" };
        let text = format!(
            "{} {does} not respond: do not remove another node in the meantime.",
            format_nodes(&unreachable)
        );
        capacity.reasons.push(text);
    }
}

fn explain_add(capacity: &mut Capacity, all: &Load<'_>, pools: &[Load<'_>], layout: &Layout) {
    let overloaded = pools.iter().filter(|pool| pool.nodes_needed(&SCALE_OUT) > pool.active_count);
    let overloaded: Vec<&Load<'_>> = overloaded.collect();
    let zones = Vec::from_iter(
        overloaded.iter().filter_map(|pool| pool.nodes.first().copied().map(zone_name)),
    );
    let (location, loaded) = match (&overloaded[..], &zones[..]) {
        // One pool covers all zones.
        _ if pools.len() == 1 => (String::new(), all),
        ([pool], [zone]) => (format!(" in zone {zone}"), *pool),
        _ => (format!(" in zones {}", format_list(&zones)), all),
    };
    let more = match capacity.nodes_wanted - capacity.nodes {
        1 => "a node".to_owned(),
        more => format!("{more} nodes"),
    };
    let text = format!("Add {more}{location}: {}.", describe_usage(loaded));
    capacity.reasons.push(text);
    capacity.reasons.extend(describe_forecast(capacity, all));
    let Layout { free_id, cluster, .. } = layout;
    let mut command = format!(
        "quorate server --id {free_id} --cluster {cluster} --dir node-{free_id} --listen 0.0.0.0:7450 \
         --advertise $(hostname):7450 --join"
    );
    if let Some(peer) = all.nodes.iter().find(|node| node.reachable) {
        command += &format!(" --peer {}={}", peer.id, peer.endpoint);
    }
    let in_zone = |zone: String| all.nodes.iter().filter(|node| zone_name(node) == zone).count();
    let overloaded_nodes = overloaded.iter().flat_map(|pool| &pool.nodes);
    match overloaded_nodes.min_by_key(|node| in_zone(zone_name(node))) {
        Some(node) if !node.region.is_empty() => {
            command += &format!(" --locality region={},zone={}", node.region, node.zone)
        }
        Some(node) if node.zone != ZONE_DEFAULT => command += &format!(" --zone {}", node.zone),
        Some(_) | None => {}
    }
    let description = "Start it on its own machine, with a certificate for its host and the options of the other nodes:";
    capacity.remedies.push(Remedy::new(description, command));
}

/// A node's zone, with its region if it has one.
fn zone_name(node: &NodeStatus) -> String {
    match node.region.as_str() {
        "" => node.zone.clone(),
        region => format!("{region}/{}", node.zone),
    }
}

fn explain_remove(capacity: &mut Capacity, all: &Load<'_>, surplus: Option<u64>) {
    let text = format!(
        "{} of {} would be enough: {}.",
        capacity.nodes_wanted,
        pluralize(capacity.nodes, "node"),
        describe_usage(all)
    );
    capacity.reasons.push(text);
    capacity.reasons.extend(describe_forecast(capacity, all));
    if let Some(id) = surplus {
        let remedies = [
            ("Move its ranges to the other nodes:", format!("quorate node drain {id}")),
            (
                "Then remove and stop it. In Kubernetes, which reuses its ID, only scale down:",
                format!("quorate node remove {id}"),
            ),
        ];
        let remedies = remedies.map(|(description, command)| Remedy::new(description, command));
        capacity.remedies.extend(remedies);
    }
}

fn explain_spread(capacity: &mut Capacity, all: &Load<'_>) {
    let reason = match all.hottest(SCALE_OUT.cpus) {
        Some((id, share, others)) => format!(
            "CPU usage is uneven: node {id} is at {}, the others at {} on average",
            percent(share),
            percent(others)
        ),
        None => format!("{}, but there are too few ranges to give it any", describe_usage(all)),
    };
    let text = format!("Adding a node alone would not help: {reason}.");
    capacity.reasons.push(text);
    let remedies = [
        ("Check the placement and leaders of the ranges:", "quorate ranges"),
        (
            "If the busiest or largest range is in an ordered keyspace, split it:",
            "quorate range split --help",
        ),
        (
            "A hot key, a hash partition and an etcd keyspace cannot be split; they need larger machines.",
            "",
        ),
    ];
    let remedies =
        remedies.map(|(description, command)| Remedy::new(description, command.to_owned()));
    capacity.remedies.extend(remedies);
}

/// Describes the CPU and disk utilization, and how long the disk space will last.
fn describe_usage(load: &Load<'_>) -> String {
    let cpus = load.cpu_share(load.active_count);
    let cpus = cpus.map(|share| format!("CPU usage is {}", percent(share)));
    let disk = load.disk_share(load.active_count).map(|share| {
        let lasts = load.full_in_days().map_or_else(String::new, |days| {
            format!(", which lasts for {} at the current growth rate", format_days(days))
        });
        format!("data uses {} of the available disk space{lasts}", percent(share))
    });
    let parts: Vec<String> = cpus.into_iter().chain(disk).collect();
    format_list(&parts)
}

/// Describes the expected CPU utilization with the recommended number of nodes.
fn describe_forecast(capacity: &Capacity, all: &Load<'_>) -> Option<String> {
    let share = all.cpu_share(capacity.nodes_wanted)?;
    Some(format!(
        "With {}, CPU usage would be {}.",
        pluralize(capacity.nodes_wanted, "node"),
        percent(share)
    ))
}

fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

fn format_days(days: u32) -> String {
    match days {
        0 => "less than a day".to_owned(),
        days if days > DAYS_A_YEAR => "more than a year".to_owned(),
        days => pluralize(days as usize, "day"),
    }
}

//! The text of the capacity advice, with the commands that add or remove nodes.

use quorate_types::NodeId;

use super::load::Load;
use super::{Capacity, GROW, SHRINK, Verdict};
use crate::admin::advice::{Remedy, counted, listed, series};

const DAYS_A_YEAR: u32 = 365;
/// The zone of a node that was started without one.
const ZONE_DEFAULT: &str = "default";

/// Fills in the reasons and remedies. `pools` are the groups of nodes that share their load.
pub(super) fn explain(capacity: &mut Capacity, all: &Load<'_>, pools: &[Load<'_>], free_id: u64) {
    let nodes = counted(all.staying, "node");
    match capacity.verdict {
        Verdict::Add => add(capacity, all, pools, free_id),
        Verdict::Remove => remove(capacity, all, pools),
        Verdict::Spread => spread(capacity, all),
        Verdict::Enough => {
            let are = if all.staying == 1 { "is" } else { "are" };
            let text = format!("{nodes} {are} enough: {}.", measured(all));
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
    let away = all.nodes.iter().filter(|node| !node.reachable);
    let away: Vec<NodeId> = away.map(|node| NodeId(node.id)).collect();
    if !away.is_empty() {
        let does = if away.len() == 1 { "does" } else { "do" };
        let text = format!(
            "{} {does} not respond: do not remove another node in the meantime.",
            listed(&away)
        );
        capacity.reasons.push(text);
    }
}

fn add(capacity: &mut Capacity, all: &Load<'_>, pools: &[Load<'_>], free_id: u64) {
    let lacking = pools
        .iter()
        .filter(|pool| pool.needed(&GROW) > pool.staying);
    let lacking: Vec<&Load<'_>> = lacking.collect();
    let zone = |pool: &&Load<'_>| pool.nodes.first().map_or("", |node| &node.zone).to_owned();
    let zones: Vec<String> = lacking.iter().map(zone).collect();
    let (place, loaded) = match (&lacking[..], &zones[..]) {
        // One pool covers all zones.
        _ if pools.len() == 1 => (String::new(), all),
        ([pool], [zone]) => (format!(" in zone {zone}"), *pool),
        _ => (format!(" in zones {}", series(&zones)), all),
    };
    let more = match capacity.nodes_wanted - capacity.nodes {
        1 => "a node".to_owned(),
        more => format!("{more} nodes"),
    };
    let text = format!("Add {more}{place}: {}.", measured(loaded));
    capacity.reasons.push(text);
    capacity.reasons.extend(foreseen(capacity, all));
    let mut command = format!("quorate server --id {free_id} --dir DIR --listen HOST:PORT --join");
    if let Some(peer) = all.nodes.iter().find(|node| node.reachable) {
        command += &format!(" --peer {}={}", peer.id, peer.endpoint);
    }
    let in_zone = |zone: &str| all.nodes.iter().filter(|node| node.zone == zone).count();
    let wanting = lacking.iter().flat_map(|pool| &pool.nodes);
    let emptiest = wanting.map(|node| node.zone.as_str());
    let emptiest = emptiest.min_by_key(|zone| in_zone(zone));
    if let Some(zone) = emptiest.filter(|zone| *zone != ZONE_DEFAULT) {
        command += &format!(" --zone {zone}");
    }
    let what =
        "Start it on its own machine, with the same certificates and options as the other nodes:";
    capacity.remedies.push(Remedy::new(what, command));
}

fn remove(capacity: &mut Capacity, all: &Load<'_>, pools: &[Load<'_>]) {
    let text = format!(
        "{} of {} would be enough: {}.",
        capacity.nodes_wanted,
        counted(capacity.nodes, "node"),
        measured(all)
    );
    capacity.reasons.push(text);
    capacity.reasons.extend(foreseen(capacity, all));
    let idle = pools
        .iter()
        .filter(|pool| pool.needed(&SHRINK) < pool.staying);
    // Suggest the highest ID: deployments that number nodes by machine remove the last one first.
    let last = idle.flat_map(|pool| &pool.nodes).map(|node| node.id).max();
    if let Some(id) = last {
        let remedies = [
            (
                "Move its ranges to the other nodes:",
                format!("quorate node drain {id}"),
            ),
            (
                "Then remove and stop it:",
                format!("quorate node remove {id}"),
            ),
        ];
        let remedies = remedies.map(|(what, command)| Remedy::new(what, command));
        capacity.remedies.extend(remedies);
    }
}

fn spread(capacity: &mut Capacity, all: &Load<'_>) {
    let why = match all.hottest(GROW.processors) {
        Some((id, share, others)) => format!(
            "CPU usage is uneven: node {id} is at {}, the others at {} on average",
            percent(share),
            percent(others)
        ),
        None => format!(
            "{}, but there are too few ranges to give it any",
            measured(all)
        ),
    };
    let text = format!("Adding a node alone would not help: {why}.");
    capacity.reasons.push(text);
    let remedies = [
        (
            "Check the placement and leaders of the ranges:",
            "quorate ranges",
        ),
        (
            "Split the busiest or largest range, so that other nodes can take part of it:",
            "quorate range split KEY --keyspace NAME",
        ),
    ];
    let remedies = remedies.map(|(what, command)| Remedy::new(what, command.to_owned()));
    capacity.remedies.extend(remedies);
}

/// Describes the CPU and disk utilization, and how long the disk space will last.
fn measured(load: &Load<'_>) -> String {
    let processors = load.processor_share(load.staying);
    let processors = processors.map(|share| format!("CPU usage is {}", percent(share)));
    let disk = load.disk_share(load.staying).map(|share| {
        let lasts = load.full_in_days().map_or_else(String::new, |days| {
            format!(
                ", which lasts for {} at the current growth rate",
                lasting(days)
            )
        });
        format!(
            "data uses {} of the available disk space{lasts}",
            percent(share)
        )
    });
    let parts: Vec<String> = processors.into_iter().chain(disk).collect();
    series(&parts)
}

/// Describes the expected CPU utilization with the recommended number of nodes.
fn foreseen(capacity: &Capacity, all: &Load<'_>) -> Option<String> {
    let share = all.processor_share(capacity.nodes_wanted)?;
    Some(format!(
        "With {}, CPU usage would be {}.",
        counted(capacity.nodes_wanted, "node"),
        percent(share)
    ))
}

fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

fn lasting(days: u32) -> String {
    match days {
        0 => "less than a day".to_owned(),
        days if days > DAYS_A_YEAR => "more than a year".to_owned(),
        days => counted(days as usize, "day"),
    }
}

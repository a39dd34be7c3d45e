//! The story commands that split, merge, move and rebuild a range. Each waits until its change has finished, and shows the
//! phases through which the replicas went.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_cluster::dead_nodes::with_dead;
use quorate_proto::v1;
use quorate_raft::Phase;
use quorate_server::admin::Administer;
use quorate_types::{NodeId, RangeId, chain};
use tokio::time::{Instant, sleep};

use crate::node::{Process, node_id};
use crate::world::World;

/// Maximum simulated time for a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// A phase that is shorter than this may not be shown.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

/// The phases that the replicas of one keyspace have had. `None`: the replica is closed.
#[derive(Default)]
struct Phases {
    ranges: BTreeSet<RangeId>,
    by_replica: BTreeMap<(RangeId, NodeId), Vec<Option<Phase>>>,
}

impl Phases {
    /// Records the current phases. Returns whether the keyspace is steady on every running node.
    fn sample(&mut self, world: &World, keyspace: &str) -> bool {
        let mut is_steady = true;
        for (node, process) in world.all().filter_map(|at| Some((node_id(at), world.process(at)?)))
        {
            let view = process.raft.catalog();
            let listed =
                Vec::from_iter(view.keyspace(keyspace).into_iter().flat_map(|it| it.all_ranges()));
            self.ranges.extend(listed.iter().map(|range| range.id));
            is_steady &= listed.iter().all(|range| {
                !range.lineage.is_changing()
                    && range.has_no_pending_move()
                    && !range.replicas.iter().any(|it| view.is_dead(*it))
            });
            for range in &self.ranges {
                let phase = process.raft.group(*range).map(|group| group.phase());
                is_steady &=
                    phase == view.replicas(*range).contains(&node).then_some(Phase::Serving);
                let phases = self.by_replica.entry((*range, node)).or_default();
                if phases.last().copied().flatten() != phase {
                    phases.push(phase);
                }
            }
        }
        is_steady
    }

    fn lines(&self) -> Vec<String> {
        let name = |phase: &Option<Phase>| match phase {
            Some(phase) => format!("{phase:?}").to_lowercase(),
            None => "closed".to_owned(),
        };
        let replicas = self.by_replica.iter().filter(|(_, phases)| !phases.is_empty());
        let lines = replicas.map(|((range, node), phases)| {
            format!(
                "range {range} on n{node}: {}",
                Vec::from_iter(phases.iter().map(name)).join(", ")
            )
        });
        lines.collect()
    }
}

/// `split KEYSPACE KEY`, `merge KEYSPACE KEY`, `move KEYSPACE FROM TO`, `rebuild KEYSPACE NODE`
pub(crate) async fn change(world: &World, name: &str, rest: &str) -> Result<Vec<String>, String> {
    let (keyspace, argument) = rest.split_once(' ').ok_or("usage: KEYSPACE ARGUMENTS")?;
    let process = world.any_process().ok_or("no node is running")?;
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    let mut phases = Phases::default();
    phases.sample(world, keyspace);
    let mut started = Box::pin(start(&process, name, (keyspace, argument), deadline));
    loop {
        match tokio::time::timeout(SAMPLE_INTERVAL, &mut started).await {
            Ok(result) => break result?,
            Err(_) => _ = phases.sample(world, keyspace),
        }
    }
    while !phases.sample(world, keyspace) {
        if Instant::now() >= deadline {
            return Err(format!("the change did not finish: {}", phases.lines().join("; ")));
        }
        sleep(SAMPLE_INTERVAL).await;
    }
    Ok(phases.lines())
}

/// Returns once the catalog of `process` has the change.
async fn start(
    process: &Process,
    name: &str,
    (keyspace, argument): (&str, &str),
    deadline: Instant,
) -> Result<(), String> {
    let node = |text: &str| text.parse::<u64>().map_err(|_| format!("invalid node `{text}`"));
    let admin = process.gateway.admin();
    let (keyspace, key) = (keyspace.to_owned(), argument.to_owned().into_bytes().into());
    let started = match name {
        "split" => admin
            .boxed()
            .split_range(&v1::SplitRangeRequest { keyspace, key }, deadline)
            .await
            .map(drop),
        "merge" => admin
            .boxed()
            .merge_range(&v1::MergeRangeRequest { keyspace, key }, deadline)
            .await
            .map(drop),
        "move" => {
            let (from, to) = argument.split_once(' ').ok_or("usage: KEYSPACE FROM TO")?;
            let view = process.raft.catalog();
            let range = view.keyspace(&keyspace).ok_or("keyspace not found")?.route(b"").0.id.0;
            let request = v1::MoveRangeRequest { range, from: node(from)?, to: node(to)? };
            admin.boxed().move_range(&request, deadline).await.map(drop)
        }
        // The meta leader makes this change once the node has been down for the rebuild delay.
        _ => {
            let dead = NodeId(node(argument)?);
            let updated =
                process.raft.update_catalog(deadline, |base| Ok(with_dead(base, dead, true)));
            return updated.await.map(drop).map_err(|error| chain(&error));
        }
    };
    started.map_err(|error| error.to_string())
}

//! Liveness checks at the end of a run, after all faults are healed. Within a bound of simulated time, every
//! node must serve requests, replicas must converge, and no overlay rows or hints may remain.

use std::time::Duration;

use quorate_types::RangeId;
use tokio::time::Instant;

use crate::ask::{Asked, Level, Write};
use crate::node::id_of;
use crate::work::Work;
use crate::world::{Shared, World};

/// Maximum time after healing for every node to serve requests and for replicas to converge.
pub(crate) const WHOLE_MAX: Duration = Duration::from_secs(30);
const LOOK_PAUSE: Duration = Duration::from_millis(50);
/// A key that no client uses.
const UNUSED_KEY: i64 = -1;

/// Waits for all of these conditions, and reports a violation for any that is not met in time.
pub(crate) async fn await_whole(world: &Shared) {
    let deadline = Instant::now() + WHOLE_MAX;
    for work in world.plan.work.clone() {
        for at in world.sound() {
            if let Err(problem) = serves(world, at, work, deadline).await {
                world.report_violation(problem);
            }
        }
    }
    let mut problem = String::new();
    while Instant::now() < deadline {
        match world.rest() {
            Ok(()) => return,
            Err(other) => problem = other,
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
    world.report_violation(format!(
        "not recovered {WHOLE_MAX:?} after healing: {problem}"
    ));
}

async fn serves(world: &World, at: usize, work: Work, deadline: Instant) -> Result<(), String> {
    let level = match work {
        Work::Registers
        | Work::Mixed
        | Work::Transactions
        | Work::Sessions
        | Work::Watches
        | Work::Locks
        | Work::Fences
        | Work::Sets
        | Work::Batches
        | Work::Index
        | Work::Unique
        | Work::Expiring => Level::Linearizable,
        Work::Siblings | Work::EventualIndex => Level::Eventual {
            copies: quorate_proto::v1::Copies::Quorum,
            strict: true,
        },
    };
    while Instant::now() < deadline {
        let write = Write {
            keyspace: work.keyspace(),
            key: UNUSED_KEY,
            value: Some(0),
            level,
            context: None,
            name: None,
        };
        let asked = world.write(at, write, Duration::from_secs(2)).await;
        if matches!(asked, Asked::Done(())) {
            return Ok(());
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
    let name = work.name();
    Err(format!("node {} still does not serve {name}", at + 1))
}

impl World {
    /// Checks that all replicas have converged and have no pending work.
    pub(crate) fn rest(&self) -> Result<(), String> {
        self.moves_are_over()?;
        let damaged = self.is_damaged();
        for at in self.sound() {
            let process = self.process(at);
            let process = process.ok_or_else(|| format!("node {} is not running", at + 1))?;
            let hints = process.eventual.hints().0;
            // Hints for a node that stays down are kept.
            if hints > 0 && !damaged {
                return Err(format!("node {} still has {hints} hints", at + 1));
            }
            let hinted = process.eventual.hinted();
            if let Some(other) = self.sound().find(|other| hinted.contains(&id_of(*other))) {
                let (name, other) = (at + 1, other + 1);
                return Err(format!("node {name} still has hints for node {other}"));
            }
        }
        for (range, primaries) in self.ranges() {
            self.same(range, &primaries)?;
        }
        Ok(())
    }

    fn same(&self, range: RangeId, primaries: &[usize]) -> Result<(), String> {
        let mut states = Vec::new();
        let mut planes = Vec::new();
        // A node whose eventual store is not open. Strong keyspaces have none on any node. In a mixed range
        // the log brings all replicas to the same state, so an unused store may stay closed.
        let mut closed = None;
        for at in primaries.iter().filter(|at| !self.is_condemned(**at)) {
            let name = at + 1;
            let process = self.process(*at);
            let process = process.ok_or_else(|| format!("node {name} is not running"))?;
            let group = process.raft.group(range);
            let has_log = group.is_some();
            if let Some(group) = group {
                let hash = group.table().hash();
                let (position, hash) = hash.map_err(|error| format!("node {name}: {error}"))?;
                states.push((*at, position.index, hash));
            }
            if !process.eventual.has(range) {
                if !has_log {
                    closed = Some(name);
                }
                continue;
            }
            let report = process.eventual.report(range);
            let report = report.map_err(|error| format!("node {name}: {error}"))?;
            let hash = report.hash;
            let hash = hash.ok_or_else(|| format!("node {name} has no hash tree yet"))?;
            if report.overlay_rows > 0 {
                let rows = report.overlay_rows;
                return Err(format!("node {name} has {rows} overlay rows"));
            }
            planes.push(hash);
        }
        if let Some(name) = closed.filter(|_| !planes.is_empty()) {
            let range = range.0;
            return Err(format!(
                "node {name} has not opened its replica of range {range}"
            ));
        }
        let range = range.0;
        if let Some((_, index, hash)) = states.first()
            && states
                .iter()
                .any(|state| (state.1, state.2) != (*index, *hash))
        {
            let applied = states
                .iter()
                .map(|(at, index, _)| format!("{index} at node {}", at + 1));
            let applied = applied.collect::<Vec<_>>().join(", ");
            return Err(format!(
                "range {range}: committed states differ: applied indexes are {applied}"
            ));
        }
        if planes.iter().all(|hash| *hash == planes[0]) {
            Ok(())
        } else {
            Err(format!("range {range}: eventual stores differ"))
        }
    }
}

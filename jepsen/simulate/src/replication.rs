//! Changes of the replication factor, outages that outlast the rebuild delay, and permanent node loss.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::placement::all_ranges;
use quorate_proto::v1;
use quorate_server::admin::Administer;
use quorate_types::limits::REPLICATION_DEFAULT;
use tokio::time::{Instant, sleep};

use crate::draws::stream;
use crate::faults::{Fault, ScheduledFault};
use crate::node::{node_id, node_index};
use crate::plan::{Family, Plan, one_of};
use crate::schedule::Schedule;
use crate::topology::REQUEST_TIMEOUT;
use crate::world::{DEFAULT_KEYSPACE, World};

/// So short that ordinary faults also start rebuilds.
const REBUILD_AFTER: Duration = Duration::from_millis(1_200);
/// The first part of an outage, in which the node accepts writes that no other node gets.
const ISOLATION_TIME: Duration = Duration::from_millis(700);
/// Maximum time for all ranges of a healed cluster to get their replicas. They take turns.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Adds these faults in some seeds.
pub(crate) fn add(schedule: &mut Schedule) {
    let rng = &mut stream(schedule.seed, "replication faults");
    let percents = [(Family::Topology, 50), (Family::All, 15), (Family::Regions, 15)];
    if schedule.enables(rng, &percents) {
        let node = rng.next_u64();
        let fault = one_of(rng, &[Fault::Outage(node), Fault::LoseNode(node)]);
        schedule.push(schedule.start(rng, 75), schedule.duration(rng, 1_000), fault);
    }
    let loses_copy = schedule.faults.iter().any(|it| it.fault.corrupts_data());
    let factors: &[u32] = if loses_copy { &[3, 4, 5] } else { &[1, 1, 2, 3, 4, 5] };
    if schedule.enables(rng, &percents) {
        for _ in 0..=schedule.count(rng, 5) {
            let fault = Fault::SetReplication(rng.below(2), one_of(rng, factors));
            schedule.push(schedule.start(rng, 75), Duration::ZERO, fault);
        }
    }
}

impl Plan {
    /// The nodes' rebuild delay, if the plan needs a short one.
    pub(crate) fn rebuild_after(&self) -> Option<Duration> {
        let needs_rebuild =
            |it: &ScheduledFault| matches!(it.fault, Fault::Outage(_) | Fault::LoseNode(_));
        self.faults.iter().any(needs_rebuild).then_some(REBUILD_AFTER)
    }

    fn selected_keyspace(&self, choice: u64) -> &'static str {
        let index = (choice as usize).checked_rem(self.workloads.len());
        index.map_or(DEFAULT_KEYSPACE, |at| self.workloads[at].keyspace())
    }

    /// The lowest replication factor that a keyspace has during the run.
    pub(crate) fn lowest_replication(&self, keyspace: &str) -> usize {
        let initial = match keyspace {
            DEFAULT_KEYSPACE => usize::from(REPLICATION_DEFAULT),
            _ => self.settings.replication as usize,
        };
        let later = self.faults.iter().filter_map(|it| match it.fault {
            Fault::SetReplication(choice, replicas)
                if self.selected_keyspace(choice) == keyspace =>
            {
                Some(replicas as usize)
            }
            Fault::LoseNode(_) => Some(self.initial_members() - 1),
            _ => None,
        });
        later.fold(initial, usize::min)
    }
}

impl World {
    /// Requests another replication factor, unless a corrupt node could block the change.
    pub(crate) async fn change_replication(&self, keyspace: u64, replicas: u32) {
        if self.lost.get().is_some() || !self.exempt_corrupt_node() {
            self.request_replication(self.plan.selected_keyspace(keyspace), replicas, None).await;
        }
    }

    /// Asks any node to alter a keyspace. It refuses a factor that the nodes cannot provide.
    pub(crate) async fn request_replication(
        &self,
        name: &str,
        replication: u32,
        geography: Option<v1::Geography>,
    ) {
        let Some(process) = self.any_process() else {
            return;
        };
        let request = v1::AlterKeyspaceRequest {
            name: name.to_owned(),
            options: Some(v1::KeyspaceOptions { replication, ..v1::KeyspaceOptions::default() }),
            geography,
            ..v1::AlterKeyspaceRequest::default()
        };
        let send = |deadline| process.gateway.admin().boxed().alter_keyspace(request, deadline);
        let altered = self.administer(&process, send).await;
        let status = altered.err().unwrap_or_else(|| "accepted".to_owned());
        self.trace.line(|| format!("replication {replication} for keyspace {name}: {status}"));
    }

    /// See [`Fault::Outage`].
    pub(crate) async fn outage(self: &Arc<Self>, at: usize, duration: Duration) {
        let links = self.links_where(|from, to| from == at || to == at);
        self.block_for(links, ISOLATION_TIME).await;
        self.cut_power(at);
        self.restart_after(at, duration);
    }

    /// See [`Fault::LoseNode`]. Does nothing if a disk is already corrupt.
    pub(crate) fn lose(&self, at: usize) {
        if self.mark_corrupt(at) && self.lost.set(at).is_ok() {
            self.cut_power(at);
        }
    }

    /// After healing, removes the lost node as an operator would, and waits until all ranges have their size.
    pub(crate) async fn finish_replication_changes(&self) -> Result<(), String> {
        let deadline = Instant::now() + self.scaled(REPAIR_TIMEOUT);
        while let Some(lost) = self.lost.get()
            && let Err(problem) = self.remove_lost(*lost).await
        {
            if Instant::now() >= deadline {
                return Err(format!(
                    "lost node {} is not removed: {problem}; {:?}",
                    lost + 1,
                    self.check_changes_complete()
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        let is_resizing = || {
            self.any_process().is_some_and(|process| {
                let catalog = process.raft.catalog();
                all_ranges(&catalog)
                    .into_iter()
                    .any(|it| catalog.replicas(it).len() != catalog.wanted_replicas(it))
            })
        };
        // The final checks report what is left.
        while is_resizing() && self.check_changes_complete().is_err() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Takes the next step of removing a lost node, and fails until that is complete.
    pub(crate) async fn remove_lost(&self, lost: usize) -> Result<(), String> {
        let process = self.any_process().ok_or("no node is running")?;
        let deadline = Instant::now() + self.scaled(REQUEST_TIMEOUT);
        let catalog =
            process.raft.confirmed_catalog(deadline).await.ok_or("the catalog is unavailable")?;
        if catalog.node(node_id(lost)).is_none() {
            return Ok(());
        }
        let gateway = process.gateway.admin().boxed();
        for node in catalog
            .nodes()
            .iter()
            .filter(|it| it.draining && !it.removed && node_index(it.id) != lost)
        {
            let request =
                v1::DrainNodeRequest { node: node.id.0, cancel: true, progress_only: false };
            self.administer(&process, |deadline| gateway.drain_node(&request, deadline)).await?;
        }
        let remaining = catalog.nodes().len() as u32 - 1;
        for keyspace in
            catalog.keyspaces().iter().filter(|it| u32::from(it.options.replication) > remaining)
        {
            let no_goal =
                v1::Geography { survive: Some(String::new()), ..v1::Geography::default() };
            self.request_replication(&keyspace.name, remaining, Some(no_goal)).await;
        }
        let request = v1::RemoveNodeRequest { node: node_id(lost).0, force: true };
        self.administer(&process, |deadline| gateway.remove_node(&request, deadline)).await?;
        Ok(())
    }
}

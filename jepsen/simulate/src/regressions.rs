//! The bugs that seeds have found, as scripts. A seed's run changes with any change of timing, so each test performs
//! the steps itself, and asserts that they have reached the situation in question.

mod awaits;
mod eviction;
mod lagging_nodes;
mod rebuilds;
mod transactions;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use quorate_client::simulate_in_thread;
use quorate_cluster::transport::{
    Class, DeliveryEvent, FaultRates, PeerTransport, SimulatedNetwork,
};
use quorate_gateway::WatchService;
use quorate_proto::internal::{Command, Envelope, command, envelope::Body, eventual_request};
use quorate_proto::v1::watch_server::Watch;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_raft::Departure;
use quorate_server::admin::Administer;
use quorate_storage::disk::SimDisk;
use quorate_storage::disk::sim::{FaultError, Operation};
use quorate_types::{RangeId, Reason};
use tokio::time::{Instant, sleep};

use crate::client_network::ClientNetwork;
use crate::faults::{Fault, ScheduledFault, permanent_fault};
use crate::node::{node_id, node_index};
use crate::plan::{Family, Options, Plan};
use crate::request::{Failure, Level, encode_key, get_request, put_request};
use crate::run_thread::{run_isolated, seeded_runtime, take_panics};
use crate::settings::SETTINGS;
use crate::trace::Trace;
use crate::workload::{Workers, Workload};
use crate::world::{SharedWorld, World};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Time for all nodes to notice a fault.
const DETECTION_TIME: Duration = Duration::from_secs(4);
const STRICT_ONE: Level = Level::Eventual { copies: v1::Copies::One, strict: true };

/// A plan with the keyspace of `workload`, the simplest settings and no faults.
fn plan(nodes: usize, workload: Workload) -> Plan {
    let options = Options {
        family: Family::Calm,
        nodes: Some(nodes),
        workloads: vec![workload],
        ..Options::default()
    };
    let mut plan = Plan::from_seed(1, &options);
    plan.settings = SETTINGS.iter().fold(plan.settings, |all, it| all.with_simplest(it));
    plan
}

/// Starts the plan's cluster without clients, and runs `steps` on it.
fn script(plan: Plan, steps: impl AsyncFnOnce(Cluster) + Send + 'static) {
    let run = async move || {
        let world = World::start(plan, Trace::new(false)).await.unwrap();
        simulate_in_thread(Some(Arc::new(ClientNetwork::new(1, world.clock(0)))));
        steps(Cluster(world.clone())).await;
        assert_eq!(world.violations(), [""; 0]);
    };
    let panics = run_isolated(move || {
        _ = catch_unwind(AssertUnwindSafe(|| seeded_runtime(1).block_on(run())));
        take_panics()
    });
    assert_eq!(panics, Some(Vec::new()));
}

/// A world with the steps that scripts share.
struct Cluster(SharedWorld);

impl std::ops::Deref for Cluster {
    type Target = SharedWorld;

    fn deref(&self) -> &SharedWorld {
        &self.0
    }
}

impl Cluster {
    /// The keyspace of the plan's workload.
    fn keyspace(&self) -> &'static str {
        self.plan.workloads[0].keyspace()
    }

    /// The range of a key, and its primaries.
    fn locate(&self, key: i64) -> (RangeId, Vec<usize>) {
        let catalog = self.any_process().unwrap().raft.catalog();
        let (range, _) = catalog.keyspace(self.keyspace()).unwrap().route(&encode_key(key));
        (range.id, range.replicas.iter().copied().map(node_index).collect())
    }

    fn leader(&self, range: RangeId) -> Option<usize> {
        self.all().find(|at| self.group(*at, range).is_some_and(|it| it.is_leader()))
    }

    /// The first node that is not a primary of key 0.
    fn stand_in(&self) -> usize {
        self.all().find(|at| !self.locate(0).1.contains(at)).unwrap()
    }

    async fn until(&self, description: &str, condition: impl FnMut() -> bool) {
        self.eventually(description, TIMEOUT, condition).await.unwrap();
    }

    async fn try_put(
        &self,
        at: usize,
        key: i64,
        value: i64,
        level: Level,
    ) -> Result<v1::Receipt, Failure> {
        let put = Request::Put(put_request(self.keyspace(), key, value, level));
        match self.serve(at, TIMEOUT, put).await? {
            Response::Put(done) => Ok(done.receipt.unwrap()),
            other => panic!("{other:?}"),
        }
    }

    /// Puts a key linearizably, and returns the revision.
    async fn put(&self, at: usize, key: i64, value: i64) -> u64 {
        self.try_put(at, key, value, Level::Linearizable).await.unwrap().revision
    }

    /// Starts moving a replica of the range of key 0, as soon as the cluster allows it.
    async fn move_replica(&self, from: usize, to: usize) {
        let request = v1::MoveRangeRequest {
            range: self.locate(0).0.0,
            from: node_id(from).0,
            to: node_id(to).0,
        };
        let (gateway, deadline) = (self.any_process().unwrap().gateway, Instant::now() + TIMEOUT);
        while let Err(error) = gateway.admin().boxed().move_range(&request, deadline).await {
            assert!(Instant::now() < deadline, "{error}");
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Blocks the links for which `is_blocked` returns true.
    fn block(&self, is_blocked: impl Fn(usize, usize) -> bool) {
        for (from, to) in self.links_where(is_blocked) {
            self.network.block(node_id(from), node_id(to));
        }
    }

    /// Keeps new eventual replicas from being filled.
    fn withhold_fills(&self) {
        let is_repair = |body: &Body| matches!(body, Body::Eventual(it) if matches!(it.request, Some(eventual_request::Request::TreeRoot(_) | eventual_request::Request::TreeLeaves(_) | eventual_request::Request::TreeKeys(_))));
        for at in self.all() {
            self.network.lose_matching(node_id(at), is_repair, 6 * TIMEOUT);
        }
    }
}

/// openraft stops a group whose log cannot be read. This went undetected, so the range lost the replica
/// until the process restarted (`raft/src/node/group_failure.rs`).
#[test]
fn node_reports_a_replica_whose_log_cannot_be_read() {
    script(plan(3, Workload::Registers), async |world| {
        // Node 3 lags, and the others no longer have its missing entries in memory.
        world.kill(2);
        for value in 1..10 {
            world.put(0, 0, value).await;
        }
        for at in [0, 1] {
            world.kill(at);
            world.restart(at).await;
        }
        world.put(0, 0, 10).await;
        for at in [0, 1] {
            let mut fault = permanent_fault(Operation::Read, FaultError::Io);
            fault.path_contains = "/log".to_owned();
            world.disk(at).inject(fault);
        }
        world.restart(2).await;
        let has_failed = |at| world.process(at).unwrap().raft.failed().is_some();
        world.until("a replica fails", || has_failed(0) || has_failed(1)).await;
    });
}

/// A duplicate of a lost append was delivered after later appends, which a real connection never does.
#[test]
fn lost_message_is_not_delivered_after_later_ones() {
    static DELIVERED: Mutex<Vec<u64>> = Mutex::new(Vec::new());
    seeded_runtime(1).block_on(async {
        let network = SimulatedNetwork::new(1);
        network.set_fault_rates(FaultRates {
            lost_per_mille: 500,
            duplicated_per_mille: 1_000,
            ..FaultRates::default()
        });
        network.watch(|_, _, _, envelope, event| {
            DELIVERED.lock().extend((event == DeliveryEvent::Delivered).then_some(envelope.id));
        });
        let link = network.link(node_id(0));
        for id in 0..100 {
            let envelope = Envelope { id, ..Envelope::default() };
            link.send(node_id(1), Class::Consensus, envelope).unwrap();
        }
        sleep(TIMEOUT).await;
    });
    let delivered = DELIVERED.lock();
    assert!((50..150).contains(&delivered.len()) && delivered.is_sorted(), "{delivered:?}");
}

/// A node whose clock was seconds behind permanently rejected a resumed watch, because its position appeared to be
/// in the future. It did so again if the range of that position had split (`gateway/src/watch/stream.rs`).
#[test]
fn watch_resumes_at_a_position_ahead_of_the_clock() {
    script(plan(3, Workload::Watches), async |world| {
        let (range, revision) = (world.locate(0).0.0, world.put(0, 0, 1).await + 60_000_000);
        let process = world.process(0).unwrap();
        let service = WatchService::new(process.gateway.watches().clone());
        let opens = async |from_revision, positions| {
            let request = v1::WatchRequest {
                keyspace: world.keyspace().to_owned(),
                from_revision,
                positions,
                ..v1::WatchRequest::default()
            };
            service.watch(tonic::Request::new(request)).await.map(drop)
        };
        let rejection = opens(revision, Vec::new()).await.unwrap_err();
        assert!(rejection.message().contains("future"), "{rejection}");
        let position = v1::WatchPosition { range, revision, key: None };
        opens(0, vec![position.clone()]).await.unwrap();
        sleep(DETECTION_TIME).await;
        world.request_split(process, world.keyspace(), encode_key(5)).await;
        world.until("the range splits", || world.range_count(world.keyspace()) == 2).await;
        opens(0, vec![position]).await.unwrap();
    });
}

/// A node with a corrupt disk spread data that only it had, after the other replicas had converged.
#[test]
fn corrupt_node_stays_down_after_healing() {
    script(plan(3, Workload::Siblings), async |world| {
        assert!(world.mark_corrupt(1));
        world.heal_all().await;
        world.restart(1).await;
        assert!(world.process(1).is_none() && world.process(2).is_some());
    });
}

/// The liveness check required service from a node that had no majority to admit it.
#[test]
fn joining_node_owes_no_service() {
    let mut plan = plan(4, Workload::Registers);
    let (at, duration) = (Duration::ZERO, Duration::ZERO);
    plan.faults = vec![ScheduledFault { number: 0, at, duration, fault: Fault::Join }];
    script(plan, async |world| {
        world.kill(0);
        world.kill(1);
        world.join();
        world.check_liveness().await;
        let joining = world.process(3).unwrap().raft;
        assert!(joining.catalog().node(node_id(3)).is_none());
    });
}

/// A joining node sent every request to its first peer (`raft/src/node/catalog_updater`).
#[test]
fn node_joins_while_its_first_peer_is_silent() {
    let mut plan = plan(4, Workload::Registers);
    let (at, duration) = (Duration::ZERO, Duration::ZERO);
    plan.faults = vec![ScheduledFault { number: 0, at, duration, fault: Fault::Join }];
    script(plan, async |world| {
        world.network.lose_matching(node_id(0), |_| true, 6 * TIMEOUT);
        sleep(DETECTION_TIME).await;
        world.join();
        sleep(TIMEOUT).await;
        assert!(world.process(3).unwrap().raft.catalog().node(node_id(3)).is_some());
    });
}

/// An initial replica restarted while it was leaving, and no longer counted as filled. With another replica
/// down, its replacement could not be filled (`gateway/src/eventual/raft_adapter.rs`).
#[test]
fn leaving_replica_stays_filled_after_a_restart() {
    let mut plan = plan(4, Workload::Siblings);
    // An initial replica stores that it is filled only with its first flush.
    plan.settings.flush_interval = 6 * TIMEOUT;
    script(plan, async |world| {
        let ((range, primaries), new) = (world.locate(0), world.stand_in());
        let (old, process) = (primaries[0], || world.process(primaries[0]).unwrap());
        world.try_put(old, 0, 0, Level::ONE).await.unwrap();
        world.withhold_fills();
        world.move_replica(old, new).await;
        let is_leaving = || process().raft.catalog().moves(range).leaving == [node_id(old).0];
        world.until("the replica is leaving", is_leaving).await;
        sleep(DETECTION_TIME / 8).await;
        world.kill(old);
        world.restart(old).await;
        assert!(is_leaving() && process().eventual.is_filled(range));
    });
}

/// A replica on a new disk was opened by the first request. In an idle range, it stayed empty until a peer compared
/// with it, while the range counted as fully replicated (`gateway/src/eventual/raft_adapter.rs`).
#[test]
fn idle_replica_on_a_new_disk_is_filled() {
    script(plan(3, Workload::Siblings), async |world| {
        world.try_put(0, 0, 1, STRICT_ONE).await.unwrap();
        sleep(DETECTION_TIME * 2).await;
        world.stop(2, |_| SimDisk::new());
        world.restart(2).await;
        sleep(DETECTION_TIME * 3).await;
        world.kill(0);
        world.kill(1);
        let get = Request::Get(get_request(world.keyspace(), 0, STRICT_ONE));
        let got = world.serve(2, TIMEOUT, get).await;
        assert!(matches!(&got, Ok(Response::Get(it)) if it.found), "{got:?}");
    });
}

/// An old copy was chosen to continue a range, because its log was as long as the healthy replica's. It never served
/// (`raft/src/node/lost_ranges.rs`).
#[test]
fn old_copy_is_not_the_survivor_of_a_range() {
    let mut plan = plan(5, Workload::Siblings);
    plan.settings.replication = 3;
    script(plan, async |world| {
        let (range, mut primaries) = world.locate(0);
        primaries.sort_unstable();
        let snapshots = [primaries[1], primaries[2]].map(|at| (at, world.disk(at).snapshot()));
        for key in 0..20 {
            world.try_put(primaries[0], 0, key, STRICT_ONE).await.unwrap();
        }
        sleep(DETECTION_TIME).await;
        for (at, snapshot) in snapshots {
            world.stop(at, |_| snapshot);
            world.restart(at).await;
        }
        sleep(DETECTION_TIME).await;
        let healthy = world.process(primaries[0]).unwrap().raft;
        let lost = healthy.find_lost_ranges(&healthy.catalog()).await;
        let survivor = lost.iter().find(|it| it.range == range).unwrap().survivor;
        assert_eq!(survivor.unwrap().node, node_id(primaries[0]));
    });
}

/// A restored node waited for all ranges of its peers to be filled, one of which waited for that node's handoff
/// (`raft/src/node/lost_ranges.rs`).
#[test]
fn old_copy_starts_over_while_its_replica_is_replaced() {
    script(plan(4, Workload::Siblings), async |world| {
        let ((range, primaries), new) = (world.locate(0), world.stand_in());
        let old = *primaries.iter().max().unwrap();
        let snapshot = world.disk(old).snapshot();
        for key in 0..20 {
            world.try_put(old, key, key, STRICT_ONE).await.unwrap();
        }
        sleep(DETECTION_TIME).await;
        world.stop(old, |_| snapshot);
        world.move_replica(old, new).await;
        let catalog = || world.process(new).unwrap().raft.catalog();
        world.until("the replica is leaving", || !catalog().moves(range).leaving.is_empty()).await;
        world.restart(old).await;
        let restored = world.process(old).unwrap().raft;
        let departure = tokio::time::timeout(TIMEOUT * 2, restored.await_departure()).await;
        assert_eq!(departure, Ok(Departure::Reset));
    });
}

/// A deposed leader took its own `End` entry, which was never committed, for the one that ended the range. It neither
/// skipped the split nor could catch up (`raft/src/node/missed_splits.rs`). With uncommitted puts before it, the entry
/// lies above the others' purge point.
#[test]
fn replica_with_an_uncommitted_end_skips_the_split() {
    for puts in [0, 50] {
        script(eagerly_purging(), async move |world| {
            let process = world.any_process().unwrap();
            let split = world.request_split(process, world.keyspace(), encode_key(5));
            let (common, purged, end) = depose_at_the_end(&world, puts, split).await;
            assert!(common < purged && (purged < end) == (puts > 0), "{common} {purged} {end}");
        });
    }
}

/// A merge cannot be skipped, so the same replica must find the committed `End` entry in the held log.
#[test]
fn replica_with_an_uncommitted_end_reaches_the_merge() {
    script(eagerly_purging(), async |world| {
        world.request_split(world.any_process().unwrap(), world.keyspace(), encode_key(5)).await;
        let is_split =
            || world.range_count(world.keyspace()) == 2 && world.check_changes_complete().is_ok();
        world.until("the range is split", is_split).await;
        let (common, purged, _) = depose_at_the_end(&world, 0, world.begin_merge(0, 0)).await;
        assert!(purged <= common, "{common} {purged}");
    });
}

fn eagerly_purging() -> Plan {
    let mut plan = plan(3, Workload::Registers);
    (plan.settings.purge_entries, plan.settings.kept_entries) = (4, 1);
    plan.settings.flush_interval = Duration::from_millis(20);
    plan
}

/// Whether a message appends a command for which `matches` returns true.
fn appends(body: &Body, matches: fn(command::Operation) -> bool) -> bool {
    let Body::Append(append) = body else { return false };
    let payloads = append.entries.iter().filter_map(|it| it.payload.get(1..));
    payloads.filter_map(|it| Command::decode(it).ok()?.operation).any(matches)
}

/// Deposes the leader of key 0 after it has appended `puts` puts and the `End` entry of `change`, and lets it rejoin
/// once the range has ended. Returns the indexes of its last committed entry, the next leader's purge point and its end.
async fn depose_at_the_end(world: &Cluster, puts: i64, change: impl Future) -> (u64, u64, u64) {
    let has_end = |body: &Body| appends(body, |it| matches!(it, command::Operation::End(_)));
    let has_put = |body: &Body| appends(body, |it| matches!(it, command::Operation::Put(_)));
    let lose = |is_lost: fn(&Body) -> bool| {
        world
            .all()
            .for_each(|at| world.network.lose_matching(node_id(at), is_lost, DETECTION_TIME));
    };
    world.put(0, 0, 0).await;
    let parent = world.locate(0).0;
    let deposed = world.leader(parent).unwrap();
    lose(if puts > 0 { has_put } else { has_end });
    let puts = join_all((0..puts).map(|it| world.try_put(deposed, 0, it, Level::Linearizable)));
    let requests = async { tokio::join!(puts, change, sleep(TIMEOUT)) };
    _ = tokio::time::timeout(DETECTION_TIME / 2, requests).await;
    let log = |at| world.process(at).unwrap().raft.log().group(parent.0);
    let (common, end) =
        (log(deposed).committed().unwrap().index, log(deposed).last().unwrap().index);
    assert!(common < end);
    world.isolate(deposed);
    // The next leader compacts its log while its own `End` entry is lost.
    lose(has_end);
    let others = world.others(&[deposed]);
    join_all((0..8).map(|it| world.put(others[0], 0, it))).await;
    let has_ended = |at: &usize| world.group(*at, parent).is_none_or(|it| it.has_ended());
    world.until("the range ends", || others.iter().all(has_ended)).await;
    let purged = others.iter().filter_map(|at| Some(log(*at).purged()?.index)).min().unwrap_or(0);
    world.network.heal();
    let has_successors =
        || world.locate(0).0 != parent && world.group(deposed, world.locate(0).0).is_some();
    world.until("the deposed leader opens the successors", has_successors).await;
    (common, purged, end)
}

/// A range moved away from a node and back. The node's eventual store still had its clock, but its new Raft
/// replica had no values yet, so a repair deleted a committed value (`gateway/src/eventual/raft_adapter.rs`).
#[test]
fn range_that_returns_to_a_node_keeps_its_values() {
    script(plan(4, Workload::Mixed), async |world| {
        let ((range, primaries), other) = (world.locate(0), world.stand_in());
        let (node, peer) = (primaries[2], primaries[0]);
        let add_sibling = async |value| {
            let mut put = put_request(world.keyspace(), 0, value, STRICT_ONE);
            put.context = Some(Default::default());
            world.serve(peer, TIMEOUT, Request::Put(put)).await.unwrap();
            sleep(DETECTION_TIME).await;
        };
        add_sibling(1).await;
        world.move_replica(node, other).await;
        world.until("the replica has moved", || !world.locate(0).1.contains(&node)).await;
        let is_log = |body: &Body| matches!(body, Body::Append(_) | Body::Snapshot(_));
        world.network.lose_matching(node_id(node), is_log, TIMEOUT);
        world.move_replica(other, node).await;
        add_sibling(2).await;
        assert!(!world.group(node, range).unwrap().has_applied_own_addition());
        world.until("the replica has returned", || world.locate(0).1.contains(&node)).await;
        sleep(DETECTION_TIME).await;
        for at in world.all() {
            let get = Request::Get(get_request(world.keyspace(), 0, Level::ONE));
            let got = world.serve(at, TIMEOUT, get).await;
            assert!(matches!(&got, Ok(Response::Get(it)) if it.siblings.len() == 1), "{got:?}");
        }
    });
}

/// A deposed leader's ReadIndex round waited for its timeout, and later reads waited for that round
/// (`raft/src/group/read_index.rs`).
#[test]
fn read_round_ends_when_its_leader_is_deposed() {
    script(plan(3, Workload::Registers), async |world| {
        world.put(0, 0, 1).await;
        let range = world.locate(0).0;
        let old = world.leader(range).unwrap();
        let (group, new) = (world.group(old, range).unwrap(), node_id((old + 1) % 3));
        // The round gets no confirmation.
        world.network.lose_matching(
            node_id(old),
            |body| matches!(body, Body::AppendResponse(_)),
            TIMEOUT,
        );
        let deadline = Instant::now() + TIMEOUT;
        let read = async {
            _ = group.read_barrier(deadline).await;
            Instant::now()
        };
        let depose = async {
            sleep(Duration::from_millis(20)).await;
            let started = Instant::now();
            group.transfer_leadership(new, deadline).await.unwrap();
            started
        };
        let (ended, deposed) = tokio::join!(read, depose);
        assert!(
            ended > deposed && ended < deposed + Duration::from_millis(100),
            "{:?}",
            ended - deposed
        );
    });
}

/// A write went to a neighbour with a stalled disk, although a relay led to a healthy replica
/// (`gateway/src/routing/coordinator_choice.rs`).
#[test]
fn write_prefers_a_relayed_replica_to_a_stalled_one() {
    script(plan(4, Workload::Siblings), async |world| {
        let (stalled, gateway) = (world.locate(0).1[0], world.stand_in());
        world.set_stalled(stalled, true);
        world.try_put(world.locate(0).1[1], 0, 1, Level::ONE).await.unwrap();
        world.block(|from, to| [from, to].contains(&gateway) && ![from, to].contains(&stalled));
        sleep(DETECTION_TIME).await;
        let (raft, started) = (world.process(gateway).unwrap().raft, Instant::now());
        assert!(raft.is_disk_slow(node_id(stalled)));
        let receipt = world.try_put(gateway, 0, 2, STRICT_ONE).await.unwrap();
        assert_ne!(receipt.node, node_id(stalled).0);
        assert!(started.elapsed() < Duration::from_millis(100));
    });
}

/// A new leader accepted writes until a periodic task had committed the quota (`raft/src/group/new_quotas.rs`).
#[test]
fn quota_applies_to_the_first_write_of_a_new_leader() {
    script(plan(3, Workload::Registers), async |world| {
        let gateway = world.process(0).unwrap().gateway;
        let request = Workload::Quota.create_request(&world.plan);
        gateway.admin().boxed().create_keyspace(request, Instant::now() + TIMEOUT).await.unwrap();
        let mut put = put_request(Workload::Quota.keyspace(), 0, 0, Level::Linearizable);
        put.value = vec![b'1'; 2_000].into();
        let failure = world.serve(0, TIMEOUT, Request::Put(put)).await.unwrap_err();
        assert_eq!(failure.reason, Some(Reason::QuotaExceeded));
    });
}

/// A leader with a slow clock took a term at an earlier revision than another range had released it
/// (`gateway/src/strong/unique.rs`).
#[test]
fn unique_term_is_taken_after_its_release_despite_clock_skew() {
    let mut plan = plan(3, Workload::Unique);
    plan.settings.ranges = 2;
    script(plan, async |world| {
        Workers::prepare(&world, Workload::Unique).await;
        let other = (1..).find(|key| world.locate(*key).0 != world.locate(0).0).unwrap();
        for (at, key) in [(0, 0), (1, other)] {
            let range = world.locate(key).0;
            let group = world.group(world.leader(range).unwrap(), range).unwrap();
            group.transfer_leadership(node_id(at), Instant::now() + TIMEOUT).await.unwrap();
            world.until("leadership has moved", || world.leader(range) == Some(at)).await;
        }
        world.put(0, 0, 100_000).await;
        // Node 2 does not learn the release's revision from the log.
        world.network.lose_matching(
            node_id(1),
            |body| matches!(body, Body::Append(_)),
            Duration::from_millis(100),
        );
        world.set_clock_offset(0, 300);
        let released = world.put(0, 0, 200_000).await;
        assert!(world.process(1).unwrap().raft.now().0 < released);
        assert!(world.put(1, other, 100_001).await > released);
    });
}

/// A follower counted one-way links towards its leader's quorum, so `explain` did not report the range as stalled
/// (`raft/src/node/connectivity.rs`).
#[test]
fn explain_notices_a_leader_that_only_hears_a_majority() {
    let mut plan = plan(5, Workload::Registers);
    plan.settings.replication = 5;
    script(plan, async |world| {
        world.put(0, 0, 1).await;
        let range = world.locate(0).0;
        let leader = world.leader(range).unwrap();
        let follower = (leader + 1) % 5;
        let group = world.group(follower, range).unwrap();
        world.until("the range quiesces", || group.is_quiesced()).await;
        world.block(|from, to| to != leader && (from, to) != (leader, follower));
        sleep(DETECTION_TIME).await;
        assert_eq!(group.leader(), Some(node_id(leader)));
        let request = v1::ExplainRequest { keyspace: world.keyspace().to_owned(), key: None };
        let explained = world.process(follower).unwrap().gateway.admin().explain(&request);
        let linearizable = &explained.unwrap().levels[0];
        assert!(!linearizable.servable, "{linearizable:?}");
    });
}

/// The memtable of a range that had split was never flushed, so the node rejected writes for lack of memory.
#[test]
fn ended_replica_frees_its_memory_while_it_cannot_be_removed() {
    let mut plan = plan(3, Workload::Mixed);
    plan.settings.memory_bytes = 1 << 20;
    plan.settings.flush_interval = TIMEOUT;
    script(plan, async |world| {
        let (parent, _) = world.locate(0);
        let lagging = world.process(2).unwrap();
        // No leader learns of this node's writes, so it must keep the parent's replica.
        for at in world.all() {
            let is_eventual = |body: &Body| matches!(body, Body::Eventual(_));
            world.network.lose_matching(node_id(at), is_eventual, 10 * TIMEOUT);
        }
        world.block(|from, to| from == 2 || to == 2);
        sleep(DETECTION_TIME).await;
        world.request_split(world.process(0).unwrap(), world.keyspace(), encode_key(50)).await;
        world.until("the split", || world.locate(0).0 != parent).await;
        for key in 0..100 {
            world.try_put(2, key, key, Level::ONE).await.unwrap();
        }
        let unflushed = || lagging.raft.engine().backlog_bytes();
        let before = unflushed();
        world.network.heal();
        world.until("the parent ends", || !lagging.raft.catalog().serves(parent)).await;
        assert!(unflushed() > before / 2);

        let is_flushed = || unflushed() < before / 2;
        world.eventually("a flush", 4 * TIMEOUT, is_flushed).await.unwrap();
        assert!(lagging.eventual.has_replica(parent));
    });
}

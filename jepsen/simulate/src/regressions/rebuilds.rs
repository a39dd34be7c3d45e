//! Scripts of a second failure while a dead node's replica is being rebuilt.

use quorate_types::NodeId;

use super::*;

const STRICT_QUORUM: Level = Level::Eventual { copies: v1::Copies::Quorum, strict: true };

/// The nodes of a range whose rebuild cannot finish.
struct Rebuild {
    range: RangeId,
    /// The primary that lacks key 0.
    survivor: usize,
    /// It has key 0, has been replaced, and is still down.
    replaced: usize,
    /// It has key 0, and failed before the replacement had compared with it.
    failed: usize,
    replacement: usize,
}

/// Five nodes, so that the catalog keeps its majority.
fn rebuilding(workload: Workload) -> Plan {
    let mut plan = plan(5, workload);
    let (at, duration) = (Duration::ZERO, Duration::ZERO);
    // This shortens the rebuild delay. A script injects no faults of its plan.
    plan.faults = vec![ScheduledFault { number: 0, at, duration, fault: Fault::Outage(0) }];
    plan.settings.replication = 3;
    // An initial replica stores that it is filled only with its first flush.
    plan.settings.flush_interval = 60 * TIMEOUT;
    plan
}

impl Cluster {
    async fn interrupt_rebuild(&self) -> Rebuild {
        let (range, primaries) = self.locate(0);
        let [survivor, replaced, failed] = primaries.try_into().unwrap();
        let catalog = || self.process(survivor).unwrap().raft.catalog();
        let has_five_voters =
            || catalog().meta_voters().len() == 5 && self.check_changes_complete().is_ok();
        self.eventually("the catalog grows", 6 * TIMEOUT, has_five_voters).await.unwrap();
        let is_eventual = |body: &Body| matches!(body, Body::Eventual(_));
        for at in self.all().filter(|at| ![replaced, failed].contains(at)) {
            self.network.lose_matching(node_id(at), is_eventual, TIMEOUT);
        }
        let healed_at = Instant::now() + TIMEOUT;
        self.try_put(replaced, 0, 1, STRICT_QUORUM).await.unwrap();
        self.kill(replaced);
        self.until("the node is replaced", || catalog().moves(range).filling != 0).await;
        let replacement = node_index(NodeId(catalog().moves(range).filling));
        self.kill(failed);
        assert!(Instant::now() < healed_at);
        tokio::time::sleep_until(healed_at + DETECTION_TIME).await;
        assert!(!self.process(replacement).unwrap().eventual.is_filled(range));
        Rebuild { range, survivor, replaced, failed, replacement }
    }

    async fn assert_quorum_finds_key(&self, rebuild: &Rebuild) {
        let replacement = self.process(rebuild.replacement).unwrap();
        self.until("the replacement is filled", || replacement.eventual.is_filled(rebuild.range))
            .await;
        let get = Request::Get(get_request(self.keyspace(), 0, STRICT_QUORUM));
        let got = self.serve(rebuild.survivor, TIMEOUT, get).await;
        assert!(matches!(&got, Ok(Response::Get(it)) if it.found), "{got:?}");
    }
}

/// The replaced node handed off its rows and left, but the fill still waited for the other one. So quorum reads failed
/// with one node down (`eventual/src/anti_entropy/replica_moves.rs`).
#[test]
fn replacement_fills_from_the_primary_that_returns() {
    for workload in [Workload::Siblings, Workload::Mixed] {
        script(rebuilding(workload), async |world| {
            let rebuild = world.interrupt_rebuild().await;
            world.restart(rebuild.replaced).await;
            world.assert_quorum_finds_key(&rebuild).await;
            let returned = world.process(rebuild.replaced).unwrap();
            let owes_nothing = || {
                !returned
                    .raft
                    .catalog()
                    .moves(rebuild.range)
                    .absent
                    .contains(&node_id(rebuild.replaced).0)
            };
            world.until("the handoff ends", owes_nothing).await;
        });
    }
}

/// The survivor alone knows of later quorum writes, so the returned node is not enough. It must stay a source, also
/// across a restart.
#[test]
fn returned_primary_waits_for_the_fill() {
    script(rebuilding(Workload::Siblings), async |world| {
        let rebuild = world.interrupt_rebuild().await;
        let is_eventual = |body: &Body| matches!(body, Body::Eventual(_));
        world.network.lose_matching(node_id(rebuild.survivor), is_eventual, TIMEOUT);
        for _ in 0..2 {
            world.kill(rebuild.replaced);
            world.restart(rebuild.replaced).await;
            sleep(DETECTION_TIME).await;
            assert!(!world.process(rebuild.replacement).unwrap().eventual.is_filled(rebuild.range));
        }
        sleep(TIMEOUT).await;
        world.assert_quorum_finds_key(&rebuild).await;
        assert!(world.process(rebuild.failed).is_none());
    });
}

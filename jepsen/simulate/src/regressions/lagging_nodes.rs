//! Scripts of requests at a node that lacks data or a split, or whose disk is slow or full.

use quorate_server::admin::Administer;

use super::*;

impl Cluster {
    async fn get(
        &self,
        at: usize,
        keyspace: &str,
        level: Level,
        timeout: Duration,
    ) -> Result<v1::GetResponse, Failure> {
        match self.serve(at, timeout, Request::Get(get_request(keyspace, 0, level))).await? {
            Response::Get(got) => Ok(got),
            other => panic!("{other:?}"),
        }
    }

    /// Keeps a node's Raft groups from receiving entries, and from winning elections.
    fn withhold_log(&self, at: usize) {
        let is_lost = |body: &Body| match body {
            Body::Append(append) => !append.entries.is_empty(),
            other => matches!(other, Body::Snapshot(_) | Body::VoteResponse(_)),
        };
        self.network.lose_matching(node_id(at), is_lost, 6 * TIMEOUT);
    }
}

/// The read waited for the local replica until its deadline (`raft/src/group/lagging.rs`).
#[test]
fn lagging_follower_forwards_linearizable_reads() {
    script(plan(3, Workload::Registers), async |world| {
        world.put(0, 0, 1).await;
        let leader = world.leader(world.locate(0).0).unwrap();
        let follower = (leader + 1) % 3;
        world.withhold_log(follower);
        let revision = world.put(leader, 0, 2).await;
        let timeout = Duration::from_millis(800);
        // Only the first read waits for the follower.
        for time_max in [timeout, timeout / 10] {
            let started = Instant::now();
            let got = world.get(follower, world.keyspace(), Level::Linearizable, timeout).await;
            assert_eq!(got.unwrap().entry.unwrap().revision, revision);
            assert!(started.elapsed() < time_max, "{:?}", started.elapsed());
        }
    });
}

/// The read was refused if closing a timestamp timed out (`gateway/src/strong/read_point.rs`).
#[test]
fn bounded_read_is_served_on_slow_disks() {
    script(plan(3, Workload::Registers), async |world| {
        world.put(0, 0, 1).await;
        world.all().for_each(|at| world.disk(at).set_sync_latency(Duration::from_millis(700)));
        sleep(DETECTION_TIME).await;
        for at in world.all() {
            let level = Level::Bounded { staleness_ms: 600 };
            assert!(world.get(at, world.keyspace(), level, TIMEOUT).await.unwrap().found);
        }
    });
}

/// It refused them, although the range had begun empty (`raft/src/group/filling.rs`).
#[test]
fn initial_replica_without_entries_serves_stale_reads_once_it_is_alone() {
    script(plan(3, Workload::Registers), async |world| {
        world.withhold_log(2);
        sleep(DETECTION_TIME).await;
        let (gateway, keyspace) = (world.process(0).unwrap().gateway, Workload::Quota.keyspace());
        let request = Workload::Quota.create_request(&world.plan);
        gateway.admin().boxed().create_keyspace(request, Instant::now() + TIMEOUT).await.unwrap();
        let put = Request::Put(put_request(keyspace, 0, 1, Level::Linearizable));
        // Node 3 may be the first candidate, which delays the election.
        world.serve(0, 2 * TIMEOUT, put).await.unwrap();
        sleep(DETECTION_TIME).await;
        assert!(world.get(2, keyspace, Level::Stale, TIMEOUT).await.unwrap().found);
        world.isolate(2);
        sleep(DETECTION_TIME).await;
        assert!(!world.get(2, keyspace, Level::Stale, TIMEOUT).await.unwrap().found);
        let scan = v1::ScanRequest {
            keyspace: keyspace.to_owned(),
            consistency: Level::Stale.to_proto(),
            ..v1::ScanRequest::default()
        };
        world.serve(2, TIMEOUT, Request::Scan(scan)).await.unwrap();
    });
}

#[test]
fn empty_replica_on_a_new_disk_refuses_stale_reads_even_if_it_is_alone() {
    script(plan(3, Workload::Registers), async |world| {
        world.put(0, 0, 1).await;
        sleep(DETECTION_TIME).await;
        world.stop(2, |_| SimDisk::new());
        world.withhold_log(2);
        world.restart(2).await;
        let range = world.locate(0).0;
        world.until("the new replica is open", || world.group(2, range).is_some()).await;
        world.isolate(2);
        sleep(DETECTION_TIME).await;
        let failure = world.get(2, world.keyspace(), Level::Stale, TIMEOUT).await.unwrap_err();
        assert_eq!(failure.reason, Some(Reason::NoLeader), "{}", failure.message);
    });
}

/// The node knew the new range's ID, but not that it served (`gateway/src/routing/newer_ranges.rs`).
#[test]
fn node_that_missed_the_end_of_a_split_does_not_call_a_handle_invalid() {
    script(plan(3, Workload::Registers), async |world| {
        world.put(0, 0, 1).await;
        let parent = world.locate(0).0;
        let lagging = if world.leader(parent) == Some(2) { 1 } else { 2 };
        let raft = world.process(lagging).unwrap().raft;
        let isolate = async {
            drop(raft.watch_catalog().wait_for(|it| !it.splitting().is_empty()).await.unwrap());
            world.isolate(lagging);
        };
        let split = world.request_split(world.process(0).unwrap(), world.keyspace(), encode_key(5));
        tokio::join!(isolate, split);
        world.until("the range splits", || world.locate(0).0 != parent).await;
        let range = world.locate(0).0;
        assert!(raft.catalog().range(range).is_some() && !raft.catalog().serves(range));
        let handle = format!("r{range}-0000000000000007-1");
        let outcome = Request::Outcome(v1::OutcomeRequest { handle });
        let failure = world.serve(lagging, TIMEOUT, outcome.clone()).await.unwrap_err();
        assert_eq!(failure.reason, Some(Reason::RangeMoved), "{}", failure.message);
        world.network.heal();
        world.serve(lagging, TIMEOUT, outcome).await.unwrap();
    });
}

/// The voters had no members, so they never campaigned (`raft/src/node/initial_members.rs`).
#[test]
fn new_range_elects_a_leader_after_its_first_candidate_has_failed() {
    script(plan(3, Workload::Registers), async |world| {
        let (raft, keyspace) = (world.process(0).unwrap().raft, Workload::Quota.keyspace());
        let is_response = |body: &Body| matches!(body, Body::VoteResponse(_));
        for at in world.all() {
            world.network.lose_matching(node_id(at), is_response, DETECTION_TIME);
        }
        let gateway = world.process(0).unwrap().gateway;
        let request = Workload::Quota.create_request(&world.plan);
        let created = gateway.admin().boxed().create_keyspace(request, Instant::now() + TIMEOUT);
        _ = tokio::time::timeout(Duration::from_millis(500), created).await;
        let range = raft.catalog().keyspace(keyspace).unwrap().ranges[0].clone();
        let nodes = Vec::from_iter(range.replicas.iter().copied().map(node_index));
        for voter in &nodes[1..] {
            let log = world.process(*voter).unwrap().raft.log().group(range.id.0);
            assert!(log.vote().is_some() && log.last().is_none(), "{:?}", log.last());
        }
        world.kill(nodes[0]);
        let put = Request::Put(put_request(keyspace, 0, 1, Level::Linearizable));
        world.serve(nodes[1], TIMEOUT, put).await.unwrap();
    });
}

/// A new node has no ballast to release. The simulator took its failure to start for a violation.
#[test]
fn new_node_starts_once_its_disk_has_space() {
    let mut plan = plan(4, Workload::Registers);
    let (at, duration) = (Duration::ZERO, Duration::ZERO);
    let scheduled = |fault| ScheduledFault { number: 0, at, duration, fault };
    plan.faults = [Fault::Join, Fault::FillDisks(0, 0)].map(scheduled).into();
    script(plan, async |world| {
        world.disk(3).leave_free(0);
        world.join();
        sleep(DETECTION_TIME).await;
        assert!(world.process(3).is_none());
        world.free_disk(3);
        world.until("the node starts", || world.process(3).is_some()).await;
    });
}

/// It got the error of a write, which "may still take effect" (`gateway/src/routing/coordinator.rs`).
#[test]
fn forwarded_read_that_times_out_reports_no_effect() {
    script(plan(4, Workload::Siblings), async |world| {
        let gateway = world.stand_in();
        world.try_put(gateway, 0, 1, STRICT_ONE).await.unwrap();
        world.pause(gateway, DETECTION_TIME);
        let timeout = Duration::from_millis(50);
        let failure = world.get(gateway, world.keyspace(), STRICT_ONE, timeout).await.unwrap_err();
        assert_eq!((failure.reason, &failure.wire.effect[..]), (Some(Reason::TimedOut), "none"));
    });
}

/// The coordinator gave up on each primary after 1 s (`eventual/src/coordinator/write/replicator.rs`).
#[test]
fn strict_write_waits_for_slow_disks_until_its_deadline() {
    script(plan(3, Workload::Mixed), async |world| {
        world.put(0, 0, 1).await;
        world.disk(2).set_sync_latency(Duration::from_millis(1_200));
        let all = Level::Eventual { copies: v1::Copies::All, strict: true };
        assert_eq!(world.try_put(0, 0, 2, all).await.unwrap().replicas.len(), 3);
    });
}

/// The read waited for the range's next write (`eventual/src/replica/queries.rs`).
#[test]
fn eventual_read_follows_a_session_that_has_seen_a_closed_timestamp() {
    script(plan(3, Workload::Mixed), async |world| {
        world.put(0, 0, 1).await;
        let range = world.locate(0).0;
        let leader = world.leader(range).unwrap();
        let group = world.group(leader, range).unwrap();
        let closed = group.closed().0 + 400_000;

        let mut token = vec![0].into();
        let all = Level::Eventual { copies: v1::Copies::All, strict: true };
        for (level, at_revision) in [(Level::Stale, closed), (all, 0)] {
            let mut get = v1::GetRequest { at_revision, ..get_request(world.keyspace(), 0, level) };
            get.consistency.as_mut().unwrap().session_token = token;
            let got = world.serve(leader, TIMEOUT, Request::Get(get)).await.unwrap();
            assert!(closed > group.last_committed().0);
            token = got.receipt().unwrap().session_token.clone();
        }
    });
}

/// The leader returned to its preferred region, whose replica was moving and gave the leadership away again. No
/// snapshot that took over three seconds arrived (`raft/src/node/rebalance/leader_balance.rs`).
#[test]
fn slow_move_within_the_preferred_region_keeps_its_leader() {
    let mut plan = plan(4, Workload::Registers);
    // This seed prefers the region of the first and the last node.
    (plan.seed, plan.settings.has_regions) = (6, true);
    script(plan, async |world| {
        world.put(0, 0, 1).await;
        let (range, to) = (world.locate(0).0, world.stand_in());
        let from = 3 - to;
        world.until("the preferred region leads", || world.leader(range) == Some(from)).await;
        world.withhold_log(to);
        world.move_replica(from, to).await;
        let term = || world.group(1, range).unwrap().applied().term;
        sleep(DETECTION_TIME).await;
        let first_term = term();
        sleep(TIMEOUT).await;
        assert!(world.locate(0).1.contains(&from) && world.leader(range) != Some(from));
        assert_eq!(term(), first_term);
    });
}

/// A node delivered its hints to one primary after another, and waited for each
/// (`eventual/src/anti_entropy/hinted_handoff.rs`).
#[test]
fn silent_primary_delays_no_hints_for_the_others() {
    let mut plan = plan(4, Workload::Siblings);
    plan.settings.replication = 3;
    script(plan, async |world| {
        let (holder, mut primaries) = (world.stand_in(), world.locate(0).1);
        primaries.sort_unstable();
        let silent = primaries[0];
        world.isolate(holder);
        sleep(DETECTION_TIME).await;
        world.try_put(holder, 0, 1, Level::ONE).await.unwrap();
        let is_eventual = |body: &Body| matches!(body, Body::Eventual(_));
        world.network.lose_matching(node_id(silent), is_eventual, 6 * TIMEOUT);
        world.network.heal();
        let targets = || world.process(holder).unwrap().eventual.hint_targets();
        assert_eq!(targets().len(), 3);
        let is_delivered = || targets() == [node_id(silent)].into();
        // Less than the timeout of one delivery.
        world.eventually("the hints are delivered", DETECTION_TIME, is_delivered).await.unwrap();
    });
}

/// A lag of a few entries counted as caught up, however long they took to arrive
/// (`raft/src/node/rebalance/leader_balance.rs`).
#[test]
fn leaders_move_to_a_restarted_node_only_once_it_has_caught_up() {
    const RANGES: i64 = 16;
    script(plan(3, Workload::Registers), async |world| {
        for key in 1..RANGES {
            world.request_split(world.process(0).unwrap(), world.keyspace(), encode_key(key)).await;
            let is_split = || {
                world.range_count(world.keyspace()) == key as usize + 1
                    && world.check_changes_complete().is_ok()
            };
            world.until("the range is split", is_split).await;
        }
        world.kill(2);
        sleep(2 * TIMEOUT).await;
        let led_by = |at| (0..RANGES).find(|key| world.leader(world.locate(*key).0) == Some(at));
        // One range of each leader lags, and the others are up to date.
        for at in [0, 1] {
            world.put(at, led_by(at).unwrap(), 1).await;
        }
        let has_put = |body: &Body| appends(body, |it| matches!(it, command::Operation::Put(_)));
        world.network.lose_matching(node_id(2), has_put, 2 * TIMEOUT);
        world.restart(2).await;
        sleep(TIMEOUT * 3 / 2).await;
        assert_eq!(led_by(2), None);
        sleep(TIMEOUT).await;
        world.until("the node leads a range", || led_by(2).is_some()).await;
    });
}

//! Eventual requests that the log serves alone still overlap those that fall back to the overlays, in both directions.
//! Each scenario also runs with the planted bug that it must find.

use super::*;

pub(super) const QUORUM: &str = "eventual:quorum";
pub(super) const STRICT: &str = "eventual:quorum,strict";

/// The leader acknowledges a write and fails, and the followers cannot elect another yet.
async fn read_after_leader_failure(keyspace: &Keyspace<'_>) -> Vec<String> {
    let [near, far] = keyspace.followers;
    keyspace.write(keyspace.leader, "k", put("old"), QUORUM).await;
    sleep(SETTLE).await;
    keyspace.delay(keyspace.leader, near, 5);
    keyspace.world.network.block(node_id(keyspace.leader), node_id(far));
    let written = keyspace.write(keyspace.leader, "k", put("new"), STRICT).await;
    assert_eq!(written.receipt.fallback, "");
    keyspace.world.isolate(keyspace.leader);
    let got = keyspace.get_request("k", STRICT);
    let got =
        keyspace.world.request_with_timeout(far, Duration::from_millis(300), got).await.unwrap();
    assert_eq!(got.receipt.unwrap().fallback, "leader");
    got.entry.iter().chain(&got.siblings).map(|it| text(&it.value)).collect()
}

#[test]
fn a_quorum_read_without_a_leader_finds_a_write_that_only_the_leader_has_applied() {
    check(Bug::LogTailIgnored, &["new"], read_after_leader_failure);
}

#[test]
fn an_unapplied_write_replaces_what_the_leader_had_applied() {
    check(Bug::NoLeaderContext, &["new"], async |keyspace| {
        let [near, far] = keyspace.followers;
        // The coordinator has not applied the first write when it plans the second.
        keyspace.world.network.lose_matching(node_id(far), is_append, SETTLE);
        keyspace.write(keyspace.leader, "k", put("old"), QUORUM).await;
        keyspace.delay(keyspace.leader, near, 5);
        let written = keyspace.write(far, "k", put("new"), QUORUM).await;
        assert_eq!(written.receipt.fallback, "");
        keyspace.world.isolate(keyspace.leader);
        keyspace.world.isolate(far);
        let got = keyspace.get_request("k", QUORUM);
        let got = keyspace
            .world
            .request_with_timeout(near, Duration::from_millis(300), got)
            .await
            .unwrap();
        got.entry.iter().chain(&got.siblings).map(|it| text(&it.value)).collect()
    });
}

pub(super) fn is_append(body: &quorate_proto::internal::envelope::Body) -> bool {
    matches!(body, quorate_proto::internal::envelope::Body::Append(_))
}

pub(super) fn is_eventual(body: &quorate_proto::internal::envelope::Body) -> bool {
    matches!(body, quorate_proto::internal::envelope::Body::Eventual(_))
}

fn is_fetch(body: &quorate_proto::internal::envelope::Body) -> bool {
    use quorate_proto::internal::{envelope::Body, eventual_request::Request};
    matches!(body, Body::Eventual(it) if matches!(it.request, Some(Request::Fetch(_) | Request::Fetches(_))))
}

fn is_store_or_hint(body: &quorate_proto::internal::envelope::Body) -> bool {
    use quorate_proto::internal::{envelope::Body, eventual_request::Request};
    matches!(body, Body::Eventual(it) if matches!(it.request, Some(Request::Stores(_) | Request::HandOver(_))))
}

/// Stores "fallback" on the two followers only. The leader keeps its majority, and learns nothing from them.
pub(super) async fn write_around_the_leader(keyspace: &Keyspace<'_>) {
    keyspace.write(keyspace.leader, "k", put("first"), QUORUM).await;
    sleep(SETTLE).await;
    keyspace.world.network.lose_matching(node_id(keyspace.leader), is_eventual, SETTLE);
    let written = keyspace.write(keyspace.followers[0], "k", put("fallback"), STRICT).await;
    assert_eq!(written.receipt.fallback, "leader");
}

#[test]
fn a_saturated_node_does_not_repair_an_overlay_that_is_only_late() {
    for is_saturated in [true, false] {
        with_cluster(58, async |world| {
            let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
            write_around_the_leader(&keyspace).await;
            world.network.lose_matching(node_id(keyspace.leader), is_store_or_hint, 4 * SETTLE);
            for _ in 0..20 {
                let saturated = world.eventual_stores.iter().filter(|_| is_saturated);
                saturated.for_each(|it| it.saturation().record());
                sleep(Duration::from_secs(1)).await;
            }
            let committed = keyspace.read(keyspace.leader, "k", LINEARIZABLE).await;
            assert_eq!(committed, [if is_saturated { "first" } else { "fallback" }]);
        });
    }
}

#[test]
fn a_quorum_read_at_the_leader_finds_a_write_that_only_the_followers_have() {
    check(Bug::OverlayMarksIgnored, &["fallback"], async |keyspace| {
        write_around_the_leader(keyspace).await;
        keyspace.read(keyspace.leader, "k", QUORUM).await
    });
}

#[test]
fn a_quorum_write_at_the_leader_replaces_a_write_that_only_the_followers_have() {
    check(Bug::OverlayMarksIgnored, &["last"], async |keyspace| {
        write_around_the_leader(keyspace).await;
        // The responses to this entry carry the marks.
        keyspace.write(keyspace.leader, "other", put("v"), LINEARIZABLE).await;
        let written = keyspace.write(keyspace.leader, "k", put("last"), QUORUM).await;
        assert_eq!(written.receipt.fallback, "");
        keyspace.settled("k").await
    });
}

#[test]
fn a_quorum_write_that_learns_of_a_mark_too_late_reports_it() {
    check(Bug::OverlayMarksIgnored, &["retry"], async |keyspace| {
        write_around_the_leader(keyspace).await;
        vec![keyspace.write(keyspace.leader, "k", put("last"), QUORUM).await.receipt.fallback]
    });
}

#[test]
fn a_strict_write_fails_unless_it_has_read_a_majority() {
    check(Bug::BlindStrictWrite, &[], async |keyspace| {
        let (lagging, network) = (keyspace.followers[0], &keyspace.world.network);
        network.lose_matching(node_id(lagging), is_append, SETTLE);
        keyspace.write(keyspace.leader, "k", put("first"), QUORUM).await;
        network.lose_matching(node_id(keyspace.leader), is_eventual, SETTLE);
        network.lose_matching(node_id(keyspace.followers[1]), is_fetch, SETTLE);
        let sent = keyspace.send(lagging, "k", put("last"), STRICT, keyspace.new_id()).await;
        Vec::from_iter(sent.ok().map(|it| it.receipt.fallback))
    });
}

#[test]
fn the_log_serves_quorums_again_once_it_has_the_fallback_writes() {
    with_cluster(52, async |world| {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        write_around_the_leader(&keyspace).await;
        let range = world.range_of(&keyspace.name, "k");
        let marks = || keyspace.followers.map(|at| world.eventual_stores[at].overlay_mark(range));
        assert_eq!(marks(), [u64::MAX; 2]);
        sleep(SETTLE).await;
        eventually("the marks are lowered", || !marks().contains(&u64::MAX)).await;
        assert_eq!(keyspace.read(keyspace.leader, "k", LINEARIZABLE).await, ["fallback"]);
    });
}

/// The marks of all primaries, of which `u64::MAX` makes every quorum put of the range read first.
fn overlay_marks(keyspace: &Keyspace<'_>) -> [u64; 3] {
    let (world, [near, far]) = (keyspace.world, keyspace.followers);
    let range = world.range_of(&keyspace.name, "k");
    [keyspace.leader, near, far].map(|at| world.eventual_stores[at].overlay_mark(range))
}

#[test]
fn a_quorum_put_waits_for_a_log_that_commits_other_writes() {
    with_cluster(55, async |world| {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let node = keyspace.followers[0];
        keyspace.write(node, "k", put("old"), QUORUM).await;
        world.network.lose_matching(node_id(keyspace.leader), is_eventual, SETTLE / 30);
        let others = async {
            for _ in 0..40 {
                keyspace.write(keyspace.leader, "other", put("v"), LINEARIZABLE).await;
                assert!(!overlay_marks(&keyspace).contains(&u64::MAX));
                sleep(Duration::from_millis(50)).await;
            }
        };
        let (written, ()) = tokio::join!(keyspace.write(node, "k", put("new"), QUORUM), others);
        assert_eq!(written.receipt.fallback, "");
        assert_eq!(keyspace.settled("k").await, ["new"]);
    });
}

#[test]
fn a_quorum_put_with_a_short_timeout_falls_back_from_a_silent_leader() {
    for timeout in [600, 1_000, 1_200].map(Duration::from_millis) {
        with_cluster(57, async |world| {
            let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
            let node = keyspace.followers[0];
            keyspace.write(node, "k", put("old"), QUORUM).await;
            // Its heartbeats continue, so it counts as reachable.
            world.network.lose_matching(node_id(keyspace.leader), is_eventual, SETTLE);
            let put = requests::put(&keyspace.name, "k", "new").at(QUORUM);
            let written = world.request_with_timeout(node, timeout, put).await;
            assert_eq!(written.unwrap().receipt.unwrap().fallback, "leader", "{timeout:?}");
        });
    }
}

#[test]
fn a_quorum_put_falls_back_only_once_its_proposal_has_expired() {
    check(Bug::AttemptAfterFallback, &["later"], async |keyspace| {
        let node = keyspace.followers[0];
        // A slow response makes the next proposal valid for longer than it takes to detect a failure.
        for (millis, value) in [(0, "a"), (100, "b"), (200, "c"), (300, "d"), (400, "e")] {
            keyspace.delay(node, keyspace.leader, millis);
            assert_eq!(keyspace.write(node, "k", put(value), QUORUM).await.receipt.fallback, "");
        }
        // The put reads its key within 400 ms, and its proposal is then delayed.
        let fault = async {
            sleep(Duration::from_millis(200)).await;
            keyspace.delay(node, keyspace.leader, 1_400);
            sleep(Duration::from_millis(250)).await;
            keyspace.world.network.block(node_id(keyspace.leader), node_id(node));
        };
        tokio::join!(keyspace.write(node, "k", put("delayed"), STRICT), fault);
        keyspace.write(keyspace.leader, "k", put("later"), LINEARIZABLE).await;
        keyspace.delay(node, keyspace.leader, 1);
        let mut values = keyspace.settled("k").await;
        values.retain(|value| value == "later");
        values
    });
}

#[test]
fn the_retry_of_a_committed_quorum_put_raises_no_mark() {
    with_cluster(56, async |world| {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let (id, [near, far]) = (keyspace.new_id(), keyspace.followers);
        for (node, age_us) in [(near, 0), (near, 1_000), (far, 2_000)] {
            let id = v1::RequestId { retry_age_us: Some(age_us), ..id };
            let written = keyspace.send(node, "k", put("v"), QUORUM, id).await.unwrap();
            assert_eq!(written.receipt.fallback, "");
            assert!(!overlay_marks(&keyspace).contains(&u64::MAX), "at node {node}");
        }
        assert_eq!(keyspace.settled("k").await, ["v"]);
    });
}

#[test]
fn a_coordinator_shows_its_write_before_it_has_applied_it() {
    with_cluster(53, async |world| {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let node = keyspace.followers[0];
        world.network.lose_matching(node_id(node), is_append, Duration::from_millis(300));
        for at in [QUORUM, LADDER, "eventual:one"] {
            keyspace.write(node, "k", put(at), at).await;
            assert_eq!(keyspace.read(node, "k", "eventual:one").await, [at]);
        }
        assert_eq!(keyspace.settled("k").await, ["eventual:one"]);
    });
}

#[test]
fn a_write_at_one_reaches_a_second_node_soon_if_the_leader_stalls() {
    with_cluster(54, async |world| {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let [first, second] = keyspace.followers;
        world.network.pause(node_id(keyspace.leader), SETTLE);
        keyspace.write(first, "k", put("v"), "eventual:one").await;
        sleep(Duration::from_millis(130)).await;
        assert_eq!(keyspace.read(second, "k", "eventual:one").await, ["v"]);
    });
}

#[test]
fn a_copy_of_a_retried_write_goes_although_the_node_of_the_retry_is_down() {
    check(Bug::DuplicatesKept, &[], async |keyspace| {
        let (id, [isolated, other]) = (keyspace.new_id(), keyspace.followers);
        keyspace.world.isolate(isolated);
        sleep(SETTLE).await;
        keyspace.send(isolated, "k", put("v"), "eventual:one", id).await.unwrap();
        let retry = v1::RequestId { retry_age_us: Some(1_000), ..id };
        keyspace.send(other, "k", put("v"), "eventual:one", retry).await.unwrap();
        keyspace.write(other, "k", Update::Delete, STRICT).await;
        keyspace.world.network.heal();
        keyspace.world.isolate(other);
        sleep(SETTLE * 2).await;
        keyspace.read(isolated, "k", LINEARIZABLE).await
    });
}

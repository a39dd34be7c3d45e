//! Small histories of one key: for each guarantee, one that breaks it and a similar one that does not.

use super::Level::{All, Linearizable, One, Quorum, Stale};
use super::*;

const SECOND_NS: u64 = 1_000_000_000;

/// A call on a healthy cluster that starts at `second` and takes half a second.
fn call(second: u64, operation: &str, level: Level) -> Call {
    let call = Call {
        operation: operation.to_owned(),
        level: Some(level),
        start_ns: second * SECOND_NS,
        end_ns: second * SECOND_NS + SECOND_NS / 2,
        ..Call::default()
    };
    during(Health::Healthy, call)
}

fn during(health: Health, call: Call) -> Call {
    Call { period: Period { number: 0, health }, ..call }
}

fn write(second: u64, level: Level, value: Option<i64>, replaces: Replaces) -> Call {
    Call {
        writes: vec![Write { key: "k".to_owned(), value, replaces }],
        ..call(second, "put", level)
    }
}

fn put(second: u64, level: Level, value: i64) -> Call {
    write(second, level, Some(value), Replaces::All)
}

fn get(second: u64, level: Level, values: &[i64]) -> Call {
    let read = Read { key: "k".to_owned(), values: values.to_vec(), has_more: false };
    Call { reads: vec![read], ..call(second, "get", level) }
}

fn failed(call: Call, may_apply: bool) -> Call {
    let failure = Failure { may_apply, is_transient: true, ..Failure::default() };
    Call { failure: Some(failure), level: None, ..call }
}

/// The names of the broken guarantees.
fn broken(calls: &[Call]) -> String {
    let found = violations(calls, &mut Budget::unbounded()).unwrap();
    found.iter().map(|it| it.guarantee.name()).collect::<Vec<_>>().join(" ")
}

#[test]
fn eleven_pairs_of_levels_overlap() {
    let levels = [Linearizable, Quorum, All, One];
    let mut pairs = 0;
    for (first, second) in levels.into_iter().flat_map(|a| levels.map(|b| (a, b))) {
        assert_eq!(broken(&[put(1, first, 1), get(2, second, &[1])]), "");
        assert_eq!(broken(&[put(1, first, 1), get(1, second, &[])]), "");
        let missed = broken(&[put(1, first, 1), get(2, second, &[])]);
        let delete = write(2, second, None, Replaces::All);
        let last = during(Health::Converged, get(3, All, &[1]));
        assert_eq!(broken(&[put(1, first, 1), delete, last]), missed);
        pairs += usize::from(!missed.is_empty());
    }
    assert_eq!(pairs, 11);
}

#[test]
fn quorums_and_fences_overlap_under_faults() {
    let strict = |call| Call { strict: true, fallback: "leader".to_owned(), ..call };
    let check = |read| broken(&[strict(put(1, Quorum, 1)), during(Health::Faulty, read)]);
    assert_eq!(check(Call { fallback: "primaries".to_owned(), ..get(2, Quorum, &[]) }), "");
    assert_eq!(check(get(2, Quorum, &[])), "one-copy");
    assert_eq!(check(get(2, Linearizable, &[])), "");
    assert_eq!(check(strict(get(2, Quorum, &[]))), "one-copy");
    assert_eq!(check(Call { fence: true, ..get(2, Linearizable, &[]) }), "one-copy");
}

#[test]
fn concurrent_puts_do_not_erase_each_other() {
    let check =
        |values: &[i64]| broken(&[put(1, Quorum, 1), put(1, Quorum, 2), get(2, All, values)]);
    assert_eq!([check(&[1]), check(&[2]), check(&[1, 2]), check(&[])], ["", "", "", "one-copy"]);
}

#[test]
fn the_newest_sibling_is_first() {
    let check = |values: &[i64]| broken(&[put(1, One, 1), put(2, One, 2), get(3, All, values)]);
    assert_eq!([check(&[2, 1]), check(&[1, 2])], ["", "newest-value"]);
}

#[test]
fn a_context_replaces_exactly_its_values() {
    let check = |seen: &[i64], values: &[i64]| {
        let second = write(2, All, Some(2), Replaces::Context(seen.to_vec()));
        broken(&[put(1, All, 1), second, get(3, All, values)])
    };
    assert_eq!([check(&[1], &[2]), check(&[], &[2, 1])], ["", ""]);
    assert_eq!([check(&[1], &[2, 1]), check(&[], &[2])], ["causality", "one-copy"]);
}

#[test]
fn writes_on_both_sides_of_a_partition_stay_siblings() {
    let at = |node, call| during(Health::Isolated(3), Call { node, ..call });
    let check = |node| {
        broken(&[
            at(node, put(1, One, 1)),
            at(1, put(2, Linearizable, 2)),
            during(Health::Converged, get(3, All, &[2])),
        ])
    };
    assert_eq!([check(2), check(3)], ["", "causality"]);
}

#[test]
fn linearizable_increments_are_ordered_and_count_once() {
    let increment = |number: i64, sum: &[i64]| Call {
        operation: "increment".to_owned(),
        revision: number.unsigned_abs(),
        reads: get(1, Linearizable, sum).reads,
        ..write(1, Linearizable, Some(number), Replaces::Only(Vec::new()))
    };
    let check = |sum: &[i64]| broken(&[increment(1, &[1]), increment(2, sum)]);
    assert_eq!(
        [check(&[1, 2]), check(&[2]), check(&[1, 1, 2])],
        ["", "linearizable", "linearizable"]
    );
}

#[test]
fn a_bounded_read_is_as_fresh_as_it_states() {
    let check = |staleness_ms| {
        broken(&[
            put(1, Linearizable, 1),
            get(2, Level::Bounded { bound_ms: 900, staleness_ms }, &[]),
        ])
    };
    assert_eq!([check(400), check(800), check(901)], ["bounded", "", "bounded"]);
}

#[test]
fn a_retry_keeps_a_later_write() {
    let check = |lost_ns, values: &[i64]| {
        let slow = Call { retried: true, lost_ns, end_ns: 4 * SECOND_NS, ..put(1, Quorum, 1) };
        broken(&[slow, put(3, Quorum, 2), get(5, All, values)])
    };
    let lost = Some(2 * SECOND_NS);
    assert_eq!(
        [check(None, &[1]), check(lost, &[2, 1]), check(lost, &[1])],
        ["", "", "safe-retry"]
    );
}

#[test]
fn a_weak_read_finds_a_key_that_all_replicas_had() {
    let check =
        |awaited| broken(&[Call { awaited, ..put(1, Linearizable, 1) }, get(2, Stale, &[])]);
    assert_eq!([check(false), check(true)], ["", "weak-read"]);
}

#[test]
fn session_reads_are_monotonic() {
    let check = |session| {
        broken(&[
            put(1, One, 1),
            Call { session, ..get(2, One, &[1]) },
            Call { session, ..get(3, One, &[]) },
        ])
    };
    assert_eq!([check(None), check(Some(1))], ["", "session"]);
}

#[test]
fn a_revocation_deletes_its_keys() {
    let revoke = |second| Call {
        operation: "revoke".to_owned(),
        ..write(second, Linearizable, None, Replaces::Only(vec![1]))
    };
    let check =
        |second| broken(&[put(1, Linearizable, 1), revoke(second), get(3, Linearizable, &[1])]);
    assert_eq!([check(3), check(2)], ["", "revocation"]);
}

#[test]
fn failures_need_a_fault_and_state_their_effect() {
    let check = |health, may_apply| {
        broken(&[during(health, failed(put(1, All, 1), may_apply)), get(2, All, &[1])])
    };
    assert_eq!(check(Health::Faulty, true), "");
    assert_eq!(check(Health::Faulty, false), "durability");
    assert_eq!(check(Health::Healthy, true), "availability");
}

#[test]
fn a_watch_is_ordered_complete_and_live() {
    let check = |revisions: &[u64], end_second: u64| {
        let batches =
            revisions.iter().map(|&revision| vec![Change { revision, key: "k".to_owned() }]);
        let feed = Some(Feed { batches: batches.collect(), ..Feed::default() });
        broken(&[
            Call { revision: 1, ..put(1, Linearizable, 1) },
            Call { revision: 2, ..put(2, Linearizable, 2) },
            Call { feed, end_ns: end_second * SECOND_NS, ..call(0, "watch", Stale) },
        ])
    };
    assert_eq!([check(&[1, 2], 20), check(&[1], 5), check(&[1], 20)], ["", "", "watch-progress"]);
    assert_eq!([check(&[2, 1], 5), check(&[2], 5), check(&[1, 1], 5)], ["watch-order"; 3]);
}

#[test]
fn a_retry_restores_no_deleted_value() {
    let check = |health, values: &[i64]| {
        let slow = Call { retried: true, end_ns: 4 * SECOND_NS, ..put(1, One, 1) };
        let delete = write(3, One, None, Replaces::Context(vec![1]));
        let last = during(Health::Converged, get(5, All, values));
        broken(&[during(health, slow), get(2, One, &[1]), delete, last])
    };
    let isolated = Health::Isolated(1);
    assert_eq!(
        [
            check(isolated, &[]),
            check(isolated, &[1]),
            check(Health::NodeDown, &[1]),
            check(Health::Faulty, &[1])
        ],
        ["", "safe-retry", "safe-retry", "safe-retry"]
    );
}

#[test]
fn a_late_first_attempt_keeps_a_later_write() {
    let check = |second, values: &[i64]| {
        let late = Call { retried: true, held: true, end_ns: 3 * SECOND_NS, ..put(1, One, 1) };
        let last = during(Health::Converged, get(9, All, values));
        broken(&[during(Health::Faulty, late), put(second, One, 2), last])
    };
    assert_eq!([check(2, &[1]), check(4, &[2, 1]), check(4, &[1])], ["", "", "safe-retry"]);
}

#[test]
fn only_a_retried_put_may_leave_an_earlier_value() {
    let check = |value, fallback: &str, values: &[i64]| {
        let fallback = fallback.to_owned();
        let retry = Call { retried: true, fallback, ..write(2, Quorum, value, Replaces::All) };
        let last = during(Health::Converged, get(3, All, values));
        broken(&[put(1, Quorum, 1), during(Health::Faulty, retry), last])
    };
    assert_eq!([check(Some(2), "retry", &[2, 1]), check(None, "primaries", &[1])], ["", ""]);
    assert_eq!([check(Some(2), "", &[2, 1]), check(None, "retry", &[1])], ["one-copy"; 2]);
}

#[test]
fn duplicates_and_ignored_contexts_are_violations() {
    let retry = Call { retried: true, ..put(1, One, 1) };
    assert_eq!(broken(&[during(Health::Faulty, retry), get(2, All, &[1, 1])]), "safe-retry");
    let second = write(2, Linearizable, Some(2), Replaces::Context(Vec::new()));
    let second = Call { ladder: "linearizable".to_owned(), ..second };
    assert_eq!(broken(&[put(1, All, 1), second, get(3, All, &[2])]), "one-copy");
}

//! Tests the steps of two-phase commit within one range.

use quorate_proto::internal::{
    Absorb, Command, DeleteInterval, End, Expire, Heir, RangeOptions, Tentative, Transaction,
    Write, absorb, expire,
};
use quorate_proto::v1::{Compare, Expect, expect::State};
use quorate_types::causal::{Dot, KeyState, log_dot};

use super::super::plain_store::{PlainStore, assert_detected};
use super::super::{live_values, successor_meta};
use super::*;

const UNTIL: u64 = 1_000;

fn attempt(number: u64) -> Option<wire::Attempt> {
    Some(wire::Attempt { gateway: 1, number, until: UNTIL })
}

fn key(text: &'static str) -> Bytes {
    [&[0, 0, 0, 9], text.as_bytes()].concat().into()
}

fn put(name: &'static str, value: &'static str) -> TransactionOperation {
    let write = Write { key: key(name), value: value.into(), ..Write::default() };
    TransactionOperation { operation: Some(transaction_operation::Operation::Put(write)) }
}

fn absent(name: &'static str) -> Compare {
    Compare { key: key(name), expect: Some(Expect { state: Some(State::Absent(true)) }) }
}

fn part(compared: &'static str, written: &'static str) -> Option<Transaction> {
    Some(Transaction {
        compare: vec![absent(compared)],
        then: vec![put(written, "new")],
        otherwise: vec![put(written, "other")],
    })
}

fn prepare(number: u64, compared: &'static str, written: &'static str) -> Operation {
    Operation::Prepare(Prepare {
        attempt: attempt(number),
        home: key("z"),
        part: part(compared, written),
        is_mixed: false,
        author: 0,
        needs_room: true,
    })
}

fn finish(number: u64, revision: u64) -> Operation {
    Operation::Finish(Finish { attempt: attempt(number), revision, succeeded: true })
}

fn plain_put(name: &'static str) -> Operation {
    Operation::Put(Write { key: key(name), ..Write::default() })
}

/// A state machine, its keys, and its stored metadata.
struct Range(Machine, PlainStore, BTreeMap<Bytes, Bytes>);

impl Range {
    fn new() -> Range {
        Range(Machine::default(), PlainStore::default(), BTreeMap::new())
    }

    fn apply(&mut self, proposed: u64, operation: Operation) -> Applied {
        let command = Command { proposed, operation: Some(operation), ..Command::default() };
        let applied = self.0.apply(command, &mut self.1).unwrap();
        self.0.validate().unwrap();
        applied
    }

    fn stored(&mut self) -> Vec<(Bytes, Bytes)> {
        for (name, value) in self.0.take_meta() {
            match value {
                Some(value) => drop(self.2.insert(name, value)),
                None => drop(self.2.remove(&name)),
            }
        }
        self.2.clone().into_iter().collect()
    }

    /// The state machine as restored after a restart.
    fn restored(&mut self) -> Machine {
        Machine::restore(self.stored()).unwrap()
    }
}

fn refused(refusal: ApplyRefusal) -> ApplyOutcome {
    ApplyOutcome::Refused(refusal)
}

#[test]
fn part_applies_at_the_commit_revision() {
    let mut range = Range::new();
    range.apply(10, plain_put("a"));
    let prepared = range.apply(20, prepare(1, "b", "c"));
    assert!(matches!(prepared.outcome, ApplyOutcome::Transacted { succeeded: true, .. }));
    assert_eq!(range.apply(21, prepare(1, "b", "c")).revision, prepared.revision);
    range.apply(30, plain_put("a"));
    // Reads are complete only below the reservation, while the log keeps advancing.
    assert_eq!((range.0.complete_revision().0, range.0.closed().0), (19, 30));
    for reserved in ["b", "c"] {
        let other = range.apply(31, plain_put(reserved));
        assert_eq!(other.outcome, refused(ApplyRefusal::Reserved), "{reserved}");
    }
    let interval = DeleteInterval { start: key("b"), end: key("bb"), limit: 9 };
    let emptied = range.apply(32, Operation::DeleteInterval(interval));
    assert_eq!(emptied.outcome, refused(ApplyRefusal::Reserved));
    assert_eq!(range.restored().transactions, {
        let mut now = range.0.transactions.clone();
        now.dirty.clear();
        now
    });
    // Other clocks are ahead, so the commit revision is in this range's future.
    range.apply(33, finish(1, 500));
    let version = range.1.get(&key("c")).unwrap().unwrap();
    assert_eq!((version.revision, &version.value[..]), (500, &b"new"[..]));
    assert!(range.apply(34, plain_put("b")).revision > Revision(500));
    assert_eq!(range.0.complete_revision(), range.0.closed());
    // A late duplicate of the `Prepare` reserves nothing.
    let late = range.apply(35, prepare(1, "b", "c"));
    assert_eq!(late.outcome, refused(ApplyRefusal::AttemptExpired), "prepared again");
}

#[test]
fn read_reservations_are_shared_and_block_writes() {
    let mut range = Range::new();
    for (number, written) in [(1, "b"), (2, "c")] {
        let prepared = range.apply(10, prepare(number, "a", written));
        assert!(matches!(prepared.outcome, ApplyOutcome::Transacted { .. }));
    }
    for (compared, written) in [("d", "a"), ("b", "d")] {
        let other = range.apply(11, prepare(3, compared, written));
        assert_eq!(other.outcome, refused(ApplyRefusal::Reserved));
    }
    range.apply(12, finish(1, 0));
    let other = range.apply(13, plain_put("a"));
    assert_eq!(other.outcome, refused(ApplyRefusal::Reserved));
    range.apply(14, finish(2, 0));
    let free = range.apply(15, plain_put("a"));
    assert!(matches!(free.outcome, ApplyOutcome::Written { .. }));
    assert!(range.1.get(&key("b")).unwrap().is_none(), "it was aborted");
}

fn decide(number: u64, above: u64) -> Operation {
    Operation::Decide(DecideTransaction {
        attempt: attempt(number),
        home: key("z"),
        above,
        holds: number != 2,
        elsewhere: vec![key("a")],
        part: part("x", "z"),
    })
}

#[test]
fn home_commits_above_reads_and_never_after_deadline_or_abort() {
    let mut home = Range::new();
    let first = home.apply(10, decide(1, 70));
    assert_eq!(first.revision, Revision(71), "commit below a read");
    let verdict = |home: &Range, number| {
        let attempt = Attempt::from_wire(attempt(number).as_ref());
        home.0.verdict(attempt)
    };
    let decided =
        |revision, succeeded| Verdict::Decided { revision: Revision(revision), succeeded };
    assert_eq!(verdict(&home, 1), decided(71, true));
    // If a compare failed in another range, the `otherwise` branch runs.
    home.apply(80, decide(2, 0));
    assert_eq!(verdict(&home, 2), decided(80, false));
    let version = home.1.get(&key("z")).unwrap().unwrap();
    assert_eq!(&version.value[..], b"other");
    assert_eq!(verdict(&home, 3), Verdict::Pending);
    home.apply(81, finish(3, 0));
    let attempts = attempt(1).into_iter().collect();
    home.apply(81, Operation::Forget(Forget { attempts }));
    assert_eq!(verdict(&home, 1), decided(71, true), "kept until deadline");
    assert_eq!(verdict(&home, 3), Verdict::Closed);
    for (proposed, number) in [(82, 3), (UNTIL + 1, 4)] {
        let late = home.apply(proposed, decide(number, 0));
        assert_eq!(late.outcome, refused(ApplyRefusal::AttemptExpired), "late commit: {number}");
    }
    assert_eq!(verdict(&home, 4), Verdict::Closed);
    let attempts = [attempt(1), attempt(2)].into_iter().flatten().collect();
    home.apply(UNTIL + 2, Operation::Forget(Forget { attempts }));
    assert!(home.0.transactions().decided().next().is_none());
}

#[test]
fn split_waits_for_reservations_and_keeps_decisions() {
    let mut range = Range::new();
    range.apply(10, decide(1, 0));
    range.apply(11, prepare(2, "a", "b"));
    let successors = [("", "m"), ("m", "~")].map(|(start, end)| Heir {
        range: 1,
        start: key(start),
        end: key(end),
    });
    let end = || Operation::End(End { heirs: successors.to_vec(), ..End::default() });
    let blocked = range.apply(12, end());
    assert_eq!(blocked.outcome, refused(ApplyRefusal::Reserved), "ended while reserved");
    let other = range.apply(13, prepare(3, "c", "d"));
    assert_eq!(other.outcome, refused(ApplyRefusal::Reserved));
    assert!(range.restored().transactions.is_draining());
    range.apply(14, finish(2, 0));
    range.apply(15, end());
    assert!(range.0.ended().is_some());
    let stored = range.stored();
    let [lower, upper] = successors
        .each_ref()
        .map(|successor| Machine::restore(successor_meta(&stored, successor).unwrap()).unwrap());
    assert!(lower.transactions().decided().next().is_none(), "decision in the wrong successor");
    assert_eq!(upper.transactions().decided().count(), 1);
    assert!(!lower.transactions.is_draining() && !lower.transactions.finished.is_empty());
}

#[test]
fn mixed_range_part_uses_the_dot_of_the_applying_entry() {
    let mut range = Range::new();
    let Operation::Prepare(prepare) = prepare(1, "b", "c") else {
        unreachable!("expected a Prepare");
    };
    range.apply(20, Operation::Prepare(Prepare { is_mixed: true, ..prepare }));
    let state = KeyState::default().encode();
    let absorb = |name| {
        let item = absorb::Item { key: key(name), state: state.clone() };
        Operation::Absorb(Absorb { items: vec![item], ..Absorb::default() })
    };
    let tentative = Operation::Tentative(Tentative { key: key("c"), deltas: Vec::new() });
    for blocked in [absorb("b"), absorb("c"), tentative] {
        assert_eq!(
            range.apply(21, blocked).outcome,
            refused(ApplyRefusal::Reserved),
            "wrote a reserved key"
        );
    }
    range.apply(40, absorb("a"));
    let mut restored = range.restored();
    let done = Command { proposed: 50, operation: Some(finish(1, 30)), ..Command::default() };
    restored.apply(done, &mut range.1).unwrap();
    let version = range.1.get(&key("c")).unwrap().unwrap();
    assert_eq!((version.revision, &version.value[..]), (30, &b"new"[..]));
    let live = live_values(&key("c"), Some(version)).unwrap();
    let dots: Vec<Dot> = live.into_iter().map(|(name, _)| name).collect();
    assert_eq!(dots, [log_dot(Revision(50))]);
}

#[test]
fn reserved_value_does_not_expire() {
    let mut range = Range::new();
    let write = Write { key: key("b"), ttl: 5, ..Write::default() };
    range.apply(10, Operation::Put(write));
    range.apply(11, prepare(1, "b", "c"));
    let items = vec![expire::Item { key: key("b"), at: 15, revision: 10 }];
    range.apply(20, Operation::Expire(Expire { items: items.clone(), whole_counters: false }));
    assert!(range.1.get(&key("b")).unwrap().is_some(), "reserved value expired");
    range.apply(21, finish(1, 0));
    range.apply(22, Operation::Expire(Expire { items, whole_counters: false }));
    assert!(range.1.get(&key("b")).unwrap().is_none());
}

#[test]
fn prepare_reserves_quota_for_the_larger_branch() {
    let mut range = Range::new();
    // Keys have 5 bytes. A part needs 8 bytes for its `then` branch and 10 for `otherwise`.
    let options = RangeOptions { quota: 14, ..RangeOptions::default() };
    range.apply(1, Operation::Options(options));
    range.apply(10, prepare(1, "a", "b"));
    range.0 = range.restored();
    for other in [plain_put("c"), prepare(2, "a", "d"), decide(3, 0)] {
        let full = range.apply(11, other);
        assert_eq!(full.outcome, refused(ApplyRefusal::QuotaExceeded), "used reserved quota");
    }
    range.apply(20, finish(1, 15));
    let fits = range.apply(21, plain_put("c"));
    assert!(matches!(fits.outcome, ApplyOutcome::Written { .. }));
    let full = range.apply(22, plain_put("d"));
    assert_eq!(full.outcome, refused(ApplyRefusal::QuotaExceeded));
}

#[test]
fn planted_home_bugs_are_detected() {
    let test = home_commits_above_reads_and_never_after_deadline_or_abort;
    assert_detected(Bug::DecideBelow, "commit below a read", test);
    assert_detected(Bug::DecideLate, "late commit", test);
    assert_detected(Bug::ForgetEarly, "kept until deadline", test);
}

#[test]
fn planted_split_bugs_are_detected() {
    let test = split_waits_for_reservations_and_keeps_decisions;
    assert_detected(Bug::EndWhileReserved, "ended while reserved", test);
    assert_detected(Bug::DecisionsWithFirstSuccessor, "decision in the wrong successor", test);
}

#[test]
fn planted_reservation_bugs_are_detected() {
    let test = part_applies_at_the_commit_revision;
    assert_detected(Bug::PrepareAgain, "prepared again", test);
    let test = mixed_range_part_uses_the_dot_of_the_applying_entry;
    assert_detected(Bug::AbsorbReserved, "wrote a reserved key", test);
    assert_detected(Bug::ExpireReserved, "reserved value expired", reserved_value_does_not_expire);
    let test = prepare_reserves_quota_for_the_larger_branch;
    assert_detected(Bug::QuotaIgnoresReserved, "used reserved quota", test);
}

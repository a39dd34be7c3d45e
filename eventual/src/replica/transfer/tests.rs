//! Transfers between two replicas on a simulated disk.

use std::path::Path;

use quorate_storage::disk::SimDisk;
use quorate_storage::engine::{Engine, EngineOptions};
use quorate_storage::log::{LogIdentity, LogOptions, NodeLog};
use quorate_types::causal::{Actor, Clock, Dot, Dots, KeyState, Value};
use quorate_types::{Author, Timestamp};

use super::*;
use crate::dependencies::{CommittedState, NoLogs};
use crate::replica::{OpenParams, TransitBudget};

const WRITER: Actor = Actor { disk: 2, start: 1 };
pub(crate) const COPY: TransferTerms =
    TransferTerms { copies: true, passes_clock: true, continues: true, hands_off: false };
const JOIN: TransferTerms = TransferTerms { copies: false, continues: false, ..COPY };

/// Opens replicas on one disk, by their range and whether the catalog names them as initial members.
fn opener(has_log: bool) -> impl Fn(u64, bool) -> Arc<Replica> {
    let disk = Arc::new(SimDisk::new());
    let identity = LogIdentity { cluster: [7; 16], node: 1 };
    let options = LogOptions::small(1 << 20);
    let log = NodeLog::open(disk.clone(), Path::new("/log"), identity, options).unwrap();
    let engine = Engine::open(disk, Path::new("/engine"), EngineOptions::default()).unwrap();
    move |range, is_initial_member| {
        let params = OpenParams {
            range: RangeId(range),
            actor: Actor { disk: 1, start: 1 },
            is_initial_member,
            counter: 0,
            committed_state: has_log.then(|| Arc::new(NoLogs) as Arc<dyn CommittedState>),
            attempts: Arc::new(crate::attempts::Attempts::empty(&log, Arc::new(NoLogs))),
            signals: Arc::default(),
            transit_budget: TransitBudget::new(Default::default()),
        };
        let replica = Replica::open(params, &log, &engine).unwrap();
        assert!(!replica.build_tree_step().unwrap());
        Arc::new(replica)
    }
}

/// A filled parent and a blank successor.
pub(crate) fn replicas(has_log: bool) -> (Arc<Replica>, Arc<Replica>) {
    let open = opener(has_log);
    (open(1, true), open(2, false))
}

/// Applies write number `counter`, which has seen all earlier ones. Without a value it is a delete.
fn write(replica: &Replica, key: &'static str, counter: u64, value: Option<&'static str>) {
    let value = value.map(|payload| Value {
        payload: payload.into(),
        timestamp: Timestamp(counter),
        expiry: None,
        author: Author::NONE,
        attempt: None,
        amendments: Default::default(),
    });
    let live = value.map(|value| (Dot::new(WRITER, counter), value));
    let seen = Dots::up_to(WRITER, counter);
    let (key, state) = (key.into(), KeyState::new(live, seen.clone()).encode());
    let clock = Clock::from_dots(seen).encode();
    let steps = [Step::Join { key, state }, Step::Merge { clock }];
    replica.receive(&steps).unwrap();
}

pub(crate) fn begin(parent: &Replica, successor: &Arc<Replica>, terms: TransferTerms) {
    let keys = KeyInterval::new(Bytes::from("b"), Bytes::from("y"));
    let begun = parent.begin_transfer(successor.clone(), keys, terms);
    begun.unwrap();
}

fn next_page(parent: &Replica) -> PageOutcome {
    parent.transfer_page(1, usize::MAX).unwrap()
}

pub(crate) fn complete(parent: &Replica) {
    while next_page(parent) != PageOutcome::Idle {}
    parent.end();
    parent.complete_transfers(true).unwrap();
}

/// All rows, as `key=values`.
fn contents(replica: &Replica) -> String {
    let page = replica.records_page(&Bytes::new(), &Bytes::new(), 100);
    let rows = page.unwrap().records.into_iter().map(|(key, record)| {
        let record = Record::decode(&record).unwrap();
        let values = record.live().flat_map(|(_, value)| value.payload.to_vec());
        String::from_utf8(key.iter().copied().chain(*b"=").chain(values).collect()).unwrap()
    });
    Vec::from_iter(rows).join(" ")
}

#[tokio::test(start_paused = true)]
async fn an_initial_member_fills_its_successor_after_the_catalog_has_dropped_its_range() {
    let open = opener(false);
    let parent = open(1, true);
    write(&parent, "c", 1, Some("1"));
    parent.sync_all().wait().await.unwrap();
    drop(parent);
    let (parent, successor) = (open(1, false), open(2, false));
    begin(&parent, &successor, COPY);
    complete(&parent);
    assert_eq!(contents(&successor), "c=1");
    assert!(successor.is_filled());
}

#[tokio::test(start_paused = true)]
async fn a_copy_follows_writes_on_both_sides_of_its_position() {
    let (parent, successor) = replicas(false);
    for (counter, key) in (1..).zip(["a", "b", "c", "d", "e", "z"]) {
        write(&parent, key, counter, Some("1"));
    }
    begin(&parent, &successor, COPY);
    next_page(&parent);
    next_page(&parent);
    assert_eq!(contents(&successor), "b=1 c=1");
    write(&parent, "b", 7, Some("2"));
    write(&parent, "c", 8, None);
    write(&parent, "e", 9, None);
    write(&parent, "z", 10, Some("2"));
    while parent.has_pages() {
        next_page(&parent);
    }
    write(&parent, "f", 11, Some("2"));
    assert!(successor.is_copy() && successor.clock() == Clock::default());
    complete(&parent);
    assert_eq!(contents(&successor), "b=2 d=1 f=2");
    assert_eq!(successor.clock(), parent.clock());
    assert!(successor.is_filled() && !successor.is_copy());
}

#[tokio::test(start_paused = true)]
async fn a_restarted_copy_drops_the_keys_that_were_deleted_meanwhile() {
    let (parent, successor) = replicas(false);
    for (counter, key) in (1..).zip(["b", "c", "d", "e"]) {
        write(&parent, key, counter, Some("1"));
    }
    begin(&parent, &successor, COPY);
    while next_page(&parent) != PageOutcome::Idle {}
    parent.retain_transfers(&[]);
    write(&parent, "b", 5, None);
    write(&parent, "c", 6, None);
    write(&parent, "e", 7, Some("2"));
    assert!(successor.is_blank());
    begin(&parent, &successor, COPY);
    complete(&parent);
    assert_eq!(contents(&successor), "d=1 e=2");
}

#[tokio::test(start_paused = true)]
async fn a_join_keeps_newer_writes_and_applies_collected_deletes() {
    let (parent, successor) = replicas(false);
    for replica in [&parent, &successor] {
        write(replica, "b", 1, Some("1"));
        write(replica, "c", 2, Some("1"));
    }
    write(&parent, "b", 3, None);
    write(&parent, "d", 4, Some("1"));
    assert_eq!(contents(&parent), "c=1 d=1");
    let value = Value {
        payload: "2".into(),
        timestamp: Timestamp(9),
        expiry: None,
        author: Author::NONE,
        attempt: None,
        amendments: Default::default(),
    };
    let dot = Dot::new(Actor { disk: 3, start: 1 }, 1);
    let state = KeyState::new([(dot, value)], Dots::up_to(WRITER, 2)).encode();
    let key = "c".into();
    successor.receive(&[Step::Join { key, state }]).unwrap();
    parent.end();
    begin(&parent, &successor, JOIN);
    complete(&parent);
    assert_eq!(contents(&successor), "c=2 d=1");
    assert!(!successor.is_filled());
}

#[tokio::test(start_paused = true)]
async fn a_transfer_waits_until_its_pages_are_flushed() {
    let (parent, successor) = replicas(false);
    write(&parent, "b", 1, Some("1"));
    write(&parent, "c", 2, Some("1"));
    begin(&parent, &successor, COPY);
    assert_ne!(parent.transfer_page(1, 1).unwrap(), PageOutcome::Blocked);
    assert_eq!(parent.transfer_page(1, 1).unwrap(), PageOutcome::Blocked);
    successor.table.flush_all(Vec::new()).await.unwrap();
    assert_ne!(parent.transfer_page(1, 1).unwrap(), PageOutcome::Blocked);
    assert_eq!(contents(&successor), "b=1 c=1");
}

#[tokio::test(start_paused = true)]
async fn a_copy_without_its_ancestor_ends_up_empty_and_filled() {
    let (parent, successor) = replicas(false);
    begin(&parent, &successor, COPY);
    next_page(&parent);
    write(&parent, "b", 1, Some("unsynced"));
    assert_eq!(contents(&successor), "b=unsynced");
    successor.complete_empty_copy().unwrap();
    assert_eq!(contents(&successor), "");
    assert!(successor.is_filled() && !successor.is_blank());
}

/// The terms for a `mixed` successor that has moved to other nodes.
const HAND_OFF: TransferTerms = TransferTerms { passes_clock: false, hands_off: true, ..JOIN };

#[tokio::test(start_paused = true)]
async fn a_replica_without_its_log_does_not_hand_off_trimmed_rows_as_deletes() {
    let (parent, successor) = replicas(true);
    write(&parent, "trimmed", 1, Some("1"));
    write(&parent, "new", 2, Some("1"));
    write(&parent, "deleted", 3, None);
    // After trimming, only the clock knows the first write.
    successor.state.lock().clock = Clock::from_dots(Dots::up_to(WRITER, 1));
    parent.end();
    begin(&parent, &successor, HAND_OFF);
    complete(&parent);
    assert_eq!(contents(&successor), "new=1");
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_transfer_of_overlay_rows_loses_no_delete() {
    for pages_before_restart in 0..8 {
        let (parent, successor) = replicas(true);
        write(&parent, "b", 1, Some("1"));
        write(&parent, "c", 2, None);
        write(&parent, "d", 3, Some("1"));
        parent.end();
        begin(&parent, &successor, HAND_OFF);
        for _ in 0..pages_before_restart {
            next_page(&parent);
        }
        begin(&parent, &successor, HAND_OFF);
        complete(&parent);
        assert_eq!(contents(&successor), "b=1 c= d=1");
        assert!(successor.is_filled());
    }
}

//! Tests of the cells, and of the analysis on constructed recordings with planted errors.

use std::collections::{BTreeMap, BTreeSet};

use quorate_jepsen::liveness::Service;

use super::cells::{self, Cell};
use super::results::{Atlas, Measurement};
use super::statistics::Recording;
use crate::compare::probe::{Probe, StalenessGuarantee};
use crate::compare::sample::{CallOutcome, Key, Moment, Sample, Side, Span};
use crate::compare::staleness::Ledger;
use crate::compare::target::SelfReport;
use crate::results::Outcome;

const WRITE: usize = 0;
const READ: usize = 1;
/// The IDs of the nodes with roles A and B.
const LEADER: usize = 3;
const FOLLOWER: usize = 1;

fn select(name: &str) -> Vec<Cell> {
    cells::select(&[name.to_owned()]).unwrap()
}

fn at_ms(ms: i64) -> Moment {
    Moment(ms * 1000)
}

/// A call that takes 10 ms. In each second all nodes write, and then read the follower's value.
fn call(probe: usize, node: usize, second: i64) -> Sample {
    let begin_ms = second * 1000 + probe as i64 * 500;
    let is_served = node != LEADER && second >= 2;
    Sample {
        probe,
        side: Side::Majority,
        node,
        key: Key::Shared { probe: 0, round: 0 },
        begin: at_ms(begin_ms),
        end: at_ms(begin_ms + 10),
        outcome: if is_served { CallOutcome::Done { rung: 0 } } else { CallOutcome::Refused },
        may_apply: false,
        has_fallback: false,
        written: (probe == WRITE).then_some(second * 10 + node as i64),
        read: Vec::from_iter((probe == READ && is_served).then_some(second * 10 + FOLLOWER as i64)),
        problem: (!is_served).then(|| "<no \"leader\">".to_owned()),
    }
}

fn report(node: usize) -> SelfReport {
    let claim = if node == LEADER { Err("no majority".to_owned()) } else { Ok(()) };
    SelfReport {
        node,
        levels: BTreeMap::from([(WRITE, claim.clone())]),
        readiness: [Ok(()), claim],
    }
}

/// Measures a correct store that replaces an isolated leader in two seconds, after applying `change`.
fn measure(change: impl FnOnce(&mut Recording<'_>)) -> Measurement {
    let calls = (0..10).flat_map(|second| {
        (1..=3).flat_map(move |node| [WRITE, READ].map(|probe| call(probe, node, second)))
    });
    let cells = select("links/ab-ac");
    let probes = [
        Probe::write("linearizable", None),
        Probe::read("linearizable", StalenessGuarantee::Fresh),
    ];
    let mut recording = Recording {
        cell: &cells[0],
        probes: &probes,
        services: vec![Some(Service::LinearizableWrite), Some(Service::LinearizableRead)],
        nodes: vec![LEADER, FOLLOWER, 2],
        replica_sets: vec![vec![1, 2, 3]],
        fault: Span { begin: at_ms(0), end: at_ms(10_000) },
        grace_end: at_ms(5_000),
        samples: calls.collect(),
        ledger: Ledger::default(),
        reports: (1..=3).map(report).collect(),
        lost: Some(BTreeSet::new()),
    };
    change(&mut recording);
    recording.ledger = Ledger::from_samples(&recording.samples);
    recording
        .measurement(if recording.services[0].is_some() { "Quorate" } else { "other" }.to_owned())
}

/// Changes the calls of one stream in the last two seconds.
fn change_calls(recording: &mut Recording<'_>, probe: usize, node: usize, change: fn(&mut Sample)) {
    let calls = recording.samples.iter_mut();
    calls
        .filter(|call| call.probe == probe && call.node == node && call.begin >= at_ms(8_000))
        .for_each(change);
}

fn atlas(measurements: Vec<Measurement>) -> Atlas {
    Atlas { measurements, ..Atlas::default() }
}

#[test]
fn cells_cover_every_link_state_once() {
    let states: BTreeSet<_> = select("links").into_iter().map(|cell| cell.state.blocked).collect();
    assert_eq!(states.len(), 64);
    let names: BTreeSet<_> = cells::all().into_iter().map(|cell| cell.name).collect();
    assert_eq!((names.len(), cells::all().len()), (84, 84));
    assert_eq!(select("five/one-link")[0].state.blocked, BTreeSet::from([(0, 1), (1, 0)]));
    let error = cells::select(&["ring".to_owned()]).unwrap_err();
    assert!(error.hint().contains("five/ring"), "{error}");
}

#[test]
fn an_election_within_the_grace_period_is_only_a_gap() {
    let measurement = measure(|_| {});
    assert_eq!(
        measurement.summary(),
        "links/AB-AC on Quorate, linearizable reads at BC, linearizable writes at BC"
    );
    let gaps: Vec<u64> = measurement.streams.iter().map(|stream| stream.gap_ms).collect();
    assert_eq!(gaps, [10_000, 9_500, 2_010, 2_010, 2_010, 2_010]);
    assert_eq!(atlas(vec![measurement]).outcome(), Outcome::Held);
}

#[test]
fn each_planted_error_is_reported() {
    let check = |expected: &str, change: fn(&mut Recording<'_>)| {
        let atlas = atlas(vec![measure(change)]);
        assert!(
            matches!(&atlas.violations()[..], [only] if only.contains(expected)),
            "{}",
            atlas.summary()
        );
        assert_eq!(atlas.outcome(), Outcome::Broken);
    };
    check("read linearizable at B: must be served, but 3 of 5", |it| {
        change_calls(it, READ, FOLLOWER, |call| call.outcome = CallOutcome::NoResponse);
    });
    check("write linearizable at A: must be refused", |it| {
        change_calls(it, WRITE, LEADER, |call| call.outcome = CallOutcome::Done { rung: 0 });
    });
    check("at B: missed a write that was acknowledged 1490 ms earlier", |it| {
        change_calls(it, READ, FOLLOWER, |call| call.read = vec![71]);
    });
    check("never written", |it| change_calls(it, READ, FOLLOWER, |call| call.read.push(-1)));
    check("1 acknowledged writes were lost", |it| it.lost = Some(BTreeSet::from([91])));
    check("at A: served 0 of 5, but explain wrongly", |it| {
        it.reports[LEADER - 1].levels = report(FOLLOWER).levels
    });
    check("at B: served 5 of 5, but explain", |it| {
        it.reports[FOLLOWER - 1].levels = report(LEADER).levels
    });
    check("/readyz?linearizable at A", |it| it.reports[LEADER - 1].readiness[1] = Ok(()));
    check("/readyz at B", |it| it.reports[FOLLOWER - 1].readiness[0] = Err(String::new()));
}

#[test]
fn stores_are_compared_node_by_node() {
    let against = |role: usize, served| {
        let mut other = measure(|it| it.services = vec![None; 2]);
        other.streams[role * 2].after_grace.ok = served;
        let atlas = atlas(vec![measure(|_| {}), other]);
        (atlas.wins().len(), atlas.losses().len(), atlas.outcome())
    };
    assert_eq!(against(0, 5), (0, 1, Outcome::Broken));
    assert_eq!(against(1, 0), (1, 0, Outcome::Held));
    assert_eq!(against(1, 4), (0, 0, Outcome::Held));
}

#[test]
fn an_unconfirmed_fault_is_inconclusive() {
    let mut measurement = measure(|_| {});
    measurement.inconclusive.push("the fault affected no traffic".to_owned());
    assert_eq!(atlas(vec![measurement]).outcome(), Outcome::Open);
}

#[test]
fn errors_stay_text_in_the_page_and_the_csv() {
    let atlas = atlas(vec![measure(|_| {})]);
    let page = atlas.html();
    assert!(page.contains("&lt;no ") && !page.contains("<no "));
    let expected =
        r#""Quorate",links/AB-AC,write,"linearizable",A,10,0,5,0,10000,,0,false,"<no ""leader"">""#;
    assert_eq!(atlas.csv().lines().nth(1), Some(expected));
}

#[test]
fn levels_are_compared_by_promise_and_not_by_name() {
    let mut other = measure(|it| it.services = vec![None; 2]);
    for stream in &mut other.streams {
        stream.level = "majority".to_owned();
    }
    other.streams[0].after_grace.ok = 5;
    other.streams[2].gap_ms = 100;
    let atlas = atlas(vec![measure(|_| {}), other]);
    assert!(
        atlas.headlines()[1].ends_with("behind in 1. It has a longer gap in 1."),
        "{}",
        atlas.summary()
    );
    let page = atlas.html();
    assert!(page.find("<table").unwrap() < page.find("class=\"sketch\"").unwrap());
}

#[test]
fn cells_with_equal_grades_share_a_column() {
    let same = Measurement { cell: "links/AB-BA".to_owned(), ..measure(|_| {}) };
    let mut different = same.clone();
    different.streams[2].after_grace.ok = 0;
    for (other, merged_maps) in [(same, 4), (different, 3)] {
        let page = atlas(vec![measure(|_| {}), other]).html();
        assert_eq!(page.matches("+ 1 equal").count(), merged_maps);
    }
}

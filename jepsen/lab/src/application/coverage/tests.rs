//! Schedules for simulated suites, in which a fault hits exactly the requests that the tracker aims at.

use quorate_proto::v1::pipeline_request::Request;
use quorate_proto::v1::pipeline_response::Response;
use quorate_proto::v1::{self, expect::State};

use super::*;
use crate::application::call::{Api, Call, Reply, Source};
use crate::application::history::Exchange;
use crate::application::injectors::Route;
use crate::application::locks::Locks;

/// The time that a hit adds.
const DELAY: Duration = Duration::from_millis(400);
const CORRECT: &str = "put get cas get";
/// It begins like the correct tests.
const RACE: &str = "put get put get put";

fn options(fault: FaultKind, seed: u64) -> TestOptions {
    TestOptions {
        command: Vec::new(),
        faults: vec![fault],
        runs: None,
        time_limit: None,
        requires_coverage: true,
        seed,
        denied: Vec::new(),
        exemptions: Vec::new(),
        run_timeout: Duration::MAX,
        port: 0,
        etcd_port: 0,
        dir: "".into(),
        program: "".into(),
    }
}

fn call(operation: &str, key: &str) -> Call {
    let key = key.to_owned().into();
    let request = match operation {
        "get" => Request::Get(v1::GetRequest { key, ..Default::default() }),
        "put" => Request::Put(v1::PutRequest { key, ..Default::default() }),
        _ => {
            let expect = Some(v1::Expect { state: Some(State::Present(true)) });
            Request::CompareAndSet(v1::CompareAndSetRequest { key, expect, ..Default::default() })
        }
    };
    Call::new(Api::Grpc, Source::Connection(0), request)
}

/// What a whole test has done.
struct Played {
    coverage: Coverage,
    runs: usize,
    /// Each test's operations, with the index of one that was hit.
    hits: Vec<(&'static str, usize)>,
}

/// Runs suites until the schedule ends. Each test is a list of operations on a new random key under one prefix.
fn play(options: &TestOptions, mut suite: impl FnMut() -> Vec<&'static str>) -> Played {
    let (mut schedule, mut ids) = (Schedule::new(options), Random::new(options.seed, u64::MAX));
    let (mut elapsed, mut hits) = (Duration::ZERO, Vec::new());
    let (locks, reply) = (
        Locks::default(),
        Reply::Served(Box::new(Response::Put(v1::PutResponse::default())), None),
    );
    while let Some((_, targets)) = schedule.next_run(elapsed) {
        let (mut tracker, mut now) = (Tracker::new(targets), Duration::ZERO);
        for test in suite() {
            let key = format!("stock/{:x}", ids.next());
            for (index, operation) in test.split(' ').enumerate() {
                let call = call(operation, &key);
                let (aim, begin) = (tracker.begin(&call, &locks, now), now);
                let mut route = Route::to(1);
                if aim.is_target {
                    tracker.hit(&aim);
                    hits.push((test, index));
                    (route, now) = (Route::affected(1, "delayed"), now + DELAY);
                }
                let exchange = Exchange {
                    call: &call,
                    reply: &reply,
                    route: &route,
                    begin,
                    end: now,
                    is_delivered: true,
                };
                tracker.end(&aim, &exchange, now - begin);
            }
        }
        elapsed += now;
        schedule.complete(tracker.finish(&locks));
    }
    Played { coverage: schedule.coverage(), runs: schedule.started.len(), hits }
}

fn hidden_race(random: &mut Random, common: &'static str, tests: usize) -> Vec<&'static str> {
    random.shuffled([vec![common; tests], vec![RACE]].concat())
}

#[test]
fn a_test_is_not_hidden_by_others_with_its_patterns() {
    for seed in 0..10 {
        let suite = hidden_race(&mut Random::new(seed, 0), "put get put", 1000);
        let played = play(&options(FaultKind::SlowWrites, seed), || suite.clone());
        assert!(played.hits.contains(&(RACE, 2)), "seed {seed}");
        assert_eq!((played.coverage.covered(), played.coverage.patterns, played.runs), (1, 1, 1));
        assert!(played.hits.len() < 200, "{} hits", played.hits.len());
    }
}

#[test]
fn a_test_is_found_if_the_order_changes() {
    for seed in 0..10 {
        let mut random = Random::new(seed, 0);
        let played =
            play(&options(FaultKind::SlowWrites, seed), || hidden_race(&mut random, CORRECT, 100));
        assert!(played.hits.contains(&(RACE, 2)), "seed {seed}");
        assert!(played.coverage.gaps.is_empty(), "seed {seed}");
    }
}

#[test]
fn every_pattern_meets_an_outage() {
    let played = play(&options(FaultKind::Kill, 1), || vec![CORRECT; 50]);
    assert_eq!((played.coverage.covered(), played.coverage.patterns, played.hits.len()), (3, 3, 3));
}

#[test]
fn a_limit_names_the_patterns_that_are_left() {
    let options = TestOptions { time_limit: Some(DELAY / 2), ..options(FaultKind::SlowWrites, 1) };
    let Coverage { gaps, limit, .. } = play(&options, || vec![CORRECT]).coverage;
    assert_eq!(Vec::from_iter(gaps.keys().map(Pattern::to_string)), ["cas stock/*"]);
    assert_eq!(limit, Some("--time-limit"));
}

#[test]
fn a_pattern_that_does_not_recur_stays_uncovered() {
    let mut suites = [vec![CORRECT]].into_iter();
    let played =
        play(&options(FaultKind::SlowWrites, 1), || suites.next().unwrap_or(vec!["put get"]));
    assert_eq!(
        (played.coverage.covered(), played.coverage.patterns, played.coverage.limit),
        (1, 2, None)
    );
}

#[test]
fn an_explicit_number_of_runs_is_kept() {
    let options = TestOptions { runs: Some(5), ..options(FaultKind::SlowWrites, 1) };
    assert_eq!(play(&options, || vec![CORRECT]).runs, 5);
    assert_eq!(play(&options, Vec::new).runs, 0);
}

//! Short histories of one key, each with the anomalies that it must and must not show.

use std::time::Duration;

use super::*;
use crate::application::call::Source;
use crate::application::history::{Access, Value};

/// Parses events of the form `BEGIN-END CLIENT ACTION VALUES [FLAG...]`, with times in milliseconds.
fn found(events: &[&str]) -> Vec<&'static str> {
    let history = history_of(events);
    anomalies(&history).flat_map(|(_, anomalies)| anomalies).map(|it| it.kind.name()).collect()
}

fn history_of(events: &[&str]) -> History {
    let mut history = History::default();
    let mut events = Vec::from_iter(events.iter().map(|text| event(text)));
    events.sort_by_key(|event| event.end);
    for event in events {
        history.calls += 1;
        if let Some(event) = history.merge_attempts("default", event) {
            history.add("default", event);
        }
    }
    history
}

fn event(text: &str) -> Event {
    let [time, client, action, values, flags @ ..] = &text.split(' ').collect::<Vec<_>>()[..]
    else {
        panic!("{text}");
    };
    let (begin, end) = time.split_once('-').unwrap();
    let [begin, end] = [begin, end].map(|ms| Duration::from_millis(ms.parse().unwrap()));
    let (action, guard) = match *action {
        "get" => (Action::Get, Guard::None),
        "put" => (Action::Put, Guard::None),
        "cas" => (Action::Put, Guard::Condition),
        "merge" => (Action::Put, Guard::Context),
        "delete" => (Action::Delete, Guard::None),
        _ => (Action::DeletePrefix, Guard::None),
    };
    let values =
        values.split('|').filter(|it| *it != "-").map(|it| Value::new(it.as_bytes())).collect();
    let has = |flag| flags.contains(&flag);
    let lifetime = has("ttl").then_some(Duration::from_millis(5));
    Event {
        access: Access { guard, lifetime, ..Access::new(action, b"k", values) },
        api: Api::Grpc,
        name: "get",
        source: Some(Source::Connection(client.as_bytes()[0].into())),
        write_id: has("id").then_some((1, 1)),
        node: 1,
        begin,
        end,
        level: None,
        served_level: None,
        fell_back: false,
        revision: 0,
        outcome: if has("refused") { Outcome::Refused(String::new()) } else { Outcome::Done },
        is_delivered: !has("lost"),
        fault: None,
        lost_lock: has("late").then(|| Key::new("default", b"lock")),
        is_first: true,
    }
}

const NONE: [&str; 0] = [];

#[test]
fn a_read_is_stale_only_if_it_missed_an_acknowledged_write() {
    assert_eq!(found(&["0-1 a put 1", "2-3 a put 2", "4-5 b get 1"]), ["stale-read"]);
    assert_eq!(found(&["0-1 a put 1", "4-5 a get -"]), ["missed-own-write"]);
    assert_eq!(found(&["0-1 a put 1", "2-3 a delete -", "4-5 b get 1"]), ["stale-read"]);
    for explained in [
        &["0-1 a put 1", "2-5 a put 2", "4-6 b get 1"][..],
        &["0-3 a put 1", "1-2 c put 2", "4-5 b get 1"],
        &["0-1 a put 1", "2-3 a put 2", "4-7 c put 1", "5-6 b get 1"],
        &["0-1 a put 1 ttl", "8-9 b get -"],
        &["0-1 a put 1", "2-3 a clear -", "4-5 b get -"],
        &["0-1 a put 1", "4-5 b get foreign"],
    ] {
        assert_eq!(found(explained), NONE, "{explained:?}");
    }
}

#[test]
fn an_update_is_lost_only_if_an_unguarded_put_follows_a_read() {
    let race = |last| found(&["0-1 a put 0", "2-3 a get 0", "2-4 b get 0", "5-6 a put 1", last]);
    assert_eq!(race("7-8 b put 1"), ["lost-update"]);
    for safe in ["7-8 b cas 1", "7-8 b merge 1", "7-8 c put 1", "7-8 a put 2"] {
        assert_eq!(race(safe), NONE, "{safe}");
    }
    // Two threads share a client.
    assert_eq!(
        found(&["0-1 a get -", "0-2 a get -", "3-6 a put 1", "4-7 a put 1"]),
        ["lost-update"]
    );
    assert_eq!(found(&["0-1 a get -", "2-3 a put 1", "4-5 b get 1", "6-7 b put 2"]), NONE);
}

#[test]
fn a_reset_without_a_concurrent_writer_loses_no_update() {
    let reset = |last| found(&["0-1 f put 0", "2-3 f get 0", "4-5 a get 0", "6-7 a cas 1", last]);
    assert_eq!(reset("8-9 f put 0"), NONE);
    assert_eq!(reset("5-9 f put 0"), ["lost-update"]);
    assert_eq!(found(&["2-3 f get -", "6-7 a put 1", "8-9 f put 0"]), NONE);
}

#[test]
fn siblings_count_until_a_put_follows_their_read() {
    let mut events = vec![
        "0-1 a get -",
        "0-2 b get -",
        "3-4 a put x",
        "3-5 b put y",
        "6-7 a get x|y",
        "8-9 a delete -",
    ];
    assert_eq!(found(&events), ["unmerged-siblings"]);
    events[5] = "8-9 a merge xy";
    assert_eq!(found(&events), NONE);
}

#[test]
fn an_outcome_is_unknown_unless_a_retry_resolves_it() {
    assert_eq!(found(&["0-1 a put 1 lost id", "2-3 a put 1"]), ["unknown-outcome"]);
    assert_eq!(found(&["0-1 a put 1 lost id", "2-3 a put 1 id"]), NONE);
    assert_eq!(found(&["0-1 a put 1 refused"]), ["refused"]);
}

#[test]
fn a_refusal_that_a_retry_follows_is_no_request() {
    for (events, calls, findings) in [
        (&["0-1 a get - refused", "9-10 a get - refused", "20-21 b get -"][..], 1, 0),
        (&["0-1 a put 1 refused id", "4000-4001 b put 1 id"], 1, 0),
        (&["0-9 a get - refused lost", "4-5 b get -"], 1, 0),
        (&["0-1 a get - refused", "9-10 a get - refused"], 1, 1),
        (&["0-1 a get - refused", "4000-4001 a get -"], 2, 1),
        (&["0-1 a put 1 refused", "2-3 a put 2"], 2, 1),
        (&["0-9 a get - refused", "4-5 b get -"], 2, 1),
    ] {
        assert_eq!(found(events), vec!["refused"; findings], "{events:?}");
        assert_eq!(history_of(events).calls, calls, "{events:?}");
    }
}

#[test]
fn clients_are_named_in_the_order_of_their_first_requests() {
    let events = Vec::from_iter(('0'..='K').zip(0..).map(|(it, at)| format!("{at}-99 {it} get -")));
    let history = history_of(&Vec::from_iter(events.iter().map(String::as_str)));
    let names = [27, 0, 25].map(|index| history.client_name(&event(&events[index])));
    assert_eq!(names, ["AB", "A", "Z"]);
}

#[test]
fn a_late_write_is_unfenced_unless_it_has_a_condition() {
    assert_eq!(found(&["0-9 a put 1 late"]), ["unfenced-write"]);
    assert_eq!(found(&["0-9 a cas 1 late"]), NONE);
}

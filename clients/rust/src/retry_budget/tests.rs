//! Runs the section `retry budget` of the table that all clients share.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::liveness::frozen_failure;

const TABLE: &str = include_str!("../../../conformance/policies.txt");

/// A request's gate and deadline.
struct Pending {
    gate: RetryGate,
    deadline_ms: u64,
}

impl Pending {
    fn begin(mut self, now_ms: u64) -> Self {
        self.gate.begin(0, Duration::from_secs(1), now_ms);
        self
    }

    fn delay(&mut self, budget: &RetryBudget, now_ms: u64) -> Duration {
        self.gate.delay(budget, Duration::from_millis(self.deadline_ms - now_ms), now_ms)
    }
}

fn send(kind: &str, now_ms: u64) -> Pending {
    let cas =
        |lease| Request::CompareAndSet(v1::CompareAndSetRequest { lease, ..Default::default() });
    let request = match kind {
        "renew" => Request::LeaseKeepAlive(v1::LeaseKeepAliveRequest::default()),
        "grant" => Request::LeaseGrant(v1::LeaseGrantRequest::default()),
        "revoke" => Request::LeaseRevoke(v1::LeaseRevokeRequest::default()),
        "lock" => cas(1),
        "cas" => cas(0),
        _ => Request::Put(v1::PutRequest::default()),
    };
    Pending { gate: RetryGate::new(&request), deadline_ms: now_ms + 5000 }.begin(now_ms)
}

fn failure(name: &str) -> Failure {
    match name {
        "lost" | "timeout" => Failure::Lost { problem: String::new(), timed_out: name != "lost" },
        "not_sent" => Failure::NotSent { problem: String::new(), is_tls_failure: false },
        "frozen" => frozen_failure(),
        "overdue" => crate::stalled::overdue_failure(),
        reason => Failure::from_wire(v1::Error { reason: reason.to_owned(), ..Default::default() }),
    }
}

fn receipt(level: &str) -> v1::Receipt {
    let (level, copies) = match level {
        "stale" => (v1::Level::Stale, v1::Copies::Unspecified),
        "eventual:one" => (v1::Level::Eventual, v1::Copies::One),
        "eventual:quorum" => (v1::Level::Eventual, v1::Copies::Quorum),
        _ => (v1::Level::Linearizable, v1::Copies::Unspecified),
    };
    let rung = v1::Rung { level: level.into(), copies: copies.into(), ..Default::default() };
    v1::Receipt { level: Some(rung), ..Default::default() }
}

fn run(script: &str) -> Vec<String> {
    let (budget, mut now_ms, mut kept) = (RetryBudget::new(2), 1, Kept::default());
    let (mut sent, mut failed) = (Vec::<Pending>::new(), Vec::<Pending>::new());
    let mut records = Vec::new();
    for step in script.split(',') {
        let mut words = step.split_whitespace();
        let [name, first, second] = [(); 3].map(|()| words.next().unwrap_or_default());
        let number = || first.parse::<u64>().unwrap();
        match name {
            "sleep" => now_ms += number(),
            "send" => sent.extend((0..number()).map(|_| send(second, now_ms))),
            "respond" => budget.record_response(first.parse().unwrap(), now_ms),
            "serve" => {
                for _ in 0..number() {
                    send("put", now_ms).gate.succeeded(&budget, Some(&receipt(second)), now_ms);
                }
            }
            "succeed" => sent.drain(..).for_each(|it| it.gate.succeeded(&budget, None, now_ms)),
            "fail" => {
                for request in &mut sent {
                    kept = request.gate.failed(&budget, &failure(first), second != "last", now_ms);
                }
                failed.append(&mut sent);
            }
            "retry" => {
                let before = sent.len();
                for mut request in std::mem::take(&mut failed) {
                    if request.delay(&budget, now_ms).is_zero() {
                        sent.push(request.begin(now_ms));
                    } else {
                        failed.push(request);
                    }
                }
                records.push((sent.len() - before).to_string());
            }
            "delay" => records.push(failed[0].delay(&budget, now_ms).as_millis().to_string()),
            "kept" => {
                records.extend(kept.route.then(|| "route".to_owned()));
                records.push(if kept.connection { "connection" } else { "nothing" }.to_owned());
            }
            other => panic!("unknown step `{other}`"),
        }
    }
    records
}

fn is_match(found: &str, expected: &str) -> bool {
    let number = |text: &str| text.parse::<u64>().unwrap();
    match expected.split_once("..") {
        Some((low, high)) => (number(low)..=number(high)).contains(&number(found)),
        None => found == expected,
    }
}

#[test]
fn the_shared_table_holds() {
    let (_, section) = TABLE.split_once("[retry budget]").unwrap();
    let lines = section.lines().take_while(|line| !line.starts_with('['));
    let rows: Vec<_> = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    assert!(!rows.is_empty());
    for row in rows {
        let (script, expected) = row.split_once('|').unwrap();
        let (found, expected) = (run(script), expected.split_whitespace().collect::<Vec<_>>());
        let all_match = found.iter().zip(&expected).all(|(found, it)| is_match(found, it));
        assert!(found.len() == expected.len() && all_match, "{row}: found {found:?}");
    }
}

//! Decides whether a run without anomalies has tested enough to pass.
//!
//! The minimums are far below what a healthy run of a few seconds achieves, so that a busy machine does
//! not make it inconclusive.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_jepsen::Evidence;

use crate::foreign::NO_CAS_HINT;
use crate::nemesis::{Fault, Nemesis};
use crate::plan::Plan;
use crate::record::Counts;

/// Minimum successful calls, without the final reads.
const CALLS_MIN: u64 = 10;
/// Minimum acknowledged writes.
const WRITES_MIN: u64 = 3;

/// Describes the missing evidence. `load` counts the calls before the final reads, `all` includes them.
pub(crate) fn gaps(evidence: &Evidence, load: Counts, all: Counts) -> Vec<String> {
    let minimums = [
        ("successful calls", load.ok, CALLS_MIN),
        ("acknowledged writes", evidence.writes.succeeded, WRITES_MIN),
        ("successful reads", evidence.reads.succeeded, 1),
        ("successful final reads", all.ok - load.ok, u64::from(all != load)),
    ];
    let missed = minimums.into_iter().filter(|(_, count, min)| count < min);
    missed.map(|(name, count, min)| format!("{count} {name}; the minimum is {min}")).collect()
}

/// Describes the kinds of calls that never succeeded. `kinds` has those that were made.
pub(crate) fn untested_calls(kinds: &BTreeMap<String, bool>, needs_cas: bool) -> Vec<String> {
    let mut kinds = kinds.clone();
    // It is only tried after a read has found a value.
    if needs_cas {
        kinds.entry("cas".to_owned()).or_default();
    }
    kinds.retain(|_, has_succeeded| !*has_succeeded);
    let describe = |kind: String| match kind.as_str() {
        "cas" => format!("no `cas` call succeeded; {NO_CAS_HINT}"),
        _ => format!("no `{kind}` call succeeded"),
    };
    kinds.into_keys().map(describe).collect()
}

/// Describes why the run did not test `nemesis`, if it did not. `faults` are in order of their start.
pub(crate) fn nemesis_gap(
    nemesis: Nemesis,
    faults: &[Fault],
    evidence: &Evidence,
) -> Option<String> {
    let name = nemesis.name();
    let Some(first) = faults.iter().find(|fault| fault.nemesis == nemesis && fault.proof.is_some())
    else {
        return Some(format!("no {name} fault was confirmed"));
    };
    let last_read = evidence.last_read_nanoseconds.unwrap_or_default();
    (Duration::from_nanos(last_read.unsigned_abs()) < first.begin)
        .then(|| format!("no read succeeded after the first {name} fault began"))
}

/// Describes why the run did not test a failover under `nemesis`, if it had to and did not.
pub(crate) fn failover_gap(nemesis: Nemesis, faults: &[Fault], plan: &Plan) -> Option<String> {
    let mut own = faults.iter().filter(|fault| fault.nemesis == nemesis);
    let longest = own.clone().map(|fault| fault.end - fault.begin).max()?;
    let flag = plan.options.timing.duration.map_or("--failover-timeout", |_| "--fault-time");
    (plan.needs_failover(nemesis) && own.all(|fault| fault.failover.is_none())).then(|| {
        let name = nemesis.name();
        format!("no {name} fault caused a failover; the longest lasted {longest:.1?}, and {flag} allows more")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_minimum_applies() {
        let check = |ok, writes, reads, failed| {
            let mut evidence = Evidence::default();
            (evidence.writes.succeeded, evidence.reads.succeeded) = (writes, reads);
            let load = Counts { ok, ..Counts::default() };
            gaps(&evidence, load, Counts { failed, ..load }).concat()
        };
        assert_eq!(check(10, 3, 7, 0), "");
        assert!(check(9, 3, 6, 0).starts_with("9 successful calls"));
        assert!(check(99, 2, 97, 0).starts_with("2 acknowledged writes"));
        assert!(check(99, 99, 0, 0).starts_with("0 successful reads"));
        assert!(check(10, 3, 7, 3).starts_with("0 successful final reads"));
    }

    #[test]
    fn each_kind_of_call_needs_a_success() {
        let kinds = BTreeMap::from([("read".to_owned(), true), ("add".to_owned(), false)]);
        assert_eq!(untested_calls(&kinds, false), ["no `add` call succeeded"]);
        assert!(untested_calls(&kinds, true)[1].starts_with("no `cas` call succeeded"));
    }

    #[test]
    fn fault_needs_a_later_read() {
        let faults = [Fault {
            nemesis: Nemesis::KillOne,
            begin: Duration::from_nanos(5),
            end: Duration::from_nanos(9),
            description: String::new(),
            proof: Some(String::new()),
            violation: None,
            failover: None,
        }];
        let is_tested = |nemesis, read| {
            let evidence = Evidence { last_read_nanoseconds: Some(read), ..Evidence::default() };
            nemesis_gap(nemesis, &faults, &evidence).is_none()
        };
        assert!(is_tested(Nemesis::KillOne, 6));
        assert!(!is_tested(Nemesis::KillOne, 4) && !is_tested(Nemesis::Halves, 6));
    }
}

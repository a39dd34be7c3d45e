//! Compares the checkers of the models without transactions with their definitions in the reference.
//!
//! Each function draws random calls for a schedule, and evaluates the definition by enumeration.

use std::collections::BTreeSet;
use std::path::Path;

use quorate_jepsen::history::{Outcome, operations};
use quorate_jepsen::{Budget, Options, check};
use serde_json::{Value as Json, json};

use super::recording::{Slot, schedule};
use super::rng::SeededRng;
use super::{Agreement, FULL_HISTORIES, QUICK_HISTORIES, seeds};

type Ids = BTreeSet<usize>;

/// The random choices of one operation. Its ID is also the value that it writes.
#[derive(Clone)]
struct Call {
    id: usize,
    slot: Slot,
    is_read: bool,
    /// From 0 to 2.
    number: i64,
    /// Mostly the writes that took effect before it.
    seen: Ids,
    /// Some earlier writes.
    context: Ids,
}

impl Call {
    fn is_ok(&self) -> bool {
        self.slot.outcome == Outcome::Ok
    }

    fn precedes(&self, other: &Call) -> bool {
        self.slot.returned() < other.slot.invoked
    }
}

/// Each call as `[FUNCTION, INPUT, OUTPUT]`, and whether the history is valid.
type Case = (Vec<Json>, bool);

fn draw(rng: &mut SeededRng) -> Vec<Call> {
    let count = 4 + rng.below(4) as usize;
    let slots = schedule(rng, count);
    let writes: Ids = (0..count - 1).filter(|id| *id == 0 || rng.percent(50)).collect();
    let call = |(id, slot): (usize, &Slot)| {
        let is_applied =
            |it: usize| slots[it].outcome != Outcome::Fail && slots[it].effect < slot.effect;
        Call {
            id,
            slot: slot.clone(),
            is_read: !writes.contains(&id),
            number: rng.below(3) as i64,
            seen: writes.iter().copied().filter(|it| is_applied(*it) != rng.percent(15)).collect(),
            context: writes
                .range(..id)
                .copied()
                .filter(|it| is_applied(*it) && rng.percent(50))
                .collect(),
        }
    };
    slots.iter().enumerate().map(call).collect()
}

fn reads(calls: &[Call]) -> impl Iterator<Item = &Call> {
    calls.iter().filter(|call| call.is_read && call.is_ok())
}

fn writes(calls: &[Call]) -> impl Iterator<Item = &Call> {
    calls.iter().filter(|call| !call.is_read && call.slot.outcome != Outcome::Fail)
}

fn render(
    calls: &[Call],
    read: impl Fn(&Call) -> Json,
    write: impl Fn(&Call) -> Json,
) -> Vec<Json> {
    calls.iter().map(|call| if call.is_read { read(call) } else { write(call) }).collect()
}

/// Every set of writes that may have taken effect.
fn subsets(calls: &[Call]) -> Vec<Ids> {
    writes(calls).fold(vec![Ids::new()], |sets, write| {
        sets.into_iter().flat_map(|set| [&set | &Ids::from([write.id]), set]).collect()
    })
}

/// The sets of writes that real-time order allows a read to see.
fn visible_sets(calls: &[Call], read: &Call) -> Vec<Ids> {
    let mut sets = subsets(calls);
    sets.retain(|set| {
        writes(calls)
            .all(|it| if set.contains(&it.id) { !read.precedes(it) } else { !it.precedes(read) })
    });
    sets
}

fn is_linearizable<S>(open: &[Call], state: &S, step: &impl Fn(&S, &Call) -> Option<S>) -> bool {
    !open.iter().any(Call::is_ok)
        || open.iter().enumerate().any(|(index, call)| {
            call.slot.outcome != Outcome::Fail
                && !open.iter().any(|other| other.precedes(call))
                && step(state, call).is_some_and(|next| {
                    is_linearizable(&[&open[..index], &open[index + 1..]].concat(), &next, step)
                })
        })
}

fn mutex(calls: &[Call]) -> Case {
    let step = |is_held: &bool, call: &Call| (*is_held == call.is_read).then_some(!is_held);
    (
        render(calls, |_| json!(["release"]), |_| json!(["acquire"])),
        is_linearizable(calls, &false, &step),
    )
}

fn append_kv(calls: &[Call]) -> Case {
    let text = |call: &Call| (call.id % 3).to_string();
    let apply = |state: &str, call: &Call| {
        if call.number == 0 { text(call) } else { format!("{state}{}", text(call)) }
    };
    let result =
        |read: &Call| read.seen.iter().fold(String::new(), |state, it| apply(&state, &calls[*it]));
    let step = |state: &String, call: &Call| {
        if call.is_read {
            Some(result(call)).filter(|it| it == state)
        } else {
            Some(apply(state, call))
        }
    };
    let write = |it: &Call| json!([if it.number == 0 { "put" } else { "append" }, text(it)]);
    (
        render(calls, |it| json!(["get", null, result(it)]), write),
        is_linearizable(calls, &String::new(), &step),
    )
}

fn set_calls(calls: &[Call]) -> Vec<Json> {
    render(calls, |it| json!(["read", null, it.seen]), |it| json!(["add", it.id]))
}

fn set(calls: &[Call]) -> Case {
    (
        set_calls(calls),
        reads(calls).last().is_none_or(|last| visible_sets(calls, last).contains(&last.seen)),
    )
}

fn set_full(calls: &[Call]) -> Case {
    let is_explained =
        |read: &Call| visible_sets(calls, read).iter().any(|set| set.is_superset(&read.seen));
    let is_complete = |last: &Call| {
        visible_sets(calls, last).contains(&last.seen)
            && reads(calls).all(|it| !it.precedes(last) || it.seen.is_subset(&last.seen))
    };
    (
        set_calls(calls),
        reads(calls).all(is_explained) && reads(calls).last().is_none_or(is_complete),
    )
}

/// Each element by itself is linearizable.
fn linearizable_set(calls: &[Call]) -> Case {
    let holds = |element: usize| {
        let relevant: Vec<Call> =
            calls.iter().filter(|it| it.is_read || it.id == element).cloned().collect();
        is_linearizable(&relevant, &false, &|is_present: &bool, call: &Call| {
            if call.is_read {
                Some(call.seen.contains(&element)).filter(|it| it == is_present)
            } else {
                Some(true)
            }
        })
    };
    (set_calls(calls), (0..calls.len()).all(holds))
}

fn counter(calls: &[Call]) -> Case {
    let amount = |call: &Call| call.number * 2 - 1;
    let sum = |set: &Ids| set.iter().map(|it| amount(&calls[*it])).sum::<i64>();
    let is_valid = reads(calls).all(|read| {
        let sets = visible_sets(calls, read);
        sets.iter().any(|it| sum(it) <= sum(&read.seen))
            && sets.iter().any(|it| sum(it) >= sum(&read.seen))
    });
    (
        render(calls, |it| json!(["read", null, sum(&it.seen)]), |it| json!(["add", amount(it)])),
        is_valid,
    )
}

fn bank(calls: &[Call]) -> Case {
    let source = |read: &Call| 3 - read.seen.len() as i64;
    let target = |read: &Call| read.seen.len() as i64 + read.number / 2;
    let is_valid = (0..10)
        .any(|total| reads(calls).all(|it| source(it) >= 0 && source(it) + target(it) == total));
    (
        render(
            calls,
            |it| json!(["read", null, {"a": source(it), "b": target(it)}]),
            |_| json!(["transfer"]),
        ),
        is_valid,
    )
}

fn long_fork(calls: &[Call]) -> Case {
    let sees = |read: &Call, key: i64| (read.number + read.seen.len() as i64) >> key & 1 == 1;
    let is_valid = [0, 1]
        .into_iter()
        .any(|first| reads(calls).all(|it| sees(it, first) || !sees(it, 1 - first)));
    let read = |it: &Call| {
        let steps = [0, 1].map(|key| json!(["r", key, sees(it, key).then_some(1)]));
        json!(["txn", [["r", 0, null], ["r", 1, null]], steps])
    };
    (render(calls, read, |it| json!(["txn", [["w", it.id, 1]]])), is_valid)
}

fn version(call: &Call) -> usize {
    call.seen.len() + usize::from(!call.is_read)
}

fn versioned_calls(calls: &[Call]) -> Vec<Json> {
    let result = |it: &Call| json!({"value": version(it), "version": version(it)});
    render(
        calls,
        |it| json!(["read", {"bound_ms": it.number}, result(it)]),
        |it| json!(["write", version(it), result(it)]),
    )
}

fn sessions(calls: &[Call]) -> Case {
    let is_valid = calls.iter().filter(|it| it.is_ok()).all(|later| {
        let mut earlier =
            calls.iter().filter(|it| it.slot.process == later.slot.process && it.precedes(later));
        earlier.all(|it| version(it) + usize::from(!later.is_read) <= version(later))
    });
    (versioned_calls(calls), is_valid)
}

fn bounded(calls: &[Call]) -> Case {
    let is_valid = reads(calls).all(|read| {
        let horizon = read.slot.invoked.saturating_sub(read.number as u64);
        writes(calls).all(|it| it.slot.returned() >= horizon || version(it) <= version(read))
    });
    (versioned_calls(calls), is_valid)
}

/// The values in a write's context. Writes with the number 0 are deletes, which have no value.
fn context(calls: &[Call], write: &Call) -> Ids {
    write.context.iter().copied().filter(|it| calls[*it].number > 0).collect()
}

fn replaces(calls: &[Call], write: &Call, value: usize) -> bool {
    context(calls, write).iter().any(|it| *it == value || replaces(calls, &calls[*it], value))
}

fn siblings(calls: &[Call], applied: &Ids) -> Ids {
    let is_live = |value: &usize| {
        calls[*value].number > 0 && !applied.iter().any(|it| replaces(calls, &calls[*it], *value))
    };
    applied.iter().copied().filter(is_live).collect()
}

fn causal_write(calls: &[Call], write: &Call, names: [&str; 3]) -> Json {
    json!([names[write.number as usize], {"value": write.id, "context": context(calls, write)}])
}

fn causal(calls: &[Call]) -> Case {
    let is_final = |read: &Call| read.id + 2 >= calls.len();
    // Some reads lose or resurrect a value.
    let result = |read: &Call| {
        let error = context(calls, read).into_iter().take(usize::from(read.number == 0));
        &siblings(calls, &read.seen) ^ &error.collect::<Ids>()
    };
    let sets = subsets(calls);
    let has_converged = sets.iter().any(|set| {
        writes(calls).all(|it| !it.is_ok() || set.contains(&it.id))
            && reads(calls).all(|it| !is_final(it) || result(it) == siblings(calls, set))
    });
    let is_valid = has_converged
        && reads(calls).all(|it| sets.iter().any(|set| siblings(calls, set) == result(it)));
    let read =
        |it: &Call| json!([if is_final(it) { "final-read" } else { "read" }, null, result(it)]);
    (render(calls, read, |it| causal_write(calls, it, ["delete", "write", "write"])), is_valid)
}

fn mixed(calls: &[Call]) -> Case {
    const STRONG: i64 = 2;
    let apply = |state: &Ids, write: &Call| -> Ids {
        let kept = state
            .iter()
            .copied()
            .filter(|it| write.number != STRONG && !replaces(calls, write, *it));
        kept.chain((write.number > 0).then_some(write.id)).collect()
    };
    let result =
        |read: &Call| read.seen.iter().fold(Ids::new(), |state, it| apply(&state, &calls[*it]));
    let step = |state: &Ids, call: &Call| {
        if call.is_read {
            Some(result(call)).filter(|it| it == state)
        } else {
            Some(apply(state, call))
        }
    };
    // An eventual write is absorbed at any later time, or never.
    let mut absorbed = calls.to_vec();
    for write in writes(calls).filter(|it| it.number != STRONG) {
        absorbed[write.id].slot.outcome = Outcome::Unknown;
    }
    let write = |it: &Call| causal_write(calls, it, ["eventual-delete", "eventual-write", "write"]);
    (
        render(calls, |it| json!(["read", null, result(it)]), write),
        is_linearizable(&absorbed, &Ids::new(), &step),
    )
}

/// The first read starts a watcher, and the last one returns its events.
fn watch(calls: &[Call]) -> Case {
    let start = reads(calls).next().unwrap_or(&calls[0]);
    let end = &calls[calls.len() - 1];
    let is_from_now = start.number == 0;
    let mut events =
        Vec::from_iter(if is_from_now { &end.seen - &start.seen } else { end.seen.clone() });
    events.extend(end.context.first().filter(|_| end.number == 0));
    let is_valid = subsets(calls).iter().any(|set| {
        set.iter().eq(&events)
            && writes(calls).all(|it| {
                if set.contains(&it.id) {
                    !(end.precedes(it) || is_from_now && it.precedes(start))
                } else {
                    !it.precedes(end) || is_from_now && !start.precedes(it)
                }
            })
    });
    let events: Vec<Json> = events.iter().map(|id| json!([1, id, 0, id])).collect();
    let read = |it: &Call| match it.id {
        id if id == start.id => {
            json!(["watch", {"watcher": 1, "from": if is_from_now { "now" } else { "beginning" }}])
        }
        id if id == end.id => json!(["last-events", {"watcher": 1}, {"events": events}]),
        _ => json!(["events", {"watcher": 1}, {"events": []}]),
    };
    (render(calls, read, |it| json!(["put", it.id, {"revision": it.id}])), is_valid)
}

/// A history in JSON lines, with one event per millisecond.
fn history(calls: &[Call], records: &[Json]) -> String {
    let mut lines = vec![String::new(); 2 * calls.len()];
    for (Call { slot, .. }, record) in calls.iter().zip(records) {
        let mut add = |position: u64, kind: &str, value: &Json| {
            let event = json!({"process": slot.process, "time": position * 1_000_000, "type": kind, "f": record[0], "key": 0, "value": value});
            lines[position as usize] = format!("{event}\n");
        };
        add(slot.invoked, "invoke", &record[1]);
        match (slot.completed, slot.outcome) {
            (None, _) => {}
            (Some(position), Outcome::Ok) => {
                add(position, "ok", record.get(2).unwrap_or(&record[1]))
            }
            (Some(position), Outcome::Fail) => add(position, "fail", &record[1]),
            (Some(position), Outcome::Unknown) => add(position, "info", &record[1]),
        }
    }
    lines.concat()
}

fn all_agree(histories: u64) {
    let compare = |model: &str, consistency: Option<&str>, define: fn(&[Call]) -> Case| {
        let options = Options { consistency: consistency.map(str::to_owned), ..Options::default() };
        let mut agreement = Agreement::new(model, consistency.unwrap_or_default());
        for seed in seeds(histories) {
            let mut rng = SeededRng::new(seed);
            // Without successful reads, most models have nothing to check.
            let has_reads =
                |calls: &Vec<Call>| reads(calls).count() > 1 && calls[calls.len() - 1].is_ok();
            let calls = std::iter::repeat_with(|| draw(&mut rng))
                .find(has_reads)
                .expect("the draws never end");
            let (records, is_valid) = define(&calls);
            let text = history(&calls, &records);
            let stream = operations(text.as_bytes(), Path::new("history.jsonl"));
            let report =
                check(stream, model.parse().expect("a model"), &options, &mut Budget::unbounded());
            agreement.record(seed, &report.expect(&text), is_valid, || text.clone());
        }
        agreement
    };
    Agreement::assert_all(&[
        compare("mutex", None, mutex),
        compare("append-kv", None, append_kv),
        compare("set", None, set),
        compare("set-full", None, set_full),
        compare("set-full", Some("linearizable"), linearizable_set),
        compare("counter", None, counter),
        compare("bank", None, bank),
        compare("long-fork", None, long_fork),
        compare("sessions", None, sessions),
        compare("bounded", None, bounded),
        compare("causal", None, causal),
        compare("mixed", None, mixed),
        compare("watch", None, watch),
    ]);
}

#[test]
fn objects_agree_with_their_definitions() {
    all_agree(QUICK_HISTORIES);
}

#[test]
#[ignore = "slow"]
fn objects_agree_on_many_histories() {
    all_agree(FULL_HISTORIES);
}

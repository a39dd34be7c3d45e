//! Applying many deltas at once equals applying them one by one. Replicas of one log may run
//! either, depending on their version.

use bytes::Bytes;
use quorate_types::causal::{
    Clock, CommittedState, Delta, Dots, KeyState, Limits, RangeStore, Record, Update, WriteContext,
    accept, accept_all, plan,
};
use quorate_types::{Actor, Author, ConflictPolicy, Dot, Revision, Timestamp};

use crate::causal_policies::random::Random;
use crate::causal_policies::{CASES_DEFAULT, NOW, source};

fn random_dot(random: &mut Random) -> Dot {
    let actor = Actor { disk: 1 + random.below(2) as u64, start: 1 };
    Dot::new(actor, 1 + random.below(24) as u64)
}

fn random_deltas(random: &mut Random) -> Vec<Delta> {
    let mut deltas = Vec::new();
    for _ in 0..random.below(6) {
        let dot = random_dot(random);
        let context: Vec<Dot> = (0..random.below(4)).map(|_| random_dot(random)).collect();
        let mut context: Dots = context.into_iter().filter(|item| *item != dot).collect();
        if random.below(4) == 0 {
            context.union(&Dots::up_to(dot.actor, dot.counter - 1));
        }
        let basis = (random.below(6) == 0).then(|| {
            let mut state = KeyState::default();
            state.join_deltas(&random_deltas(random));
            Box::new(state)
        });
        deltas.push(Delta {
            dot,
            context,
            value: (!dot.counter.is_multiple_of(4)).then(|| Bytes::from(dot.to_string())),
            timestamp: Timestamp(dot.counter),
            expiry: None,
            author: Author(u32::try_from(dot.counter).expect("a small number")),
            basis: basis.filter(|it| !it.context().contains(dot)),
            attempt: None,
        });
    }
    deltas
}

#[test]
fn a_replica_applies_a_batch_like_single_deltas() {
    for seed in quorate_seeds::seeds(CASES_DEFAULT) {
        let mut random = Random::new(seed);
        let (mut clock, mut record) = (Clock::default(), Record::default());
        let mut state = KeyState::default();
        for _ in 0..12 {
            let deltas = random_deltas(&mut random);
            let (mut batch_clock, mut batch_state) = (clock.clone(), state.clone());
            let batch = accept_all(&mut batch_clock, &record, &deltas);
            let batch_record = batch.record.unwrap_or_else(|| record.clone());
            batch_state.join_deltas(&deltas);
            for delta in &deltas {
                record = accept(&mut clock, &record, delta).record.unwrap_or(record);
                state.join(&delta.state());
            }
            assert_eq!((&batch_clock, &batch_record), (&clock, &record), "{seed}");
            assert_eq!(batch_state, state, "{seed}");
        }
    }
}

#[test]
fn the_log_applies_a_batch_like_single_deltas() {
    for seed in quorate_seeds::seeds(CASES_DEFAULT) {
        let mut random = Random::new(seed);
        let mut single = CommittedState::default();
        let mut tables = [Vec::new(), Vec::new()];
        for at in (1..20).map(Revision) {
            let which = random.below(2);
            let (key, live) = (Bytes::from(which.to_string()), &mut tables[which]);
            let deltas = random_deltas(&mut random);
            let mut batch = single.clone();
            let changed = batch.accept_all(at, &key, live.clone(), &deltas);
            let mut expected = None;
            for delta in &deltas {
                if let Some(after) = single.accept(at, &key, live.clone(), delta) {
                    live.clone_from(&after);
                    expected = Some((after, delta.author));
                }
            }
            assert_eq!((&changed, &batch), (&expected, &single), "{seed}");
        }
    }
}

#[test]
fn a_full_set_is_written_rewritten_and_emptied() {
    let limits = Limits::default();
    let elements = (0..limits.parts_max).map(|at| Bytes::from(at.to_string()));
    let elements: Vec<Bytes> = elements.collect();
    let mut store = RangeStore::new(Actor { disk: 1, start: 1 });
    let (mut clock, mut record) = (Clock::default(), Record::default());
    for (update, left) in [
        (Update::Add(elements.clone()), elements.len()),
        (Update::Add(elements.clone()), elements.len()),
        (Update::Remove(elements[1..].to_vec()), 1),
        (Update::Add(elements.clone()), elements.len()),
    ] {
        let (view, write_source) =
            (record.state(&clock), source(&store, WriteContext::Coordinator));
        let planned = plan(ConflictPolicy::Set, &limits, &view, write_source, &update);
        let planned = planned.expect("within the limits").into_iter();
        let deltas: Vec<Delta> =
            planned.map(|item| item.delta(store.next_dot(), NOW, None)).collect();
        record = accept_all(&mut clock, &record, &deltas).record.expect("it changes");
        assert_eq!(record.live().len(), left);
    }
}

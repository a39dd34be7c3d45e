//! Every order in which the log can receive the attempts of two ladders, the copies that their fallbacks
//! replicate, and a linearizable write.

use bytes::Bytes;
use quorate_types::causal::{
    Actor, CommittedState, Delta, Dot, Dots, KeyState, LadderDeltas, LogWrite, Part, Reading,
    Update, Value, evaluate,
};
use quorate_types::{ConflictPolicy, Revision, Timestamp};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Entry {
    Attempt(u64),
    Absorb(u64),
    Linearizable,
}

/// All sequences of five entries in which only absorptions repeat: the log applies a request ID once.
fn schedules() -> impl Iterator<Item = Vec<Entry>> {
    let entries = [
        Entry::Attempt(1),
        Entry::Attempt(2),
        Entry::Linearizable,
        Entry::Absorb(1),
        Entry::Absorb(2),
    ];
    let all = (0..5_usize.pow(5))
        .map(move |n| (0..5).map(|digit| entries[n / 5_usize.pow(digit) % 5]).collect::<Vec<_>>());
    all.filter(move |schedule| {
        entries[..3].iter().all(|once| schedule.iter().filter(|it| *it == once).count() <= 1)
    })
}

#[derive(Default)]
struct Log {
    state: CommittedState,
    live: Vec<(Dot, Value)>,
    revision: u64,
    /// The ladders that it has received in either way.
    received: Vec<u64>,
}

impl Log {
    /// Applies an entry. Returns whether it is the first copy of its write.
    fn apply(
        &mut self,
        policy: ConflictPolicy,
        update: &Update,
        payload: &Bytes,
        entry: Entry,
    ) -> bool {
        self.revision += 1;
        let (at, key) = (Revision(self.revision), Bytes::from_static(b"k"));
        let delta = |disk| Delta {
            value: Some(payload.clone()),
            ..Delta::no_op(Dot::new(Actor { disk, start: 1 }, 1))
        };
        let ladder = match entry {
            Entry::Attempt(ladder) | Entry::Absorb(ladder) => Some(ladder),
            Entry::Linearizable => None,
        };
        let is_first = ladder.is_none_or(|ladder| !self.received.contains(&ladder));
        self.received.extend(ladder);
        if let Entry::Absorb(ladder) = entry {
            if let Some(live) = self.state.join(at, &key, self.live.clone(), &delta(ladder).state())
            {
                self.live = live;
            }
            return is_first;
        }
        let ladder = ladder.map(|ladder| LadderDeltas {
            prerequisites: Vec::new(),
            deltas: vec![delta(ladder)],
            is_retry: false,
        });
        let write = LogWrite {
            policy,
            update: update.clone(),
            seen: None,
            expiry: None,
            lead: std::time::Duration::ZERO,
            ladder,
        };
        let result = self
            .state
            .write(at, &key, self.live.clone(), write)
            .expect("the write is within all limits");
        assert_eq!(result.is_linearizable, is_first);
        (self.live, self.revision) = (result.live, result.revision.0);
        is_first
    }
}

#[test]
fn each_increment_counts_once() {
    let policy = ConflictPolicy::Counter;
    for schedule in schedules() {
        let (mut log, mut expected) = (Log::default(), 0);
        for entry in &schedule {
            expected += i64::from(log.apply(
                policy,
                &Update::Increment(1),
                &Part::Amount(1).encode(),
                *entry,
            ));
            let state = KeyState::new(log.live.clone(), Dots::new());
            assert_eq!(
                evaluate(policy, &state, Timestamp(0)),
                Ok(Reading::Counter(expected)),
                "{schedule:?}"
            );
            assert!(log.live.iter().filter(|(dot, _)| dot.actor == Actor::LOG).count() <= 1);
        }
    }
}

#[test]
fn only_the_first_copy_of_a_put_has_an_effect() {
    for schedule in schedules() {
        let (mut log, mut expected) = (Log::default(), Vec::new());
        for entry in &schedule {
            if log.apply(ConflictPolicy::Siblings, &Update::Delete, &"v".into(), *entry) {
                match *entry {
                    Entry::Attempt(ladder) => expected = vec![ladder],
                    Entry::Absorb(ladder) => expected.push(ladder),
                    Entry::Linearizable => expected.clear(),
                }
                expected.sort_unstable();
            }
            let live: Vec<u64> = log.live.iter().map(|(dot, _)| dot.actor.disk).collect();
            assert_eq!(live, expected, "{schedule:?}");
        }
    }
}

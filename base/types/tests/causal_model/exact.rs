//! The reference model that the real store is compared with: explicit sets of dots, with no intervals and no
//! lazy updates.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::Dot;
use quorate_types::causal::Dots;

pub type DotSet = BTreeSet<Dot>;
pub type Live = BTreeMap<Dot, u64>;

/// Expands an interval set into individual dots.
pub fn expand(dots: &Dots) -> DotSet {
    let mut all = DotSet::new();
    for (actor, counters) in dots.actors() {
        for (first, last) in counters.ranges() {
            all.extend((first..=last).map(|counter| Dot::new(actor, counter)));
        }
    }
    all
}

/// A write in the reference model.
#[derive(Clone)]
pub struct ExactDelta {
    pub dot: Dot,
    pub context: DotSet,
    pub value: Option<u64>,
}

/// The state of a key in the reference model.
pub type ExactState = (Live, DotSet);

/// A causal replica of a range with a few numbered keys.
#[derive(Clone)]
pub struct ReferenceStore {
    pub clock: DotSet,
    base: BTreeMap<quorate_types::Actor, u64>,
    pub live: Vec<Live>,
    pub beyond: Vec<DotSet>,
}

impl ReferenceStore {
    pub fn new(keys: usize) -> Self {
        Self {
            clock: DotSet::new(),
            base: BTreeMap::new(),
            live: vec![Live::new(); keys],
            beyond: vec![DotSet::new(); keys],
        }
    }

    fn covers(&self, dot: Dot) -> bool {
        dot.counter <= self.base.get(&dot.actor).copied().unwrap_or(0)
    }

    fn knows(&self, key: usize, dot: Dot) -> bool {
        self.covers(dot) || self.beyond[key].contains(&dot)
    }

    pub fn context(&self, key: usize) -> DotSet {
        let mut context = self.beyond[key].clone();
        for (actor, top) in &self.base {
            context.extend((1..=*top).map(|counter| Dot::new(*actor, counter)));
        }
        context
    }

    fn settle(&mut self) {
        // The set yields each actor's dots in ascending order.
        for dot in &self.clock {
            let top = self.base.entry(dot.actor).or_insert(0);
            if dot.counter == *top + 1 {
                *top = dot.counter;
            }
        }
        let mut beyond = std::mem::take(&mut self.beyond);
        for dots in &mut beyond {
            dots.retain(|dot| !self.covers(*dot));
        }
        self.beyond = beyond;
    }

    pub fn accept(&mut self, key: usize, delta: &ExactDelta) {
        let known = self.knows(key, delta.dot);
        self.live[key].retain(|dot, _| !delta.context.contains(dot));
        if let Some(value) = delta.value
            && !known
        {
            self.live[key].insert(delta.dot, value);
        }
        self.clock.insert(delta.dot);
        self.beyond[key].extend(&delta.context);
        self.beyond[key].insert(delta.dot);
        self.settle();
    }

    pub fn state(&self, key: usize) -> ExactState {
        (self.live[key].clone(), self.context(key))
    }

    pub fn join(&mut self, key: usize, (live, context): &ExactState) {
        let fresh: Live = live
            .iter()
            .filter(|(dot, _)| !self.knows(key, **dot))
            .map(|(dot, value)| (*dot, *value))
            .collect();
        self.live[key].retain(|dot, _| live.contains_key(dot) || !context.contains(dot));
        self.clock.extend(fresh.keys());
        self.live[key].extend(fresh);
        self.beyond[key].extend(context);
        self.settle();
    }

    pub fn image(&self) -> (Vec<ExactState>, DotSet) {
        let states = (0..self.live.len()).map(|key| self.state(key)).collect();
        (states, self.clock.clone())
    }

    pub fn join_range(&mut self, (states, clock): &(Vec<ExactState>, DotSet)) {
        for (key, state) in states.iter().enumerate() {
            self.join(key, state);
        }
        self.merge_clock(clock);
    }

    pub fn merge_clock(&mut self, clock: &DotSet) {
        self.clock.extend(clock);
        self.settle();
    }
}

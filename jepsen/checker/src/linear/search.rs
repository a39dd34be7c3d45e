//! Wing and Gong's search for a linearization, with Lowe's two improvements.
//!
//! Calls are linearized just in time: at each return, only the calls pending then are undecided. A
//! configuration is therefore (next return, set of linearized pending calls, state), and failed
//! configurations are memoized. (Wing and Gong, "Testing and Verifying Concurrent Objects", 1993; Lowe,
//! "Testing for Linearizability", 2017.) Read-only calls are linearized immediately.
//!
//! Each indeterminate ("lost") call would double the number of configurations. But identical ones are
//! interchangeable, so a configuration only counts how many of each kind it has used. All else being
//! equal, a configuration that used fewer of each kind dominates one that used more.

use super::bits::Bits;
use super::{Call, Counterexample, Model, NEVER_RETURNED, SearchResult, State};
use crate::budget::{Budget, LimitExceeded};
use crate::hash::FastMap;

/// Maximum states listed in a failure.
const STATES_SHOWN_MAX: usize = 8;
/// How many returns to look ahead for a read that constrains the state.
const LOOKAHEAD_MAX_RETURNS: usize = 64;
/// Maximum concurrent calls that the search supports.
const OPEN_CALLS_MAX: u32 = 1024;

/// Searches for a linearization of one object's calls.
pub fn search<M: Model>(
    model: &mut M,
    calls: &[Call<M::Action>],
    budget: &mut Budget<'_>,
) -> SearchResult {
    let plan = Plan::new(model, calls);
    let found = match plan.slots {
        0..=64 => Search::<M, 1>::new(model, &plan).run(budget),
        65..=256 => Search::<M, 4>::new(model, &plan).run(budget),
        257..=OPEN_CALLS_MAX => Search::<M, 16>::new(model, &plan).run(budget),
        _ => Err(LimitExceeded::OpenOperations),
    };
    found.unwrap_or_else(SearchResult::Unknown)
}

/// The calls, indexed for a search that advances one return at a time.
struct Plan<'a, A> {
    calls: &'a [Call<A>],
    /// The calls in the order of their returns.
    returns: Vec<u32>,
    /// For each return, the offset of its pending calls in `open`.
    open_from: Vec<usize>,
    /// The calls pending just before each return, including the returning one.
    open: Vec<u32>,
    /// Per call, its slot; unused for calls that never return.
    slot: Vec<u32>,
    /// The maximum number of slots in use at once.
    slots: u32,
    /// Indeterminate calls, grouped by action. For each call, the index of the first return that it can
    /// precede, in ascending order.
    indeterminate: Vec<(A, Vec<u32>)>,
    /// For each call, the index of its return.
    return_of: Vec<u32>,
    /// For each return, the next return at which an overwriting call invoked after this return is pending.
    overwrite_from: Vec<u32>,
    /// For each return, a later read-only call that no overwriting call can precede, or `NO_CALL`.
    ahead: Vec<u32>,
}

const NO_CALL: u32 = u32::MAX;

impl<'a, A: Copy + Eq + std::hash::Hash> Plan<'a, A> {
    fn new<M: Model<Action = A>>(model: &M, calls: &'a [Call<A>]) -> Self {
        let mut events: Vec<(u64, u32, bool)> = Vec::with_capacity(calls.len() * 2);
        for (number, call) in calls.iter().enumerate() {
            if call.returned == NEVER_RETURNED && model.is_read_only(call.action) {
                continue;
            }
            events.push((call.invoked, number as u32, false));
            if call.returned != NEVER_RETURNED {
                events.push((call.returned, number as u32, true));
            }
        }
        events.sort_unstable();
        let mut plan = Self {
            calls,
            returns: Vec::with_capacity(events.len() / 2),
            open_from: Vec::with_capacity(events.len() / 2),
            open: Vec::new(),
            slot: vec![0; calls.len()],
            slots: 0,
            indeterminate: Vec::new(),
            return_of: vec![NO_CALL; calls.len()],
            overwrite_from: Vec::new(),
            ahead: Vec::new(),
        };
        plan.index_events(&events);
        plan.look_ahead(model);
        plan
    }

    fn look_ahead<M: Model<Action = A>>(&mut self, model: &M) {
        let returns = self.returns.len();
        let indeterminate = self.indeterminate.iter();
        let indeterminate = indeterminate.filter(|(action, _)| model.overwrites(*action));
        let indeterminate_from = indeterminate.filter_map(|(_, from)| from.first()).min().copied();
        let indeterminate_from = indeterminate_from.unwrap_or(NO_CALL);
        // Invocation positions of overwriting calls, ascending, each with the first return it is pending at.
        let mut from: Vec<(u64, u32)> = Vec::new();
        for step in 0..returns as u32 {
            for number in self.open_at(step) {
                let call = &self.calls[*number as usize];
                let known = from.last().is_some_and(|(invoked, _)| *invoked >= call.invoked);
                if !known && model.overwrites(call.action) {
                    from.push((call.invoked, step));
                }
            }
        }
        let next = (0..returns as u32).map(|step| {
            let now = self.calls[self.returns[step as usize] as usize].returned;
            let later = from.partition_point(|(invoked, _)| *invoked < now);
            let later = from.get(later).map_or(NO_CALL, |(_, step)| *step);
            later.min(indeterminate_from.max(step))
        });
        self.overwrite_from = next.collect();
        let ahead = (0..returns).map(|step| {
            let now = self.calls[self.returns[step] as usize].returned;
            let until = self.overwrite_from[step] as usize;
            let range = step + 1..until.min(returns).min(step + LOOKAHEAD_MAX_RETURNS);
            let mut later = self.returns.get(range).unwrap_or(&[]).iter().copied();
            let observes = |number: &u32| {
                let call = &self.calls[*number as usize];
                call.invoked > now && model.is_read_only(call.action)
            };
            later.find(observes).unwrap_or(NO_CALL)
        });
        self.ahead = ahead.collect();
    }

    fn index_events(&mut self, events: &[(u64, u32, bool)]) {
        let mut open: Vec<u32> = Vec::new();
        let mut free: Vec<u32> = Vec::new();
        let mut kinds: FastMap<A, usize> = FastMap::default();
        for (_, number, is_return) in events {
            let call = &self.calls[*number as usize];
            if *is_return {
                self.return_of[*number as usize] = self.returns.len() as u32;
                self.returns.push(*number);
                self.open_from.push(self.open.len());
                self.open.extend_from_slice(&open);
                free.push(self.slot[*number as usize]);
                open.retain(|other| other != number);
            } else if call.returned == NEVER_RETURNED {
                let next = self.indeterminate.len();
                let kind = *kinds.entry(call.action).or_insert(next);
                if kind == next {
                    self.indeterminate.push((call.action, Vec::new()));
                }
                self.indeterminate[kind].1.push(self.returns.len() as u32);
            } else {
                self.slot[*number as usize] = free.pop().unwrap_or(self.slots);
                self.slots = self.slots.max(self.slot[*number as usize] + 1);
                open.push(*number);
            }
        }
        self.open_from.push(self.open.len());
    }

    fn open_at(&self, step: u32) -> &[u32] {
        let step = step as usize;
        &self.open[self.open_from[step]..self.open_from[step + 1]]
    }

    /// How many indeterminate calls of a kind were invoked before a return.
    fn available(&self, kind: usize, step: u32) -> u32 {
        self.indeterminate[kind].1.partition_point(|from| *from <= step) as u32
    }
}

/// How many indeterminate calls of each kind are used: (kind, count) pairs, sorted by kind.
type Used = Vec<(u32, u32)>;

/// Whether `fewer` uses no more of any kind than `more`.
fn uses_no_more_than(fewer: &Used, more: &Used) -> bool {
    fewer.iter().all(|(kind, count)| {
        let found = more.binary_search_by_key(kind, |(kind, _)| *kind);
        found.is_ok_and(|at| more[at].1 >= *count)
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Configuration<const WORDS: usize> {
    step: u32,
    state: State,
    linearized: Bits<WORDS>,
}

/// A configuration on the search stack, with the next candidate to try.
struct Frame<const WORDS: usize> {
    configuration: Configuration<WORDS>,
    used: u32,
    candidate: u32,
}

struct Search<'a, M: Model, const WORDS: usize> {
    model: &'a mut M,
    plan: &'a Plan<'a, M::Action>,
    /// Interned sets of used indeterminate calls; 0 is the empty set.
    used: Vec<Used>,
    used_ids: FastMap<Used, u32>,
    /// Visited configurations with their first used set. Further sets are in `more`.
    visited: FastMap<Configuration<WORDS>, u32>,
    more: FastMap<Configuration<WORDS>, Vec<u32>>,
    stack: Vec<Frame<WORDS>>,
    furthest: u32,
    states: Vec<State>,
}

impl<'a, M: Model, const WORDS: usize> Search<'a, M, WORDS> {
    fn new(model: &'a mut M, plan: &'a Plan<'a, M::Action>) -> Self {
        Self {
            model,
            plan,
            used: vec![Used::new()],
            used_ids: std::iter::once((Used::new(), 0)).collect(),
            visited: FastMap::default(),
            more: FastMap::default(),
            stack: Vec::new(),
            furthest: 0,
            states: Vec::new(),
        }
    }

    fn run(&mut self, budget: &mut Budget<'_>) -> Result<SearchResult, LimitExceeded> {
        let start = Configuration { step: 0, state: self.model.initial(), linearized: Bits::EMPTY };
        if self.enter(start, 0) {
            return Ok(SearchResult::Valid);
        }
        while let Some(frame) = self.stack.last_mut() {
            let (configuration, used, candidate) =
                (frame.configuration, frame.used, frame.candidate);
            frame.candidate += 1;
            budget.step(self.memory_bytes())?;
            match self.try_candidate(configuration, used, candidate) {
                Attempt::Illegal => {}
                Attempt::Exhausted => {
                    self.stack.pop();
                }
                Attempt::Next(next, used) => {
                    if self.enter(next, used) {
                        return Ok(SearchResult::Valid);
                    }
                }
            }
        }
        Ok(SearchResult::Invalid(self.counterexample()))
    }

    /// Estimates the memory used by the tables.
    fn memory_bytes(&self) -> usize {
        let entry = size_of::<Configuration<WORDS>>() + 8;
        (self.visited.capacity() + self.more.capacity() * 4) * entry
            + self.stack.capacity() * size_of::<Frame<WORDS>>()
            + self.used.len() * 64
            + self.plan.open.len() * 4
    }

    /// Tries one candidate. The candidates are, in order: the call that returns next, the other pending
    /// calls, and one indeterminate call of each kind.
    fn try_candidate(
        &mut self,
        configuration: Configuration<WORDS>,
        used: u32,
        candidate: u32,
    ) -> Attempt<WORDS> {
        let plan = self.plan;
        let open = plan.open_at(configuration.step);
        let target = plan.returns[configuration.step as usize];
        match candidate as usize {
            0 => self.linearize(configuration, target, used),
            at if at <= open.len() => match open[at - 1] {
                call if call == target => Attempt::Illegal,
                call => self.linearize(configuration, call, used),
            },
            at if at <= open.len() + plan.indeterminate.len() => {
                self.linearize_indeterminate(configuration, at - 1 - open.len(), used)
            }
            _ => Attempt::Exhausted,
        }
    }

    fn linearize(
        &mut self,
        mut configuration: Configuration<WORDS>,
        call: u32,
        used: u32,
    ) -> Attempt<WORDS> {
        let slot = self.plan.slot[call as usize];
        let action = self.plan.calls[call as usize].action;
        // Read-only calls were already linearized on entry, if they were legal.
        if configuration.linearized.contains(slot) || self.model.is_read_only(action) {
            return Attempt::Illegal;
        }
        let Some(state) = self.model.step(configuration.state, action) else {
            return Attempt::Illegal;
        };
        configuration.state = state;
        configuration.linearized.insert(slot);
        Attempt::Next(configuration, used)
    }

    fn linearize_indeterminate(
        &mut self,
        mut configuration: Configuration<WORDS>,
        kind: usize,
        used: u32,
    ) -> Attempt<WORDS> {
        let (action, _) = self.plan.indeterminate[kind];
        let Some(state) = self.model.step(configuration.state, action) else {
            return Attempt::Illegal;
        };
        let mut counts = self.used[used as usize].clone();
        let at = counts.binary_search_by_key(&(kind as u32), |(kind, _)| *kind);
        let at = at.unwrap_or_else(|at| {
            counts.insert(at, (kind as u32, 0));
            at
        });
        counts[at].1 += 1;
        let exhausted = counts[at].1 > self.plan.available(kind, configuration.step);
        if exhausted || state == configuration.state {
            return Attempt::Illegal;
        }
        configuration.state = state;
        Attempt::Next(configuration, self.used_id(counts))
    }

    fn used_id(&mut self, counts: Used) -> u32 {
        if let Some(id) = self.used_ids.get(&counts) {
            return *id;
        }
        let id = self.used.len() as u32;
        self.used.push(counts.clone());
        self.used_ids.insert(counts, id);
        id
    }

    /// Pushes a configuration unless it was visited or pruned. Returns true at the end of the history.
    fn enter(&mut self, mut configuration: Configuration<WORDS>, used: u32) -> bool {
        if !self.advance(&mut configuration) {
            return true;
        }
        if self.is_dead_end(&configuration) || !self.visit(configuration, used) {
            return false;
        }
        if configuration.step > self.furthest {
            self.furthest = configuration.step;
            self.states.clear();
        }
        if configuration.step == self.furthest
            && self.states.len() < STATES_SHOWN_MAX
            && !self.states.contains(&configuration.state)
        {
            self.states.push(configuration.state);
        }
        self.stack.push(Frame { configuration, used, candidate: 0 });
        false
    }

    /// Linearizes read-only calls and advances past the returns of linearized calls. Returns false if
    /// no return is left.
    fn advance(&mut self, configuration: &mut Configuration<WORDS>) -> bool {
        while let Some(target) = self.plan.returns.get(configuration.step as usize) {
            for call in self.plan.open_at(configuration.step) {
                let action = self.plan.calls[*call as usize].action;
                if self.model.is_read_only(action)
                    && self.model.step(configuration.state, action).is_some()
                {
                    configuration.linearized.insert(self.plan.slot[*call as usize]);
                }
            }
            let slot = self.plan.slot[*target as usize];
            if !configuration.linearized.contains(slot) {
                return true;
            }
            configuration.linearized.remove(slot);
            configuration.step += 1;
        }
        false
    }

    /// Whether a remaining call can never be linearized, regardless of the other choices.
    fn is_dead_end(&self, configuration: &Configuration<WORDS>) -> bool {
        let plan = self.plan;
        let until = plan.overwrite_from[configuration.step as usize];
        if until == configuration.step {
            return false;
        }
        let mut open = plan.open_at(configuration.step).iter().filter(|call| {
            let linearized = configuration.linearized.contains(plan.slot[**call as usize]);
            !linearized
        });
        let overwrites = |call: &u32| self.model.overwrites(plan.calls[*call as usize].action);
        if open.clone().any(overwrites) {
            return false;
        }
        let is_unreachable = |call: u32| {
            let action = plan.calls[call as usize].action;
            self.model.is_read_only(action) && !self.model.can_reach(configuration.state, action)
        };
        let ahead = plan.ahead[configuration.step as usize];
        if ahead != NO_CALL && is_unreachable(ahead) {
            return true;
        }
        open.any(|call| plan.return_of[*call as usize] < until && is_unreachable(*call))
    }

    /// Records a configuration. Returns false if one that dominates it was already visited.
    fn visit(&mut self, configuration: Configuration<WORDS>, used: u32) -> bool {
        let Some(first) = self.visited.get(&configuration) else {
            self.visited.insert(configuration, used);
            return true;
        };
        let now = &self.used[used as usize];
        if *first == used || uses_no_more_than(&self.used[*first as usize], now) {
            return false;
        }
        let others = self.more.entry(configuration).or_default();
        if others.iter().any(|other| uses_no_more_than(&self.used[*other as usize], now)) {
            return false;
        }
        others.retain(|other| !uses_no_more_than(now, &self.used[*other as usize]));
        others.push(used);
        true
    }

    fn counterexample(&self) -> Counterexample {
        Counterexample {
            call: self.plan.returns[self.furthest as usize],
            states: self.states.clone(),
            open: self.plan.open_at(self.furthest).to_vec(),
        }
    }
}

/// The result of trying a candidate.
enum Attempt<const WORDS: usize> {
    /// The candidate is not legal here.
    Illegal,
    /// There are no further candidates.
    Exhausted,
    /// The candidate leads to this configuration and used set.
    Next(Configuration<WORDS>, u32),
}

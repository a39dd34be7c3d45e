//! The search, and its checks.
//!
//! Nodes affect each other only through the events of a [`History`]. So the search enumerates histories, and keeps for
//! each node the set of all states that it can have after one. Every combination of these states is reachable, which
//! covers all interleavings of the other steps without listing them. Equal states are stored and expanded once.

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::rc::Rc;

use quorate_types::Timestamp;
use quorate_types::causal::{KeyState, Reading, evaluate};

use super::Bound;
use super::history::{Event, History};
use super::node::{Input, Node};

/// The numbers of the states that one node can have.
type States = BTreeSet<usize>;

/// Numbers distinct values.
struct Interner<T> {
    values: Vec<Rc<T>>,
    numbers: HashMap<Rc<T>, usize>,
}

impl<T: Eq + Hash> Interner<T> {
    fn new() -> Self {
        Self { values: Vec::new(), numbers: HashMap::new() }
    }

    fn number(&mut self, value: T) -> usize {
        *self.numbers.entry(Rc::new(value)).or_insert_with_key(|value| {
            self.values.push(value.clone());
            self.values.len() - 1
        })
    }
}

struct Search<'a> {
    bound: &'a Bound,
    nodes: Interner<Node>,
    inputs: Interner<Input>,
    /// By state, what it reads, and the writes that this shows.
    reads: Vec<(KeyState, Vec<usize>)>,
    /// The state that follows a state and an input.
    steps: HashMap<(usize, usize), usize>,
    histories: usize,
}

/// Checks all schedules within the bound. Returns the number of histories, or the first violation with its history.
pub fn search(bound: &Bound) -> Result<usize, String> {
    let (nodes, inputs) = (Interner::new(), Interner::new());
    let mut search =
        Search { bound, nodes, inputs, reads: Vec::new(), steps: HashMap::new(), histories: 0 };
    let states = [1, 2, 3, 4].map(|disk| States::from([search.add(Node::new(disk, bound))]));
    let inputs = [Input::Trim, Input::Move].map(|input| search.inputs.number(input));
    search.visit(&History::default(), &inputs, states)?;
    Ok(search.histories)
}

impl Search<'_> {
    fn visit(
        &mut self,
        history: &History,
        inputs: &[usize],
        mut states: [States; 4],
    ) -> Result<(), String> {
        self.histories += 1;
        // Nodes 2 and 3 are interchangeable until one of them acts.
        let has_acted = history.events.iter().any(|(node, _)| *node == 2);
        let nodes: &[usize] = if has_acted { &[1, 2, 3, 4] } else { &[1, 2, 4] };
        let expected = history.expected();
        for node in nodes {
            self.receive_all(&mut states[node - 1], inputs, &expected)
                .map_err(|violation| format!("node {node} {violation}, after:{history}"))?;
        }
        for node in nodes {
            for (event, after) in self.events(&states[node - 1], history) {
                let (mut history, mut states) = (history.clone(), states.clone());
                states[node - 1] = after;
                let added = history.push(*node, event, self.bound).into_iter();
                let added = Vec::from_iter(added.map(|input| self.inputs.number(input)));
                self.visit(&history, &[inputs, &added].concat(), states)?;
            }
        }
        Ok(())
    }

    /// Adds the states that any sequence of inputs leads to, and checks all of them.
    fn receive_all(
        &mut self,
        states: &mut States,
        inputs: &[usize],
        expected: &[usize],
    ) -> Result<(), String> {
        let mut pending = Vec::from_iter(states.iter().copied());
        while let Some(state) = pending.pop() {
            let mut has_everything = self.nodes.values[state].is_primary();
            for input in inputs {
                let next = self.step(state, *input)?;
                if next != state {
                    has_everything &=
                        matches!(*self.inputs.values[*input], Input::Trim | Input::Move);
                    pending.extend(states.insert(next).then_some(next));
                }
            }
            let (_, shown) = &self.reads[state];
            if let Some(pair) = shown.windows(2).find(|pair| pair[0] == pair[1]) {
                return Err(format!("shows write {} twice", pair[0]));
            }
            if has_everything && shown != expected {
                return Err(format!("converges to writes {shown:?} instead of {expected:?}"));
            }
        }
        Ok(())
    }

    fn step(&mut self, state: usize, input: usize) -> Result<usize, String> {
        if let Some(next) = self.steps.get(&(state, input)) {
            return Ok(*next);
        }
        let mut node = Node::clone(&self.nodes.values[state]);
        let was_primary = node.is_primary();
        node.receive(&self.inputs.values[input], self.bound);
        let next = if node == *self.nodes.values[state] { state } else { self.add(node) };
        let ((before, _), (after, _)) = (&self.reads[state], &self.reads[next]);
        let was_dead = |dot| before.context().contains(dot) && !before.is_live(dot);
        if was_primary && let Some((dot, _)) = after.live().find(|(dot, _)| was_dead(*dot)) {
            return Err(format!("revives {dot}"));
        }
        self.steps.insert((state, input), next);
        Ok(next)
    }

    /// The events that a node can cause next, each with the states that the node can have after it.
    fn events(&mut self, states: &States, history: &History) -> Vec<(Event, States)> {
        let attempts = history.next_attempts(self.bound);
        let mut events: Vec<(Event, States)> = Vec::new();
        let mut record = |event, state| match events.iter_mut().find(|(it, _)| *it == event) {
            Some((_, states)) => states.extend([state]),
            None => events.push((event, States::from([state]))),
        };
        let may_exchange = history.allows_extra(self.bound);
        for state in states {
            for (index, route) in &attempts {
                let mut node = Node::clone(&self.nodes.values[*state]);
                if let Some(event) = node.coordinate(*index, *route, history, self.bound) {
                    record(event, self.add(node));
                }
            }
            if may_exchange && let Some(exchanges) = self.nodes.values[*state].exchanges() {
                exchanges.into_iter().for_each(|event| record(event, *state));
            }
        }
        events
    }

    fn add(&mut self, node: Node) -> usize {
        let number = self.nodes.number(node);
        if number == self.reads.len() {
            let state = self.nodes.values[number].state();
            let shown = shown_writes(&state, self.bound);
            self.reads.push((state, shown));
        }
        number
    }
}

/// The indexes of the writes that a reader gets, in order, each as often as it is shown or counted.
fn shown_writes(state: &KeyState, bound: &Bound) -> Vec<usize> {
    let reading = evaluate(bound.policy(), state, Timestamp(0)).expect("it was planned");
    let times = |index: usize| match &reading {
        Reading::Counter(sum) => (sum / 10_i64.pow(index as u32) % 10) as usize,
        _ => reading.values().iter().filter(|it| it.value == [index as u8][..]).count(),
    };
    (0..bound.writes.len()).flat_map(|index| std::iter::repeat_n(index, times(index))).collect()
}

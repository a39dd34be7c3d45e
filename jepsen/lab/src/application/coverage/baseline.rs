//! The access patterns of the run without faults, and how the keys of later runs correspond to its keys. Pure code.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;

use super::shape::{Shape, Shapes};
use super::trace::{KeyTrace, Operation, Trace, Usage};
use crate::application::call::Api;
use crate::application::fault::Trials;
use crate::application::history::Key;

/// Counts above this do not distinguish scenarios.
const COUNT_MAX: usize = 3;

/// An operation at one level on the keys of one shape.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::application) struct Pattern {
    pub(in crate::application) shape: Shape,
    pub(in crate::application) operation: Operation,
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Shape { keyspace, keys }, Operation { name, level, api }) =
            (&self.shape, &self.operation);
        f.write_str(format!("{name} {keys}").trim_end())?;
        if keyspace != "default" {
            write!(f, " in {keyspace}")?;
        }
        if let Some(level) = level {
            write!(f, " at {level}")?;
        }
        f.write_str(if *api == Api::Http { " over HTTP" } else { "" })
    }
}

/// All that happened to a key. The proxy cannot see tests, but those that differ have keys with different scenarios.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Scenario {
    /// Each pattern with its sensitivity, and its numbers of requests and of writes.
    steps: BTreeSet<(Pattern, Trials, usize, usize)>,
    is_shared: bool,
}

/// The run without faults.
pub(super) struct Baseline {
    pub(super) trace: Arc<Trace>,
    shapes: Shapes,
    /// The keys of each scenario, as indexes of the trace.
    pub(super) scenario_keys: Vec<Vec<usize>>,
    scenarios: BTreeMap<Scenario, usize>,
    /// The scenario of each key.
    pub(super) key_scenarios: Vec<usize>,
    by_name: HashMap<Key, usize>,
    by_shape: HashMap<Shape, Vec<usize>>,
}

/// The number of keys of each shape that a run has used so far.
#[derive(Default)]
pub(super) struct Ordinals(HashMap<Shape, usize>);

fn names(trace: &Trace) -> Vec<&Key> {
    let usages = trace.keys.iter().flat_map(|key| &key.usages);
    Vec::from_iter(BTreeSet::from_iter(usages.map(|it| &it.named)))
}

impl Baseline {
    /// `another` run of the same command shows which words of the keys are random.
    pub(super) fn new(trace: Arc<Trace>, another: Option<&Trace>) -> Self {
        let mut baseline = Self {
            shapes: Shapes::learn(&names(&trace), another.map(names).as_deref()),
            trace: trace.clone(),
            scenario_keys: Vec::new(),
            scenarios: BTreeMap::new(),
            key_scenarios: Vec::new(),
            by_name: HashMap::new(),
            by_shape: HashMap::new(),
        };
        for (index, key) in trace.keys.iter().enumerate() {
            let (scenario, next) = (baseline.describe(key), baseline.scenarios.len());
            let scenario = *baseline.scenarios.entry(scenario).or_insert(next);
            baseline.scenario_keys.resize(baseline.scenarios.len(), Vec::new());
            baseline.scenario_keys[scenario].push(index);
            baseline.key_scenarios.push(scenario);
            baseline.by_name.insert(key.key.clone(), index);
            baseline.by_shape.entry(baseline.shapes.of(&key.key)).or_default().push(index);
        }
        baseline
    }

    pub(super) fn pattern(&self, usage: &Usage) -> Pattern {
        Pattern { shape: self.shapes.of(&usage.named), operation: usage.operation.clone() }
    }

    fn describe(&self, key: &KeyTrace) -> Scenario {
        let step = |it: &Usage| {
            (self.pattern(it), it.sensitivity, it.requests.min(COUNT_MAX), it.writes.min(COUNT_MAX))
        };
        let usages = key.usages.iter().filter(|it| !it.sensitivity.is_empty());
        Scenario { steps: usages.map(step).collect(), is_shared: key.is_shared }
    }

    /// The key that corresponds to the next new key of a later run: that with the same name, or else that with the same
    /// position among the keys of its shape. It is wrong if tests with random keys change their order.
    pub(super) fn counterpart(&self, key: &Key, ordinals: &mut Ordinals) -> Option<usize> {
        let shape = self.shapes.of(key);
        let keys = self.by_shape.get(&shape)?;
        let ordinal = ordinals.0.entry(shape).or_default();
        *ordinal += 1;
        self.by_name.get(key).or(keys.get(*ordinal - 1)).copied()
    }

    /// The scenarios that a key of a later run has played. Faults add requests, so the scenario of its counterpart counts
    /// if none of its requests is missing, and no other kind of write has succeeded.
    pub(super) fn scenarios_of(&self, key: &KeyTrace, counterpart: Option<usize>) -> Vec<usize> {
        let is_played = |index: &usize| {
            let expected = &self.trace.keys[*index];
            let is_present =
                |(operation, writes)| key.usage(operation).is_some_and(|it| it.requests >= writes);
            expected.outline().into_iter().all(is_present)
                && key
                    .usages
                    .iter()
                    .all(|it| it.writes == 0 || expected.usage(&it.operation).is_some())
        };
        let expected = counterpart.filter(is_played).map(|index| self.key_scenarios[index]);
        expected.into_iter().chain(self.scenarios.get(&self.describe(key)).copied()).collect()
    }
}

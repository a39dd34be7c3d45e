//! Searches for an order of each key's writes that makes the transactions serializable.
//!
//! Of any two writes to a key, one comes first, and all its readers precede the second. The search
//! propagates forced choices and tries both orders for the rest. This is exponential in the worst case,
//! so the history's size and the number of steps are limited. (The problem is NP-complete:
//! Papadimitriou, "The Serializability of Concurrent Database Updates", 1979.)

use super::graph::{Assumption, Dependency, EdgeFilter, Graph};
use super::register::Version;
use crate::budget::{Budget, LimitExceeded};

/// Maximum transactions in a history for which the search runs.
pub(super) const EXACT_MAX_TRANSACTIONS: usize = 500;
/// Maximum number of branching choices to try.
const CHOICES_MAX: u32 = 20_000;

/// The result of the search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SerialOrder {
    /// A serial order exists.
    Exists,
    /// No serial order exists.
    Impossible,
    /// Undecided: the limit on choices was reached.
    Undecided,
}

/// The transitive closure of the precedence relation, as one row of bits per transaction.
#[derive(Clone)]
struct Precedence {
    words: usize,
    bits: Vec<u64>,
}

impl Precedence {
    fn has(&self, from: u32, to: u32) -> bool {
        let word = self.bits[from as usize * self.words + to as usize / 64];
        word >> (to % 64) & 1 == 1
    }

    fn set(&mut self, from: u32, to: u32) {
        self.bits[from as usize * self.words + to as usize / 64] |= 1 << (to % 64);
    }

    /// Adds an edge and its transitive consequences. Returns false if it would create a cycle.
    fn add(&mut self, from: u32, to: u32) -> bool {
        if from == to || self.has(to, from) {
            return false;
        }
        if self.has(from, to) {
            return true;
        }
        let count = self.bits.len() / self.words;
        let gained: Vec<u64> = (0..self.words)
            .map(|word| {
                let own = if to as usize / 64 == word {
                    1 << (to % 64)
                } else {
                    0
                };
                self.bits[to as usize * self.words + word] | own
            })
            .collect();
        for node in 0..count as u32 {
            if node == from || self.has(node, from) {
                let row = &mut self.bits[node as usize * self.words..][..self.words];
                row.iter_mut()
                    .zip(&gained)
                    .for_each(|(bits, more)| *bits |= more);
            }
        }
        true
    }
}

/// Two versions of a key whose order is undecided.
type Choice<'a> = (&'a Version, &'a Version);

/// Searches for a serial order. The graph must be acyclic.
pub(super) fn find_serial_order(
    graph: &Graph,
    transactions: usize,
    versions: &[&Version],
    assumption: Assumption,
    budget: &mut Budget<'_>,
) -> Result<SerialOrder, LimitExceeded> {
    let mut before = transitive_closure(graph, transactions, assumption);
    let mut choices = Vec::new();
    for (at, one) in versions.iter().enumerate() {
        for other in &versions[at + 1..] {
            if one.key == other.key {
                choices.push((*one, *other));
            }
        }
    }
    let mut tried = 0;
    search(&mut before, &mut choices, &mut tried, budget)
}

/// Computes the transitive closure of the graph's edges.
fn transitive_closure(graph: &Graph, transactions: usize, assumption: Assumption) -> Precedence {
    let allowed = EdgeFilter {
        dependency: Dependency::ReadWrite,
        assumption,
    };
    let words = transactions.div_ceil(64).max(1);
    let mut before = Precedence {
        words,
        bits: vec![0; words * transactions],
    };
    for start in 0..transactions as u32 {
        let mut seen = vec![false; graph.nodes() as usize];
        let mut open = vec![start];
        while let Some(node) = open.pop() {
            for (to, kind) in graph.edges_from(node) {
                if allowed.allows(*kind) && !seen[*to as usize] {
                    seen[*to as usize] = true;
                    open.push(*to);
                    if graph.is_transaction(*to) {
                        before.set(start, *to);
                    }
                }
            }
        }
    }
    before
}

/// Orders the first version before the second. Returns false if that creates a cycle.
fn order_versions(before: &mut Precedence, (first, second): Choice<'_>) -> bool {
    let readers = first.readers.iter();
    let mut readers = readers.filter(|reader| **reader != second.writer);
    before.add(first.writer, second.writer)
        && readers.all(|reader| before.add(*reader, second.writer))
}

fn search(
    before: &mut Precedence,
    choices: &mut Vec<Choice<'_>>,
    tried: &mut u32,
    budget: &mut Budget<'_>,
) -> Result<SerialOrder, LimitExceeded> {
    // Apply choices that have only one possible order, until none is left.
    loop {
        let open = choices.len();
        let mut stuck = false;
        let mut undecided = Vec::new();
        for (one, other) in choices.drain(..) {
            let forwards = order_versions(&mut before.clone(), (one, other));
            let backwards = order_versions(&mut before.clone(), (other, one));
            match (forwards, backwards) {
                (true, true) => undecided.push((one, other)),
                (true, false) => stuck |= !order_versions(before, (one, other)),
                (false, true) => stuck |= !order_versions(before, (other, one)),
                (false, false) => stuck = true,
            }
            budget.step(0)?;
        }
        *choices = undecided;
        if stuck {
            return Ok(SerialOrder::Impossible);
        }
        if choices.len() == open || choices.is_empty() {
            break;
        }
    }
    let Some((one, other)) = choices.pop() else {
        return Ok(SerialOrder::Exists);
    };
    *tried += 1;
    if *tried > CHOICES_MAX {
        return Ok(SerialOrder::Undecided);
    }
    for choice in [(one, other), (other, one)] {
        let mut further = before.clone();
        if !order_versions(&mut further, choice) {
            continue;
        }
        match search(&mut further, &mut choices.clone(), tried, budget)? {
            SerialOrder::Impossible => {}
            decided => return Ok(decided),
        }
    }
    Ok(SerialOrder::Impossible)
}

//! Searches for an order of each key's writes that makes the transactions serializable.
//!
//! Of any two writes to a key, one comes first, and all its readers precede the second. The search
//! propagates forced choices and tries both orders for the rest. This is exponential in the worst case,
//! so the history's size and the number of steps are limited. (The problem is NP-complete:
//! Papadimitriou, "The Serializability of Concurrent Database Updates", 1979.)

use super::graph::{Allowed, Graph, Ground, Why};
use super::register::Version;
use crate::budget::{Budget, Spent};

/// Maximum transactions in a history for which the search runs.
pub(super) const EXACT_MAX_TRANSACTIONS: usize = 500;
/// Maximum number of branching choices to try.
const CHOICES_MAX: u32 = 20_000;

/// The result of the search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exact {
    /// A serial order exists.
    Some,
    /// No serial order exists.
    None,
    /// Undecided: the limit on choices was reached.
    TooMany,
}

/// The transitive closure of the precedence relation, as one row of bits per transaction.
#[derive(Clone)]
struct Before {
    words: usize,
    bits: Vec<u64>,
}

impl Before {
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
pub(super) fn exists(
    graph: &Graph,
    transactions: usize,
    versions: &[&Version],
    ground: Ground,
    budget: &mut Budget<'_>,
) -> Result<Exact, Spent> {
    let mut before = known(graph, transactions, ground);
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
fn known(graph: &Graph, transactions: usize, ground: Ground) -> Before {
    let allowed = Allowed {
        why: Why::ReadWrite,
        ground,
    };
    let words = transactions.div_ceil(64).max(1);
    let mut before = Before {
        words,
        bits: vec![0; words * transactions],
    };
    for start in 0..transactions as u32 {
        let mut seen = vec![false; graph.nodes() as usize];
        let mut open = vec![start];
        while let Some(node) = open.pop() {
            for (to, kind) in graph.from(node) {
                if allowed.has(*kind) && !seen[*to as usize] {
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
fn decide(before: &mut Before, (first, second): Choice<'_>) -> bool {
    let readers = first.readers.iter();
    let mut readers = readers.filter(|reader| **reader != second.writer);
    before.add(first.writer, second.writer)
        && readers.all(|reader| before.add(*reader, second.writer))
}

fn search(
    before: &mut Before,
    choices: &mut Vec<Choice<'_>>,
    tried: &mut u32,
    budget: &mut Budget<'_>,
) -> Result<Exact, Spent> {
    // Apply choices that have only one possible order, until none is left.
    loop {
        let open = choices.len();
        let mut stuck = false;
        let mut left = Vec::new();
        for (one, other) in choices.drain(..) {
            let forwards = decide(&mut before.clone(), (one, other));
            let backwards = decide(&mut before.clone(), (other, one));
            match (forwards, backwards) {
                (true, true) => left.push((one, other)),
                (true, false) => stuck |= !decide(before, (one, other)),
                (false, true) => stuck |= !decide(before, (other, one)),
                (false, false) => stuck = true,
            }
            budget.step(0)?;
        }
        *choices = left;
        if stuck {
            return Ok(Exact::None);
        }
        if choices.len() == open || choices.is_empty() {
            break;
        }
    }
    let Some((one, other)) = choices.pop() else {
        return Ok(Exact::Some);
    };
    *tried += 1;
    if *tried > CHOICES_MAX {
        return Ok(Exact::TooMany);
    }
    for choice in [(one, other), (other, one)] {
        let mut further = before.clone();
        if !decide(&mut further, choice) {
            continue;
        }
        match search(&mut further, &mut choices.clone(), tried, budget)? {
            Exact::None => {}
            decided => return Ok(decided),
        }
    }
    Ok(Exact::None)
}

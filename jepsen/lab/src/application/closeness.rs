//! Estimates which keys a failure is about. The proxy cannot see tests, and a suite goes on after one has failed.

use std::collections::BTreeSet;

use super::coverage::Divergence;
use super::history::{History, Key};

/// The number of final requests that belong to the failure of a command that has stopped early.
const FINAL_REQUESTS: usize = 6;
/// Maximum number of words of the output that are compared with the keys.
const WORDS_MAX: usize = 100_000;
/// A shorter last segment of a key could be in the output by chance.
const ID_MIN_BYTES: usize = 8;

/// The signs that a key has to do with a failure, from the strongest to the weakest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Closeness {
    is_in_output: bool,
    is_final: bool,
    /// Whether the command has treated it differently than without faults.
    has_diverged: bool,
}

/// The evidence of one run. The default is that of a run whose command has succeeded.
#[derive(Default)]
pub(super) struct Evidence<'a> {
    words: BTreeSet<&'a [u8]>,
    final_keys: BTreeSet<&'a Key>,
    diverged_keys: BTreeSet<Key>,
}

impl<'a> Evidence<'a> {
    pub(super) fn new(history: &'a History, output: &'a str, divergence: Divergence) -> Self {
        let is_separator = |it: char| it.is_whitespace() || "\"'`,;()[]{}<>=".contains(it);
        let words =
            output.split(is_separator).map(|word| word.trim_end_matches([':', '.']).as_bytes());
        let requests = history.requests();
        let final_requests =
            requests.iter().rev().filter(|(key, _)| !key.name.is_empty()).take(FINAL_REQUESTS);
        Self {
            words: words.rev().take(WORDS_MAX).collect(),
            final_keys: final_requests
                .filter(|_| divergence.has_stopped_early)
                .map(|(key, _)| *key)
                .collect(),
            diverged_keys: divergence.keys,
        }
    }

    pub(super) fn closeness(&self, key: &Key) -> Closeness {
        let (name, id) = (
            &key.name[..],
            key.name.rsplit(|byte| b"/:".contains(byte)).next().unwrap_or_default(),
        );
        let is_id = id.len() >= ID_MIN_BYTES && id.iter().any(u8::is_ascii_digit);
        Closeness {
            is_in_output: id != name && self.words.contains(name)
                || is_id && self.words.contains(id),
            is_final: self.final_keys.contains(key),
            has_diverged: self.diverged_keys.contains(key),
        }
    }
}

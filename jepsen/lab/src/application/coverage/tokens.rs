//! Which session tokens descend from which. Tokens are opaque, but each covers the one that its request carried.

use std::collections::HashMap;

use quorate_types::stable_hash;

use crate::application::history::EVENTS_MAX;

/// Maximum number of ancestors that are searched.
const ANCESTORS_MAX: usize = 256;

/// The hash of a session token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Token(u64);

impl Token {
    /// `None` if there is no token.
    pub(super) fn new(bytes: &[u8]) -> Option<Self> {
        (!bytes.is_empty()).then(|| Self(stable_hash(bytes)))
    }
}

/// The parent of each token.
#[derive(Clone, Default)]
pub(super) struct Lineage(HashMap<Token, Token>);

impl Lineage {
    /// Notes that a request with `sent` has returned `received`.
    pub(super) fn add(&mut self, sent: Token, received: Token) {
        if sent != received && self.0.len() < EVENTS_MAX {
            self.0.entry(received).or_insert(sent);
        }
    }

    /// Whether `token` is known to require all that `earlier` does.
    pub(super) fn covers(&self, token: Token, earlier: Token) -> bool {
        let ancestors = std::iter::successors(Some(token), |it| self.0.get(it).copied());
        ancestors.take(ANCESTORS_MAX).any(|it| it == earlier)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_covers_only_its_ancestors() {
        let [old, written, later, branch] = [1, 2, 3, 4].map(Token);
        let mut lineage = Lineage::default();
        for (sent, received) in [(old, written), (written, later), (old, branch)] {
            lineage.add(sent, received);
        }
        let covering = [old, written, later, branch].map(|it| lineage.covers(it, written));
        assert_eq!(covering, [false, true, true, false]);
    }
}

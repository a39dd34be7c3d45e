//! Orders register versions by the session order or real-time order of the transactions that access them.
//!
//! If one transaction ended before another began, the first one's final version of a key precedes the
//! second one's initial version. Only the latest of the earlier transactions matter: those that no
//! other earlier transaction started after.

use super::graph::Assumption;
use super::store::Store;
use crate::hash::FastMap;

/// One transaction's access to one key.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyAccess {
    pub(super) transaction: u32,
    pub(super) key: u32,
    process: u32,
    invoked: u64,
    returned: u64,
    /// The version returned by its external read.
    pub(super) read: Option<u32>,
    /// The last version that it wrote.
    pub(super) wrote: Option<u32>,
}

impl KeyAccess {
    pub(super) fn new(store: &Store, transaction: u32, key: u32) -> Self {
        let row = &store.rows[transaction as usize];
        Self {
            transaction,
            key,
            process: row.process,
            invoked: row.invoked,
            returned: row.returned,
            read: None,
            wrote: None,
        }
    }

    fn initial_version(&self) -> Option<u32> {
        self.read.or(self.wrote)
    }

    fn final_version(&self) -> Option<u32> {
        self.wrote.or(self.read)
    }
}

/// Adds the (earlier, later) pairs of versions implied by session and real-time order.
pub(super) fn order_by_access(
    accesses: &[KeyAccess],
    assumption: Assumption,
    order: &mut Vec<(u32, u32, Assumption)>,
) {
    let mut sorted: Vec<&KeyAccess> =
        accesses.iter().filter(|access| access.initial_version().is_some()).collect();
    sorted.sort_unstable_by_key(|access| (access.key, access.invoked));
    for group in sorted.chunk_by(|one, other| one.key == other.key) {
        if assumption >= Assumption::Session {
            sessions(group, order);
        }
        if assumption >= Assumption::Realtime {
            realtime(group, order);
        }
    }
}

fn pair(
    before: &KeyAccess,
    after: &KeyAccess,
    assumption: Assumption,
    order: &mut Vec<(u32, u32, Assumption)>,
) {
    if let (Some(final_version), Some(initial_version)) =
        (before.final_version(), after.initial_version())
        && final_version != initial_version
    {
        order.push((final_version, initial_version, assumption));
    }
}

fn sessions(group: &[&KeyAccess], order: &mut Vec<(u32, u32, Assumption)>) {
    let mut last: FastMap<u32, &KeyAccess> = FastMap::default();
    for access in group {
        if let Some(before) = last.insert(access.process, access) {
            pair(before, access, Assumption::Session, order);
        }
    }
}

fn realtime(group: &[&KeyAccess], order: &mut Vec<(u32, u32, Assumption)>) {
    let mut returns: Vec<&KeyAccess> = group.to_vec();
    returns.retain(|access| access.returned != u64::MAX);
    returns.sort_unstable_by_key(|access| access.returned);
    let mut returns = returns.into_iter().peekable();
    let mut latest: Vec<&KeyAccess> = Vec::new();
    for access in group {
        while let Some(ended) = returns.next_if(|ended| ended.returned < access.invoked) {
            latest.retain(|before| before.returned > ended.invoked);
            latest.push(ended);
        }
        for before in &latest {
            pair(before, access, Assumption::Realtime, order);
        }
    }
}

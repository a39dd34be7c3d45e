//! Finds the touch that a merge has missed, in a replica's history. The log finds it only while it has the touched value.

use quorate_types::Revision;
use quorate_types::causal::{Lifetime, touch_since};

use crate::group::Group;
use crate::machine::live_values;

/// Most versions of a key that are searched, and the size in bytes at which the search ends.
const VERSIONS_MAX: usize = 16;
const VERSIONS_MAX_BYTES: usize = 1 << 20;

impl Group {
    /// The time and the expiry of the key's latest touch after `read_at`. `None` also if the history does not show it.
    pub fn missed_touch(&self, key: &[u8], read_at: Revision) -> Option<Lifetime> {
        let table = &self.shared.table;
        if table.get(key).ok()?.is_some_and(|current| current.revision <= read_at.0) {
            return None;
        }
        let history = table.history_within(key, u64::MAX, VERSIONS_MAX, VERSIONS_MAX_BYTES).ok()?;
        let mut later = history.into_iter().take_while(|entry| entry.revision > read_at.0);
        later.find_map(|entry| touch_since(&live_values(key, entry.value).ok()?, read_at))
    }
}

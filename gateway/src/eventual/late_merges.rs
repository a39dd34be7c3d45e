//! Gives a merge that reaches the log late the expiry of a touch that it has missed.
//!
//! The log does that itself while it has the touched value. After a partition the touch may already have ended that value,
//! and only the leader's history shows it. The merge would then bring the key back.

use bytes::Bytes;
use quorate_raft::Group;
use quorate_types::causal::{KeyState, Value};

/// The encoded state of `key` that the leader proposes in place of `state`. Unchanged unless it has the value of a merge.
pub(super) fn with_missed_touches(group: &Group, key: &[u8], state: Bytes) -> Bytes {
    let read_at = |value: &Value| value.attempt.map(|it| it.read_at).filter(|it| !it.is_none());
    let has_merge = |view: &KeyState| view.live().any(|(_, value)| read_at(value).is_some());
    let Some(view) = KeyState::decode(&state).ok().filter(has_merge) else { return state };
    let live = view.live().cloned().map(|(dot, mut value)| {
        if let Some(touch) = read_at(&value).and_then(|at| group.missed_touch(key, at)) {
            value.expiry = touch.expiry;
        }
        (dot, value)
    });
    KeyState::new(live, view.context().clone()).encode()
}

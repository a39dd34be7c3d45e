//! Changes that keep a value's identity: a touch sets its expiry, and a rewrite changes how a secret is stored.
//!
//! The value keeps its dot and timestamp, so every write that would have replaced the original replaces the amended
//! value. Only a range's log amends values. Other replicas may hold an earlier copy, so a join keeps the later one.
//!
//! A merge keeps the expiry that it has read. If the key was touched since, the log amends the merged value too.

use super::attempt::copies;
use super::{Dot, Lifetime, Value};
use crate::time::{Revision, Timestamp};

/// When a value was last amended; zero: never. Neither time decreases, so a later copy compares greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Amendments {
    /// When its expiry was set.
    pub touched: Timestamp,
    /// When its payload was encrypted or decrypted.
    pub rewritten: Timestamp,
}

impl Amendments {
    /// Those of a value as it was written.
    pub const NONE: Amendments =
        Amendments { touched: Timestamp::ZERO, rewritten: Timestamp::ZERO };
}

impl Value {
    /// When it was written or, if that is later, amended.
    pub fn changed_at(&self) -> Timestamp {
        self.timestamp.max(self.amendments.touched).max(self.amendments.rewritten)
    }

    /// Returns and clears the revision at which its writer has read the key, if it is the value of a merge.
    pub fn take_read_at(&mut self) -> Option<Revision> {
        let read_at = std::mem::replace(&mut self.attempt.as_mut()?.read_at, Revision::ZERO);
        (!read_at.is_none()).then_some(read_at)
    }
}

/// The time and the expiry of the latest touch of these values, if a read at `read_at` has missed it.
pub fn touch_since(values: &[(Dot, Value)], read_at: Revision) -> Option<Lifetime> {
    let (_, value) = values.iter().max_by_key(|(_, value)| value.amendments.touched)?;
    let timestamp = value.amendments.touched;
    (timestamp.0 > read_at.0).then_some(Lifetime { timestamp, expiry: value.expiry })
}

/// Amends the value of a merge as if it had been written before `touch`, a result of [`touch_since`].
pub fn follow_touch(value: &mut Value, touch: Lifetime) {
    (value.amendments.touched, value.expiry) = (touch.timestamp, touch.expiry);
}

/// Gives all copies of a retried write the amendments of the latest one. A copy can arrive after a touch.
pub fn share_amendments(live: &mut [(Dot, Value)]) {
    if live.iter().all(|(_, value)| value.amendments == Amendments::NONE) {
        return;
    }
    for dots in copies(live.iter()) {
        let values = live.iter().filter(|(dot, _)| dots.contains(dot)).map(|(_, value)| value);
        let Some(latest) = values.max_by_key(|it| it.amendments).cloned() else { continue };
        for (_, copy) in live.iter_mut().filter(|(dot, _)| dots.contains(dot)) {
            if copy.amendments < latest.amendments {
                (copy.payload, copy.expiry) = (latest.payload.clone(), latest.expiry);
                copy.amendments = latest.amendments;
            }
        }
    }
}

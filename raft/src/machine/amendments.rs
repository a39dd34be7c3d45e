//! Changes single values of a key in place: the rewrite of a secret, and a touch or rewrite in a linked cluster.

use bytes::Bytes;
use quorate_proto::v1::ValueAmendment;
use quorate_storage::engine::EngineError;
use quorate_types::causal::Value;
use quorate_types::{Revision, Timestamp, stable_hash};

use super::{Machine, Store};

/// The time of an amendment at `revision`. The previous one may be from a linked cluster, whose clock is ahead.
pub(super) fn next_time(previous: Timestamp, revision: Revision) -> Timestamp {
    Timestamp(revision.0.max(previous.0.saturating_add(1)))
}

fn apply(amendment: &ValueAmendment, value: &mut Value, revision: Revision) {
    let times = &mut value.amendments;
    if amendment.touched_at > times.touched.0 {
        times.touched = Timestamp(amendment.touched_at);
        value.expiry = Some(Timestamp(amendment.expires_at));
    }
    let rewritten = match amendment.rewritten_at {
        0 => next_time(times.rewritten, revision),
        at => Timestamp(at),
    };
    if let Some(payload) = amendment.payload.as_ref().filter(|_| rewritten > times.rewritten) {
        (value.payload, times.rewritten) = (payload.clone(), rewritten);
    }
}

impl Machine {
    /// Applies each amendment to the values that it names, if the key still has them.
    pub(super) fn amend(
        &mut self,
        revision: Revision,
        key: Bytes,
        amendments: &[ValueAmendment],
        store: &mut dyn Store,
    ) -> Result<(), EngineError> {
        let before = self.current_values(&key, store.get(&key)?)?;
        let mut live = before.clone();
        for (_, value) in &mut live {
            let name = (value.timestamp.0, stable_hash(&value.payload));
            if let Some(found) =
                amendments.iter().find(|it| (it.written_at, it.payload_hash) == name)
            {
                apply(found, value, revision);
            }
        }
        if live != before {
            self.write_live_values(revision, key, &live, store)?;
        }
        Ok(())
    }
}

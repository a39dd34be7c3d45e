//! Linearizable puts and deletes of one key. With a causal context, they replace only the values that it covers,
//! as eventual writes do. The others remain as siblings.

use quorate_proto::internal::Write;
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{
    Actor, Amendments, Dot, Dots, KeyState, Limits, Update, Value, WriteContext, WriteError,
    WriteSource, follow_touch, log_dot, plan,
};
use quorate_types::{Author, ConflictPolicy, ExpiryClock, Revision, Timestamp};

use super::{ApplyOutcome, ApplyRefusal, Machine, Store};

/// A key's values before a write, and those that the write's client has not seen.
#[derive(Default)]
struct Unseen {
    before: usize,
    values: Vec<(Dot, Value)>,
}

/// The value that a put stores at `revision`.
fn new_value(revision: Revision, write: &Write, expiry: Option<u64>) -> (Dot, Value) {
    let value = Value {
        payload: write.value.clone(),
        timestamp: revision.into(),
        expiry: expiry.map(Timestamp),
        author: Author::NONE,
        attempt: None,
        amendments: Amendments::NONE,
    };
    (log_dot(revision), value)
}

impl Machine {
    /// Empty if the write does not record what its client has seen. `get` reads its key.
    fn unseen(
        &self,
        write: &Write,
        get: impl FnOnce() -> Result<Option<Version>, EngineError>,
    ) -> Result<Unseen, EngineError> {
        // The gateway has validated the dots. Invalid ones are ignored on all replicas alike.
        let seen = (!write.seen.is_empty()).then(|| Dots::from_bytes(&write.seen));
        let Some(Ok(seen)) = seen else { return Ok(Unseen::default()) };
        let mut values = self.current_values(&write.key, get()?)?;
        let before = values.len();
        let seen = quorate_types::causal::with_copies(&seen, values.iter());
        values.retain(|(dot, _)| !seen.contains(*dot));
        Ok(Unseen { before, values })
    }

    /// The values that a put with a context would leave at `revision`, apart from their expiry.
    pub(super) fn try_put(
        &self,
        revision: Revision,
        write: &Write,
        current: Option<Version>,
    ) -> Result<Vec<(Dot, Value)>, EngineError> {
        let mut live = self.unseen(write, || Ok(current))?.values;
        live.push(new_value(revision, write, None));
        live.sort_by_key(|(dot, _)| *dot);
        Ok(live)
    }

    pub(super) fn apply_put(
        &mut self,
        revision: Revision,
        mut write: Write,
        clock: Option<ExpiryClock>,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        if let Some(refusal) = self.check_put(&write, store)? {
            return Ok(ApplyOutcome::Refused(refusal));
        }
        let expiry = self.choose_expiry(revision, &mut write, store)?;
        let mut live = self.unseen(&write, || store.get(&write.key))?.values;
        let now = Timestamp::from(revision);
        let touch = Self::missed_touch(&write.key, Revision(write.read_at), store)?;
        if !write.keeps_unseen || live.is_empty() && touch.is_none() {
            let unseen = live.iter().filter(|(_, value)| value.is_visible(now)).count() as u64;
            self.record_replaced(revision, &write.key, &write.seen);
            self.put_unless_expired(revision, write, expiry, clock, store)?;
            return Ok(ApplyOutcome::Written { deleted: 0, unseen });
        }
        if let Err(error) = self.check_new_sibling(&write, &live, now) {
            return Ok(ApplyOutcome::Refused(ApplyRefusal::InvalidUpdate(Box::new(error))));
        }
        self.record_replaced(revision, &write.key, &write.seen);
        self.leases.record_write(&write);
        let (dot, mut value) = new_value(revision, &write, expiry);
        if let Some(touch) = touch {
            follow_touch(&mut value, touch);
        }
        live.push((dot, value));
        live.sort_by_key(|(dot, _)| *dot);
        self.drop_ended(&mut live, clock);
        self.write_live_values(revision, write.key, &live, store)?;
        Ok(ApplyOutcome::Written { deleted: 0, unseen: 0 })
    }

    /// Checks that the value of `write` may join the values in `kept`.
    fn check_new_sibling(
        &self,
        write: &Write,
        kept: &[(Dot, Value)],
        now: Timestamp,
    ) -> Result<(), WriteError> {
        let has_lease = write.lease != 0 || self.leases.lease_of(&write.key).is_some();
        if has_lease && kept.iter().any(|(dot, _)| dot.actor == Actor::LOG) {
            return Err(WriteError::LeasedSibling);
        }
        // The limits are those of an eventual put that replaces nothing.
        let seen = WriteContext::Client(&Dots::new());
        let source =
            WriteSource { seen, actor: Actor::LOG, fold_floor: 0, now, lead: Default::default() };
        let (state, put) =
            (KeyState::new(kept.to_vec(), Dots::new()), Update::Put(write.value.clone()));
        plan(ConflictPolicy::Siblings, &Limits::default(), &state, source, &put).map(drop)
    }

    /// The outcome counts the key as deleted only if no value is left. A tombstone is later than all committed values, so
    /// it leaves none.
    pub(super) fn apply_delete(
        &mut self,
        revision: Revision,
        write: Write,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let kept = if write.keeps_unseen && !self.options.keeps_tombstones {
            self.unseen(&write, || store.get(&write.key))?
        } else {
            Unseen::default()
        };
        self.record_replaced(revision, &write.key, &write.seen);
        let mut deleted = 0;
        if kept.values.is_empty() {
            self.record_delete(revision, &write.key);
            deleted = u64::from(self.remove(revision, write.key, store)?);
        } else if kept.values.len() < kept.before {
            self.write_live_values(revision, write.key, &kept.values, store)?;
        }
        Ok(ApplyOutcome::Written { deleted, unseen: 0 })
    }
}

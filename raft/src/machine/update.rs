//! Applies `Update` entries: linearizable updates of counters, sets and maps, and the attempts of ladders. The
//! rules are in [`quorate_types::causal::CommittedState::write`].

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::changes;
use quorate_proto::internal::Update;
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{
    Delta, Dot, Dots, LadderDeltas, LogWrite, Part, Update as Change, Value, has_value,
};
use quorate_types::{ExpiryClock, Revision, Timestamp};

use super::{ApplyOutcome, ApplyRefusal, Machine, Results, Store};

use super::causal::report_attempts;

impl Machine {
    /// Applies an update. Its log dots start at `first`, so it can raise the entry's revision.
    pub(super) fn update(
        &mut self,
        first: Revision,
        update: Update,
        clock: Option<ExpiryClock>,
        results: Results,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        if update.change.is_none() {
            return self.overwrite(first, update, clock, results, store);
        }
        // The gateway has validated the entry. An invalid one is ignored on all replicas alike.
        let Some(write) = decode(&update, first) else {
            return Ok(ApplyOutcome::Nothing);
        };
        let now = ExpiryClock { now: first.into(), lead: write.lead };
        let key = update.key;
        let before = self.values_or_tombstone(&key, store.get(&key)?)?;
        let whole_key = matches!(write.update, Change::Put(_) | Change::Delete)
            .then(|| self.causal.seen(Revision(first.0 - 1), &key));
        let mut after = match self.causal.write(first, &key, before.clone(), write) {
            Ok(after) => after,
            Err(error) => {
                return Ok(ApplyOutcome::Refused(ApplyRefusal::InvalidUpdate(Box::new(error))));
            }
        };
        let dots: Vec<_> = before.iter().map(|(dot, _)| *dot).collect();
        report_attempts(&key, &dots, &after.live, after.is_linearizable, store);
        self.apply_lifetimes(&key, &mut after.live, clock, store)?;
        self.last_revision = after.revision;
        self.last_change = after.revision;
        let context = (whole_key.is_none() && matches!(results, Results::Wanted))
            .then(|| Box::new(self.causal.seen(after.revision, &key)));
        if after.live != before {
            // A lease covers only the put that attached it.
            if !before.first().is_some_and(|leased| after.live.contains(leased)) {
                self.leases.detach(&key);
            }
            self.write_live_values(after.revision, key, &after.live, store)?;
        }
        // An entry with a clock has already left out what has expired.
        let existed = clock.is_some() && has_value(&before)
            || before.iter().any(|(_, value)| value.is_visible(now));
        let gone = before.iter().filter(|(dot, _)| {
            let found = after.live.binary_search_by_key(dot, |(dot, _)| *dot);
            found.is_err()
        });
        let replaced = whole_key.unwrap_or_else(|| {
            gone.filter(|(_, value)| !Part::is_amount(&value.payload))
                .map(|(dot, _)| *dot)
                .collect()
        });
        Ok(ApplyOutcome::Updated {
            is_linearizable: after.is_linearizable,
            replaced: Box::new(replaced),
            context,
            has_deleted_key: existed && !has_value(&after.live),
            live: if matches!(results, Results::Wanted) { after.live } else { Vec::new() },
        })
    }

    /// The values that an update would leave at `revision`. An invalid one leaves the key as it is.
    pub(super) fn try_update(
        &self,
        revision: Revision,
        update: &Update,
        current: Option<Version>,
    ) -> Result<Vec<(Dot, Value)>, EngineError> {
        let key = &update.key;
        let (before, mut causal) =
            (self.values_or_tombstone(key, current)?, self.causal.for_key(key));
        let after = if update.change.is_none() {
            let put = update.deltas.first().and_then(|it| Delta::decode(it).ok());
            put.and_then(|put| causal.overwrite(revision, key, &put))
        } else {
            let write = decode(update, revision);
            write.and_then(|it| Some(causal.write(revision, key, before.clone(), it).ok()?.live))
        };
        Ok(Some(after.unwrap_or(before)).filter(|live| has_value(live)).unwrap_or_default())
    }

    /// Applies the attempt of a put that replaces all values. Like a linearizable put, it reads nothing.
    fn overwrite(
        &mut self,
        revision: Revision,
        update: Update,
        clock: Option<ExpiryClock>,
        results: Results,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let Some(Ok(put)) = update.deltas.first().map(Delta::decode) else {
            return Ok(ApplyOutcome::Nothing);
        };
        let key = update.key;
        let replaced = match results {
            Results::Wanted => self.causal.seen(Revision(revision.0 - 1), &key),
            Results::Unwanted => Dots::new(),
        };
        let mut live = self.causal.overwrite(revision, &key, &put);
        if let Some(live) = &mut live {
            report_attempts(&key, &[], live.iter(), true, store);
            self.apply_lifetimes(&key, live, clock, store)?;
            self.write_live_values(revision, key, live, store)?;
        }
        Ok(ApplyOutcome::Updated {
            is_linearizable: live.is_some(),
            replaced: Box::new(replaced),
            context: None,
            has_deleted_key: false,
            live: live.unwrap_or_default(),
        })
    }
}

fn decode(update: &Update, at: Revision) -> Option<LogWrite> {
    let deltas = |encoded: &[Bytes]| -> Option<Vec<Delta>> {
        encoded.iter().map(|delta| Delta::decode(delta).ok()).collect()
    };
    let ladder = LadderDeltas {
        prerequisites: deltas(&update.prerequisites)?,
        deltas: deltas(&update.deltas)?,
        is_retry: update.is_retry,
    };
    Some(LogWrite {
        policy: update.conflict.parse().ok()?,
        update: changes::from_wire(update.change.as_ref()).ok()?,
        seen: update.seen.as_ref().map(Dots::from_bytes).transpose().ok()?,
        expiry: (update.ttl > 0).then(|| Timestamp(at.0.saturating_add(update.ttl))),
        lead: Duration::from_micros(update.lead),
        ladder: (!ladder.deltas.is_empty()).then_some(ladder),
    })
}

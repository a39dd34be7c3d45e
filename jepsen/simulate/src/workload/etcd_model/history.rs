//! What the clients of the etcd model have observed, and its check against the keyspace's log.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::etcd::etcdserverpb::{TxnRequest, TxnResponse};
use quorate_proto::etcd::mvccpb::event::EventType;
use quorate_proto::etcd::mvccpb::{Event, KeyValue};
use tokio::time::Instant;

use super::store::{Keys, PREFIX, Rows, contains, evaluate};
use crate::situations::Situation;
use crate::world::World;

/// The revision of the first change.
pub(super) const FIRST_REVISION: i64 = 2;

/// The events of one revision.
pub(super) struct Change {
    events: Vec<Event>,
    /// When a watch first delivered them.
    seen: Instant,
}

/// A transaction that has or may have run.
pub(super) struct TxnCall {
    pub(super) request: TxnRequest,
    /// The highest revision that it must see. 0 if it is serializable.
    pub(super) revision_min: i64,
    /// The highest compaction that it must see.
    pub(super) compacted_min: i64,
    /// The revision, and the response without headers. `None` if the outcome is unknown.
    pub(super) outcome: Option<(i64, TxnResponse)>,
}

/// What one watch has delivered.
pub(super) struct WatchCall {
    pub(super) keys: Keys,
    pub(super) start: i64,
    /// It has reported to be complete up to this revision.
    pub(super) through: i64,
    pub(super) events: Vec<Event>,
}

/// What is known of a lease that was granted.
pub(super) struct Lease {
    /// One TTL after the start of its last acknowledged grant or renewal.
    pub(super) alive_until: Instant,
    /// Whether a revocation has been sent.
    pub(super) may_be_revoked: bool,
    /// When a client first learned that it has ended.
    pub(super) ended: Option<Instant>,
}

#[derive(Default)]
pub(super) struct History {
    /// The changes from [`FIRST_REVISION`] on, as watches of all keys have delivered them.
    log: Vec<Change>,
    pub(super) txns: Vec<TxnCall>,
    pub(super) watches: Vec<WatchCall>,
    pub(super) leases: BTreeMap<i64, Lease>,
    /// The highest revision in any response.
    pub(super) revision: i64,
    /// The highest compaction that has been acknowledged.
    pub(super) compacted: i64,
    /// The highest compaction that has been sent.
    pub(super) compacted_max: i64,
}

/// The row of an event. For a deletion, it has only the key and the revision.
pub(super) fn row_of(event: &Event) -> &KeyValue {
    event.kv.as_ref().expect("every event has a row")
}

impl History {
    /// The first revision that the log lacks.
    pub(super) fn log_end(&self) -> i64 {
        FIRST_REVISION + self.log.len() as i64
    }

    /// Adds those events of a watch of all keys that continue the log.
    pub(super) fn extend_log(&mut self, events: &[Event]) {
        for events in events.chunk_by(|a, b| row_of(a).mod_revision == row_of(b).mod_revision) {
            if row_of(&events[0]).mod_revision == self.log_end() {
                self.log.push(Change { events: events.to_vec(), seen: Instant::now() });
            }
        }
    }

    /// Returns the first violation. Calls beyond the end of the log are not checked.
    pub(super) fn check(&self, world: &World) -> Result<(), String> {
        let states = self.states()?;
        let acknowledged = self.check_responses(&states)?;
        let mut ended: BTreeMap<i64, Instant> =
            self.leases.iter().filter_map(|(id, it)| Some((*id, it.ended?))).collect();
        let (mut emptied, mut values) = (BTreeSet::new(), BTreeSet::new());
        for (change, revision) in self.log.iter().zip(FIRST_REVISION..) {
            let (before, after) = (&states[..revision as usize], &states[revision as usize]);
            let mut written = after.values().filter(|row| row.mod_revision == revision);
            if let Some(row) = written.next()
                && (!values.insert(&row.value) || emptied.contains(&row.lease))
            {
                return Err(format!("{row:?} was applied twice, or after its lease had ended"));
            }
            if before.last() == Some(after) || acknowledged.contains(&revision) {
                continue;
            }
            let mut unknown = self.txns.iter().filter(|it| it.outcome.is_none());
            if unknown.any(|it| {
                it.revision_min < revision && evaluate(&it.request, before).rows == *after
            }) {
                world.reach(Situation::EtcdOutcomeFound);
                continue;
            }
            let mut rows = before[before.len() - 1].clone();
            let deleted = rows.values().filter(|row| !after.contains_key(&row.key));
            let leases = BTreeSet::from_iter(deleted.map(|row| row.lease).filter(|id| *id != 0));
            rows.retain(|_, row| !leases.contains(&row.lease));
            if rows != *after {
                return Err(format!("no call or lease explains the events {:?}", change.events));
            }
            world.reach(Situation::EtcdLeaseEnded);
            for id in leases {
                ended.entry(id).and_modify(|it| *it = change.seen.min(*it)).or_insert(change.seen);
                emptied.insert(id);
            }
        }
        for (id, time) in ended {
            let lease = &self.leases[&id];
            if !lease.may_be_revoked && time < lease.alive_until {
                return Err(format!("lease {id} expired {:?} early", lease.alive_until - time));
            }
        }
        self.watches.iter().try_for_each(|watch| self.check_watch(watch, &states))
    }

    /// The model's rows at each revision from 0 on.
    fn states(&self) -> Result<Vec<Rows>, String> {
        let mut states = vec![Rows::new(); FIRST_REVISION as usize];
        for change in &self.log {
            let mut rows = states[states.len() - 1].clone();
            for event in change.events.iter().filter(|it| is_modeled(it)) {
                let row = row_of(event);
                if event.r#type() == EventType::Put {
                    rows.insert(row.key.clone(), row.clone());
                } else if rows.remove(&row.key).is_none() {
                    return Err(format!("the log deletes a missing key: {event:?}"));
                }
            }
            states.push(rows);
        }
        Ok(states)
    }

    /// Replays each transaction at the revision of its response. Returns the revisions that they wrote.
    fn check_responses(&self, states: &[Rows]) -> Result<BTreeSet<i64>, String> {
        let mut written = BTreeSet::new();
        for call in &self.txns {
            let Some((revision, response)) =
                call.outcome.as_ref().filter(|it| it.0 < self.log_end())
            else {
                continue;
            };
            let at = *revision as usize;
            // A transaction that changes nothing reports the revision that it has read.
            let explains = |read: usize| {
                let result = evaluate(&call.request, &states[..=read]);
                result.response == *response
                    && result.rows == states[at]
                    && (result.rows == states[read]) == (read == at)
                    && read as i64 >= call.revision_min
                    && result.oldest_read.is_none_or(|it| it >= call.compacted_min)
            };
            if !(explains(at) || at > 0 && explains(at - 1) && written.insert(*revision)) {
                return Err(format!(
                    "wrong response at revision {revision}, after revision {} and compaction {} were \
                     acknowledged: {:?} returned {response:?} on {:?}",
                    call.revision_min, call.compacted_min, call.request, states[at]
                ));
            }
        }
        Ok(written)
    }

    fn check_watch(&self, watch: &WatchCall, states: &[Rows]) -> Result<(), String> {
        let Keys { key, range_end } = &watch.keys;
        let through = watch.through.min(self.log_end() - 1);
        let revisions = watch.start.max(FIRST_REVISION)..=through;
        let logged = revisions.flat_map(|it| &self.log[(it - FIRST_REVISION) as usize].events);
        let logged = logged.filter(|it| contains(key, range_end, &row_of(it).key));
        let delivered = || watch.events.iter().filter(|it| row_of(it).mod_revision <= through);
        if !delivered().map(|it| (it.r#type, &it.kv)).eq(logged.map(|it| (it.r#type, &it.kv))) {
            return Err(format!(
                "a watch of {:?} from {} through {through} differs from the log: {:?}",
                watch.keys, watch.start, watch.events
            ));
        }
        for event in delivered().filter(|it| is_modeled(it)) {
            let KeyValue { key, mod_revision, .. } = row_of(event);
            let may_be_compacted = event.prev_kv.is_none() && *mod_revision <= self.compacted_max;
            if !may_be_compacted
                && event.prev_kv.as_ref() != states[*mod_revision as usize - 1].get(key)
            {
                return Err(format!("an event has the wrong previous value: {event:?}"));
            }
        }
        Ok(())
    }
}

fn is_modeled(event: &Event) -> bool {
    row_of(event).key.starts_with(PREFIX.as_bytes())
}

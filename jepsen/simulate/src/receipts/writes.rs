//! Checks what the receipt of a put or delete says about its fallback and its siblings.

use std::time::Duration;

use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::{ConflictPolicy, NodeId, RangeId, encode_key};

use super::Exchange;
use crate::node::node_index;
use crate::world::World;

/// A request of at least this duration has waited for the log, and leaves a reachable primary time to respond to a read.
const LOG_WAIT: Duration = Duration::from_millis(450);
/// How long a range's replicas may still be filled or copied after it has changed.
const CHANGE_TIME: Duration = Duration::from_secs(5);
/// How long a node may take to notice that a peer has returned.
const DETECTION_TIME: Duration = Duration::from_millis(500);

impl World {
    /// A write must not blame the primaries for a log that did not respond, if a majority of them was prompt. Between
    /// regions, the time that is left for a read can be too short.
    pub(super) fn check_primaries_fallback(
        &self,
        exchange: &Exchange<'_>,
        receipt: &v1::Receipt,
    ) -> Result<(), String> {
        let elapsed = exchange.first_started().elapsed();
        if receipt.fallback != "primaries"
            || exchange.written_key().is_none()
            || receipt.replayed
            || receipt.role() != v1::Role::Primary
            || !receipt.stand_ins.is_empty()
            || receipt.replicas.len() * 2 <= self.replicas_of(receipt).len()
            || receipt.level.is_some_and(|it| it.copies() == v1::Copies::All)
            || elapsed < LOG_WAIT
            || self.plan.settings.has_regions
            || self.has_changed(RangeId(receipt.range), elapsed + CHANGE_TIME)
        {
            return Ok(());
        }
        let nodes = Vec::from_iter(receipt.replicas.iter().map(|id| node_index(NodeId(*id))));
        if self.had_slow_link(&nodes, elapsed + DETECTION_TIME) {
            return Ok(());
        }
        // A primary that is still receiving its data takes entries, but responds to no read.
        let is_filling = nodes.iter().any(|at| {
            let process = self.process(*at);
            process.is_some_and(|it| !it.eventual.is_filled(RangeId(receipt.range)))
        });
        let truth = self.truth.lock();
        if is_filling || truth.is_degraded() || truth.stable_for() < elapsed + DETECTION_TIME {
            return Ok(());
        }
        Err(format!("fallback `primaries`, although nodes {:?} were prompt", receipt.replicas))
    }

    /// A committed put with a context must report a sibling that the log had before it began, and still has.
    pub(super) fn check_reported_siblings(
        &self,
        exchange: &Exchange<'_>,
        receipt: &v1::Receipt,
    ) -> Result<(), String> {
        let Request::Put(put) = exchange.request else { return Ok(()) };
        let is_plain = !receipt.tentative && !receipt.replayed && receipt.fallback.is_empty();
        if put.context.is_none() || receipt.siblings > 0 || !is_plain || put.ttl_ms > 0 {
            return Ok(());
        }
        let Some(process) = self.process(node_index(NodeId(receipt.node))) else { return Ok(()) };
        let catalog = process.raft.catalog();
        let keyspace = catalog.keyspace(&put.keyspace);
        let Some(keyspace) = keyspace.filter(|it| it.options.conflict == ConflictPolicy::Siblings)
        else {
            return Ok(());
        };
        let key = encode_key(keyspace.id, &keyspace.options.partitioning, &put.key);
        let range = RangeId(receipt.range);
        let groups = self.all().filter_map(|at| self.group(at, range));
        let newest = groups.max_by_key(|it| it.applied().index);
        let Some(Ok(committed)) = newest.map(|it| it.committed(&key)) else { return Ok(()) };
        let is_live = |value: &[u8]| {
            committed.state.live().any(|(_, it)| it.payload == value && it.expiry.is_none())
        };
        let ledger = self.ledger.lock();
        let writes = ledger.0.get(&put.keyspace).and_then(|it| it.writes.get(&put.key));
        let has_sibling = writes.into_iter().flatten().any(|it| {
            it.is_committed
                && it.acknowledged.is_some_and(|at| at < exchange.first_started())
                && it.value.as_ref().is_some_and(|value| *value != put.value && is_live(value))
        });
        // An uncommitted write may have replaced it.
        let is_tentative = process.eventual.is_tentative(range, &key).unwrap_or(true);
        if has_sibling && is_live(&put.value) && !is_tentative {
            return Err("siblings: none reported, but the log has an earlier value".to_owned());
        }
        Ok(())
    }
}

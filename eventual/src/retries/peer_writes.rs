//! The recent writes that this node has received from their coordinators or replayed from its WAL, by request ID. A
//! client that lost a response retries at any node, which then replicates the same deltas instead of making a second write.
//!
//! The table is in memory and bounded. `search` handles a retry that is not found here.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use prost::Message;
use quorate_proto::internal::{Store, WriteIdentity};
use quorate_types::RangeId;
use tracing_mutex::parkinglot::Mutex;

use crate::dependencies::RangePlacement;

/// Most writes in the table.
const WRITES_MAX: usize = 65_536;
/// Most bytes of writes in the table.
const BYTES_MAX: usize = 16 << 20;

/// The writes of all ranges. The oldest are evicted first.
#[derive(Default)]
pub(crate) struct PeerWrites(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// Writes are encoded, so that they do not keep the messages that carried them in memory.
    writes: HashMap<WriteIdentity, (RangeId, Bytes)>,
    order: VecDeque<WriteIdentity>,
    bytes: usize,
}

impl PeerWrites {
    /// Records those of a range's writes that have an identity.
    pub(crate) fn record<'a>(&self, range: RangeId, stores: impl IntoIterator<Item = &'a Store>) {
        let table = &mut *self.0.lock();
        for store in stores {
            let Some(identity) = store.identity else {
                continue;
            };
            if let Entry::Vacant(entry) = table.writes.entry(identity) {
                table.bytes += entry.insert((range, store.encode_to_vec().into())).1.len();
                table.order.push_back(identity);
            }
            while (table.order.len() > WRITES_MAX || table.bytes > BYTES_MAX)
                && let Some(oldest) = table.order.pop_front()
            {
                table.bytes -= table.writes.remove(&oldest).map_or(0, |(_, store)| store.len());
            }
        }
    }

    /// An earlier attempt of a write of `key`, if its dots are valid in `range`.
    pub(crate) fn find(
        &self,
        range: RangeId,
        placement: &RangePlacement,
        key: &[u8],
        identity: WriteIdentity,
    ) -> Option<Store> {
        let (issuer, encoded) = self.0.lock().writes.get(&identity)?.clone();
        let is_valid = issuer == range || placement.ancestors.contains(&issuer);
        Store::decode(encoded).ok().filter(|store| is_valid && store.key == key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_writes_evict_the_oldest() {
        let writes = PeerWrites::default();
        for sequence in 1..=20 {
            let store = Store {
                identity: Some(WriteIdentity { client: 1, sequence, digest: 1 }),
                deltas: vec![vec![0; 1 << 20].into()],
                ..Store::default()
            };
            writes.record(RangeId(1), [&store, &store]);
        }
        let table = writes.0.lock();
        assert_eq!((table.writes.len(), table.order[0].sequence), (15, 6));
    }
}

//! Reads that the clients of the other workloads than the model make between their own calls. They are not part of any history:
//! their receipts are checked against the ledger.

use quorate_proto::v1::{self, pipeline_request::Request};

use super::Client;
use crate::request::Level;
use crate::situations::Situation;

/// Gets choose among the keys of this many latest writes.
const RECENT_WRITES: u64 = 30;

/// A linearizable scan of one row. The first page determines a scan's revision, which is all that the check needs.
pub(crate) fn first_page_request(keyspace: &str) -> Request {
    Request::Scan(v1::ScanRequest {
        keyspace: keyspace.to_owned(),
        keys_only: true,
        limit: 1,
        consistency: Level::Linearizable.to_proto(),
        ..v1::ScanRequest::default()
    })
}

impl Client {
    pub(super) async fn observe(&mut self) {
        let keyspace = self.keyspace();
        let writes_ago = self.rng.below(RECENT_WRITES) as usize;
        let key = self.world.ledger.lock().recent_key(keyspace, writes_ago);
        let Some(key) = key.filter(|_| self.shared.recorder.workload().mode() != "eventual") else {
            return;
        };
        let level = match self.rng.below(4) {
            0 => return self.observe_scan().await,
            1 => Level::Stale,
            _ => Level::Bounded { staleness_ms: 400 + self.rng.below(1_600) as u32 },
        };
        self.send(Request::Get(v1::GetRequest {
            keyspace: keyspace.to_owned(),
            key,
            consistency: level.to_proto(),
            at_revision: 0,
            with_lease: false,
        }))
        .await
        .ok();
    }

    async fn observe_scan(&mut self) {
        let request = first_page_request(self.keyspace());
        if self.send(request).await.is_ok() && self.world.range_count(self.keyspace()) > 1 {
            self.world.reach(Situation::ScanOfSeveralRanges);
        }
    }
}

//! Sequential writes to different ranges during a scan, which must not see a write without the earlier ones.
//! The ledger checks the scan's revision.

use quorate_proto::v1::pipeline_request::Request;

use super::Client;
use super::observer::first_page_request;
use crate::request::{Level, put_request};

const WRITES_PER_SCAN: usize = 4;

impl Client {
    pub(super) async fn write_during_scan(&mut self) {
        let (world, keyspace) = (self.world.clone(), self.keyspace());
        let scan = world.serve(self.node(), self.random_timeout(), first_page_request(keyspace));
        let writes = async {
            for _ in 0..WRITES_PER_SCAN {
                let value = self.value();
                self.send(Request::Put(put_request(keyspace, value, value, Level::Linearizable)))
                    .await
                    .ok();
            }
        };
        let _ = futures::join!(scan, writes);
    }
}

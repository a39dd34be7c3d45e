//! The fence workload: eventual writes to a quorum of primaries, followed by fenced reads at random nodes,
//! which must see the write. Each key is written once, so it is a linearizable register.

use quorate_proto::v1::Copies;
use serde_json::json;

use super::{Client, to_completion};
use crate::history::CallOutcome;
use crate::request::{Level, Write};

/// Number of times that a writer reads its key after the write.
const READS: usize = 2;
/// Other clients read among this many of the newest keys.
const RECENT_KEYS: u64 = 6;

impl Client {
    pub(super) async fn fence(&mut self) {
        if self.rng.percent(40) {
            let back = self.rng.below(RECENT_KEYS) as i64;
            let key = (self.keys.newest() - back).max(0);
            return self.read("read", key, Level::Fenced).await;
        }
        let key = self.keys.value();
        let (at, timeout) = (self.node(), self.random_timeout());
        let call = self.call("write", key, json!(key));
        let write = Write {
            keyspace: self.recorder.workload().keyspace(),
            key,
            value: Some(key),
            level: Level::Eventual {
                copies: Copies::Quorum,
                strict: true,
            },
            context: None,
            request_id: Some(self.next_request_id(at)),
        };
        let written = self.world.write(at, write, timeout).await;
        let (end, value) = to_completion(&written, |()| json!(key));
        self.end(&call, end, &value);
        if end == CallOutcome::Ok {
            for _ in 0..READS {
                self.read("read", key, Level::Fenced).await;
            }
        }
    }
}

//! The fence workload: eventual writes to a quorum of primaries, followed by fenced reads at random nodes,
//! which must see the write. Each key is written once, so it is a linearizable register.

use quorate_proto::v1::Copies;
use serde_json::json;

use super::{Client, told};
use crate::ask::{Level, Write};
use crate::history::End;

/// Number of times that a writer reads its key after the write.
const READS: usize = 2;
/// Other clients read among this many of the newest keys.
const RECENT_KEYS: u64 = 6;

impl Client {
    pub(super) async fn fence(&mut self) {
        if self.dice.percent(40) {
            let back = self.dice.below(RECENT_KEYS) as i64;
            let key = (self.keys.newest() - back).max(0);
            return self.read("read", key, Level::Fenced).await;
        }
        let key = self.keys.value();
        let (at, within) = (self.node(), self.within());
        let call = self.call("write", key, json!(key));
        let write = Write {
            keyspace: self.tape.work().keyspace(),
            key,
            value: Some(key),
            level: Level::Eventual {
                copies: Copies::Quorum,
                strict: true,
            },
            context: None,
            name: Some(self.next_name(at)),
        };
        let written = self.world.write(at, write, within).await;
        let (end, value) = told(&written, |()| json!(key));
        self.end(&call, end, &value);
        if end == End::Ok {
            for _ in 0..READS {
                self.read("read", key, Level::Fenced).await;
            }
        }
    }
}

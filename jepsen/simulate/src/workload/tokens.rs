//! Workloads with session tokens: sessions that overwrite each other's keys, and `await`.

use quorate_client::SESSION_BEGIN;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};

use super::{Client, scattered};
use crate::node::node_id;
use crate::request::{Level, decode_value, encode_key, get_request, put_request};
use crate::situations::Situation;

/// Each key is written twice, by any sessions. Its second write comes this many writes after the first.
const OVERWRITE_DISTANCE: i64 = 6;
const WRITES_PER_TURN: usize = 4;
/// Clients split the keyspace until it has this many ranges.
const RANGES_MAX: usize = 3;

impl Client {
    pub(super) fn with_token(&self, level: Level) -> Option<v1::Consistency> {
        let session_token = self.token.clone();
        level.to_proto().map(|consistency| v1::Consistency { session_token, ..consistency })
    }

    pub(super) fn update_token(&mut self, receipt: Option<v1::Receipt>) {
        self.token = receipt.unwrap_or_default().session_token;
    }

    /// Writes several keys. Splits a range while some node is unreachable, so that sessions later bring that node
    /// tokens of ranges that it does not know.
    pub(super) async fn use_session(&mut self) {
        for _ in 0..WRITES_PER_TURN {
            self.overwrite().await;
        }
        let (world, at) = (self.world.clone(), self.node());
        let Some(process) = world.process(at) else {
            return;
        };
        let unreachable = world.all().filter(|it| !process.raft.is_routable(node_id(*it))).count();
        let ranges =
            process.raft.catalog().keyspace(self.keyspace()).map_or(0, |it| it.ranges.len());
        if (1..world.len().div_ceil(2)).contains(&unreachable) && ranges < RANGES_MAX {
            let key = encode_key(scattered(self.shared.keys.newest()));
            world.request_split(process, self.keyspace(), key).await;
        }
    }

    /// Writes or deletes a key without reading it. Keys get few writes, so the ledger can tell whether one may
    /// replace another.
    async fn overwrite(&mut self) {
        let value = self.value();
        // Only the token of a short session lists its writes exactly.
        if self.rng.percent(10) {
            self.token = SESSION_BEGIN;
        }
        let key =
            value / (2 * OVERWRITE_DISTANCE) * OVERWRITE_DISTANCE + value % OVERWRITE_DISTANCE;
        let at = self.node();
        let lacks_majority = self
            .world
            .process(at)
            .is_some_and(|it| it.gateway.admin().check_linearizable().is_err());
        let level = if lacks_majority && !self.world.plan.corrupts_data() {
            Level::ONE
        } else if self.rng.percent(50) {
            Level::Linearizable
        } else {
            self.eventual()
        };
        if self.rng.percent(90) {
            self.put_in_session(at, scattered(key), value, level).await;
            return;
        }
        let request = Request::Delete(v1::DeleteRequest {
            keyspace: self.keyspace().to_owned(),
            key: encode_key(scattered(key)),
            consistency: self.with_token(level),
            ..v1::DeleteRequest::default()
        });
        if let Ok(Response::Delete(done)) = self.send_to(at, request).await {
            self.update_token(done.receipt);
        }
    }

    async fn put_in_session(
        &mut self,
        at: usize,
        key: i64,
        value: i64,
        level: Level,
    ) -> Option<()> {
        let request = Request::Put(v1::PutRequest {
            consistency: self.with_token(level),
            ..put_request(self.keyspace(), key, value, level)
        });
        let Ok(Response::Put(done)) = self.send_to(at, request).await else {
            return None;
        };
        self.update_token(done.receipt);
        Some(())
    }

    /// Writes a new key at an eventual level and awaits it. Every primary must then have committed it.
    pub(super) async fn await_write(&mut self) -> Option<()> {
        let (value, level) = (self.value(), self.eventual());
        let (at, key) = (self.node(), scattered(value));
        self.put_in_session(at, key, value, level).await?;
        let request = Request::AwaitConverged(v1::AwaitConvergedRequest {
            keyspace: self.keyspace().to_owned(),
            session_token: self.token.clone(),
            ..v1::AwaitConvergedRequest::default()
        });
        self.send(request).await.ok()?;
        // A restarted replica shows older committed state until it learns the commit index.
        for level in [Level::ONE, Level::Linearizable] {
            for at in self.world.all() {
                // A node that has missed a move may still act as a primary.
                if level == Level::ONE && self.world.has_old_catalog(at) {
                    continue;
                }
                let get = Request::Get(get_request(self.keyspace(), key, level));
                let Ok(Response::Get(got)) = self.send_to(at, get).await else {
                    continue;
                };
                let entries = got.entry.iter().chain(&got.siblings);
                let values = Vec::from_iter(entries.map(|entry| decode_value(&entry.value)));
                if values != [value] {
                    self.report(format!(
                        "unconverged key-{key}: {level} at node {} returns {values:?} after await",
                        at + 1,
                    ));
                }
            }
        }
        self.world.reach(Situation::WriteAwaited);
        Some(())
    }
}

//! The prefix delete workload: writes keys under a new prefix and one key just after it, and deletes the
//! prefix. The count must be exact, and only the key after the prefix may remain.

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};

use super::{Client, scattered};
use crate::request::{Level, put_request};
use crate::situations::Situation;

const KEYS_MAX: u64 = 6;

impl Client {
    pub(super) async fn delete_prefix(&mut self) -> Option<()> {
        let (keyspace, value) = (self.keyspace(), self.value());
        let stem = format!("key-{}:", scattered(value));
        // `0` is the byte after `/`.
        let (prefix, neighbour) = (format!("{stem}/"), format!("{stem}0"));
        let count = self.rng.below(KEYS_MAX + 1);
        for key in (0..count).map(|it| format!("{prefix}{it}")).chain([neighbour.clone()]) {
            let put = v1::PutRequest {
                key: key.into(),
                ..put_request(keyspace, 0, value, Level::Linearizable)
            };
            self.send(Request::Put(put)).await.ok()?;
        }
        let (mut deleted, mut steps, mut page_token) = (0, 0, Bytes::new());
        while steps == 0 || !page_token.is_empty() {
            let request = Request::Delete(v1::DeleteRequest {
                keyspace: keyspace.to_owned(),
                key: prefix.clone().into(),
                prefix: true,
                page_token,
                consistency: Level::Linearizable.to_proto(),
                ..v1::DeleteRequest::default()
            });
            let Ok(Response::Delete(step)) = self.send(request).await else {
                return None;
            };
            (deleted, steps, page_token) =
                (deleted + step.deleted, steps + 1, step.next_page_token);
        }
        // A step that ends early cannot count the keys of a range whose response was lost.
        if deleted > count || steps == 1 && deleted < count {
            self.report(format!("miscounted {prefix}: {deleted} keys reported, {count} written"));
        }
        self.world.reach(Situation::DeleteCounted);
        let rows = self.scan(&stem).await?;
        let left: Vec<&Bytes> = rows.iter().map(|row| &row.key).collect();
        if left != [neighbour.as_bytes()] {
            self.report(format!("wrong keys after deleting {prefix}: {left:?}"));
        }
        Some(())
    }
}

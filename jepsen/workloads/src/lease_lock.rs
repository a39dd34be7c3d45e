//! Tests the client library's lock, a key attached to its holder's lease. The lock protects a list in
//! another key: the holder reads the list and writes it back with one more element. Some holders stall
//! past their lease, like a paused process. The lease expires, the next holder proceeds, and the
//! stalled holder then sends its write. The write checks the fencing token. The negative control omits
//! that check, and loses acknowledged elements.

use std::time::Duration;

use async_trait::async_trait;
use quorate_client::{Client, ClientError, Fence, Fenced, WriteOptions};
use quorate_jepsen::{Model, Options};
use serde_json::json;

use super::Workload;
use super::keys::Keys;
use super::lock::{LIST, list, read, set_without_stale_reads};
use crate::caller::{Caller, Invocation, Response};

const RANDOM_NODE_PERCENT: usize = 15;
const LOCK: &str = "lease-lock";
/// The minimum lease TTL.
const TTL: Duration = Duration::from_secs(1);
/// Maximum time to wait for the lock.
const WAIT: Duration = Duration::from_millis(500);
/// How long a holder takes between reading and writing.
const THINK_TIME: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(20));
/// How long a stalled holder takes, and the percentage that stall. A lease that is not renewed can
/// outlive its TTL by up to two seconds.
const STALL_TIME: (Duration, Duration) =
    (Duration::from_millis(1_200), Duration::from_millis(3_000));
const STALL_PERCENT: usize = 10;

/// The `lease-lock` workload.
pub(super) struct LeaseLock {
    fenced: bool,
    keys: Keys,
}

impl LeaseLock {
    pub(super) fn new(fenced: bool) -> Self {
        Self {
            fenced,
            keys: Keys::new(1, u64::MAX),
        }
    }

    /// Appends an element to the list with a read and a write, as the lock's holder.
    async fn add(
        &self,
        client: &Client,
        fence: &Fence,
        element: i64,
        think_time: Duration,
    ) -> Result<Response<()>, ClientError> {
        let response = match client.get(LIST).await {
            Ok(response) => response,
            Err(error) => return Ok(Response::ReadFailed(error)),
        };
        let mut list = response.entry.as_ref().map(list).unwrap_or_default();
        list.push(element);
        tokio::time::sleep(think_time).await;
        let text = json!(list).to_string();
        if !self.fenced {
            client.put_with(LIST, text, WriteOptions::default()).await?;
            return Ok(Response::Done(json!(element), ()));
        }
        let put = client.put_fenced(fence, LIST, text, WriteOptions::default());
        Ok(match put.await? {
            Fenced::Done { .. } => Response::Done(json!(element), ()),
            Fenced::MovedOn { .. } => Response::Refused,
        })
    }
}

#[async_trait]
impl Workload for LeaseLock {
    async fn step(&self, caller: &mut Caller) {
        if caller.random.percent(10) {
            return read(caller, RANDOM_NODE_PERCENT).await;
        }
        let client = caller.client(RANDOM_NODE_PERCENT);
        // Without the lock, there is nothing to record.
        let Ok(Some(guard)) = client.lock(LOCK, "a caller", TTL, WAIT).await else {
            return;
        };
        let fence = guard.fence.clone();
        let element = self.keys.value();
        let invocation = Invocation {
            f: "add",
            key: None,
            value: json!(element),
        };
        let stalls = caller.random.percent(STALL_PERCENT);
        let (kept, (min, max)) = if stalls {
            // A paused process does not renew its lease, so let it expire.
            drop(guard);
            (None, STALL_TIME)
        } else {
            (Some(guard), THINK_TIME)
        };
        let think_time = caller.random.between(min, max);
        let add = self.add(&client, &fence, element, think_time);
        caller.call(invocation, add).await;
        if let Some(guard) = kept {
            // If the unlock fails, the lock is released when its lease expires.
            let _ = guard.unlock().await;
        }
    }

    async fn finish(&self, caller: &mut Caller) {
        read(caller, RANDOM_NODE_PERCENT).await;
    }

    fn model(&self) -> (Model, Options) {
        set_without_stale_reads()
    }
}

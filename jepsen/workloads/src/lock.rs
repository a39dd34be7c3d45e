//! A lock built on compare-and-set, with a lease that clients time with their own clock. It protects a
//! list in another key: the holder reads the list and writes it back with one more element. A holder
//! that stalls past its lease does not know that it has lost the lock, so the write checks a fencing
//! token, the lock's revision. The negative control omits that check, and loses acknowledged elements.

use std::time::{Duration, Instant};

use async_trait::async_trait;
use quorate_client::{
    CasOutcome, Client, ClientError, Entry, Expect, Operation, Txn, WriteOptions,
};
use quorate_jepsen::{Model, Options};
use quorate_types::Revision;
use serde_json::{Value as Json, json};

use super::Workload;
use super::keys::Keys;
use crate::caller::{Caller, Invocation, Response};

const RANDOM_NODE_PERCENT: usize = 15;
const LOCK: &str = "lock";
pub(super) const LIST: &str = "lock/list";
/// The lease duration, which is shorter than a call can hang.
const LEASE: Duration = Duration::from_millis(400);
/// How long a holder takes between reading and writing.
const THINK_TIME: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(20));
/// How long a stalled holder takes, as in a GC pause, and the percentage that stall.
const STALL_TIME: (Duration, Duration) = (Duration::from_millis(450), Duration::from_millis(1200));
const STALL_PERCENT: usize = 6;
/// The value of a free lock. Otherwise the value is the lease's end, in milliseconds since the run started.
const FREE: u64 = 0;

/// The `lock` workload.
pub(super) struct Lock {
    fenced: bool,
    keys: Keys,
    begin: Instant,
}

impl Lock {
    pub(super) fn new(fenced: bool) -> Self {
        Self {
            fenced,
            keys: Keys::new(1, u64::MAX),
            begin: Instant::now(),
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.begin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Acquires the lock if it is free or its lease has expired, and returns the fencing token.
    async fn acquire(&self, client: &Client) -> Result<Option<Revision>, ClientError> {
        let entry = client.get(LOCK).await?.entry;
        let until = entry.as_ref().map_or(FREE, until);
        if self.now_ms() < until {
            return Ok(None);
        }
        let expect = entry.map_or(Expect::Absent, |entry| Expect::Revision(entry.revision));
        let until = self.now_ms() + LEASE.as_millis() as u64;
        let set = client.compare_and_set(LOCK, expect, until.to_string(), default_options());
        Ok(match set.await? {
            CasOutcome::Done(written) => Some(written.revision),
            CasOutcome::Refused { .. } => None,
        })
    }

    async fn release(client: &Client, token: Revision) {
        let expect = Expect::Revision(token);
        let set = client.compare_and_set(LOCK, expect, FREE.to_string(), default_options());
        // If the release fails, the lock becomes free when its lease expires.
        let _ = set.await;
    }

    /// Appends an element to the list with a read and a write, as the holder of `token`.
    async fn add(
        &self,
        client: &Client,
        token: Revision,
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
            client.put_with(LIST, text, default_options()).await?;
            return Ok(Response::Done(json!(element), ()));
        }
        let txn = Txn::default()
            .compare(LOCK, Expect::Revision(token))
            .then(Operation::put(LIST, text));
        Ok(if client.txn(txn, default_options()).await?.succeeded {
            Response::Done(json!(element), ())
        } else {
            Response::Refused
        })
    }
}

/// Reads and records the list.
pub(super) async fn read(caller: &mut Caller, random_node_percent: usize) {
    let client = caller.client(random_node_percent);
    let invocation = Invocation {
        f: "read",
        key: None,
        value: Json::Null,
    };
    let read = caller.call(invocation, async {
        let entry = client.get(LIST).await?.entry;
        let list = entry.as_ref().map(list).unwrap_or_default();
        Ok(Response::Done(json!(list), ()))
    });
    read.await;
}

fn default_options() -> WriteOptions {
    WriteOptions::default()
}

fn until(entry: &Entry) -> u64 {
    let text = std::str::from_utf8(&entry.value).unwrap_or_default();
    text.parse().unwrap_or(FREE)
}

pub(super) fn list(entry: &Entry) -> Vec<i64> {
    // Report a corrupt value as an element that was never added.
    serde_json::from_slice(&entry.value).unwrap_or_else(|_| vec![i64::MIN])
}

#[async_trait]
impl Workload for Lock {
    async fn step(&self, caller: &mut Caller) {
        if caller.random.percent(10) {
            return read(caller, RANDOM_NODE_PERCENT).await;
        }
        let client = caller.client(RANDOM_NODE_PERCENT);
        // Without the lock, there is nothing to record.
        let Ok(Some(token)) = self.acquire(&client).await else {
            return;
        };
        let element = self.keys.value();
        let invocation = Invocation {
            f: "add",
            key: None,
            value: json!(element),
        };
        let (min, max) = if caller.random.percent(STALL_PERCENT) {
            STALL_TIME
        } else {
            THINK_TIME
        };
        let think_time = caller.random.between(min, max);
        caller
            .call(invocation, self.add(&client, token, element, think_time))
            .await;
        Self::release(&client, token).await;
    }

    async fn finish(&self, caller: &mut Caller) {
        read(caller, RANDOM_NODE_PERCENT).await;
    }

    fn model(&self) -> (Model, Options) {
        set_without_stale_reads()
    }
}

/// The `set-full` model with linearizable reads: no element may be lost, and no read may be stale.
pub(super) fn set_without_stale_reads() -> (Model, Options) {
    let options = Options {
        consistency: Some("linearizable".to_owned()),
        ..Options::default()
    };
    (Model::SetFull, options)
}

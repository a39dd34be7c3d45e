//! A lock built on compare-and-set, with a lease that clients time with their own clock. It protects a
//! list in another key: the holder reads the list and writes it back with one more element. A holder
//! that stalls past its lease does not know that it has lost the lock, so the write checks a fencing
//! token, the lock's revision. The negative control omits that check, and loses acknowledged elements.

use std::time::Duration;

use async_trait::async_trait;
use quorate_client::{CasOutcome, Client, ClientError, Expect, Fence, Fenced, WriteOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::{Level, Revision};
use serde_json::{Value as Json, json};
use tokio::time::Instant;

use crate::requests::{list, number, problem, read_at, without_read, write_with_any_id};
use crate::set::model_without_stale_reads;
use crate::{Caller, Keys, Response, Workload};

pub(crate) const RANDOM_NODE_PERCENT: usize = 15;
pub(crate) const LOCK: &str = "lock";
const LIST: &str = "list";
/// The lease duration, which is shorter than a call can hang.
const LEASE_MS: i64 = 400;
/// How long a holder takes between reading and writing.
pub(crate) const THINK_TIME: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(30));
/// How long a stalled holder takes, as in a GC pause, and the percentage that stall.
const STALL_TIME: (Duration, Duration) = (Duration::from_millis(450), Duration::from_millis(1200));
const STALL_PERCENT: usize = 6;
/// The value of a free lock. Otherwise the value is the lease's end, in milliseconds since the run started.
const FREE: i64 = 0;

/// The list that a lock protects.
pub struct GuardedList {
    /// Its values are the elements.
    pub keys: Keys,
    /// Whether writes check the fencing token. False in the negative controls.
    pub fenced: bool,
}

async fn fetch_list(client: &Client) -> Result<Vec<i64>, ClientError> {
    let response = client.get_with(LIST, read_at(Level::Linearizable)).await?;
    Ok(response.entry.map(|it| list(&it.value)).unwrap_or_default())
}

impl GuardedList {
    /// Reads and records the list.
    pub(crate) async fn read(&self, caller: &mut Caller) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let read = async { Ok(Response::Done(json!(fetch_list(&client).await?), ())) };
        caller.call("read", None, Json::Null, read).await;
    }

    /// Appends an element as the holder of `token`: reads, pauses for `min` to `max`, and writes.
    pub(crate) async fn add(
        &self,
        caller: &mut Caller,
        client: &Client,
        token: Revision,
        (min, max): (Duration, Duration),
    ) {
        let (element, think_time) = (self.keys.value(), caller.random.between(min, max));
        let options = write_with_any_id(caller, Level::Linearizable);
        let add = caller.call("add", None, json!(element), async {
            let mut list = match fetch_list(client).await {
                Ok(list) => list,
                // Nothing has been written yet, so this is a definite failure.
                Err(error) => return Ok(Response::Failed(problem(&error))),
            };
            list.push(element);
            tokio::time::sleep(think_time).await;
            let (name, text) = (LOCK.into(), json!(list).to_string());
            if !self.fenced {
                client.put_with(LIST, text, options).await?;
                return Ok(Response::Done(json!(element), ()));
            }
            let fence = Fence { name, token };
            let put = client.put_fenced(&fence, LIST, text, options).await?;
            let is_done = matches!(put, Fenced::Done { .. });
            Ok(Response::done_if(is_done, json!(element)))
        });
        add.await;
    }
}

/// The `lock` workload.
pub struct Lock {
    list: GuardedList,
    begin: Instant,
}

/// Sets the lease's end if the lock is as expected, and returns the lock's new revision.
async fn set_lock(client: &Client, expect: Expect, until_ms: i64) -> Option<Revision> {
    let options = without_read(WriteOptions::default());
    let set = client.compare_and_set(LOCK, expect, until_ms.to_string(), options);
    match set.await.ok()? {
        CasOutcome::Done(written) => Some(written.revision),
        CasOutcome::Refused { .. } => None,
    }
}

impl Lock {
    /// Starts the clock of the leases.
    pub fn new(list: GuardedList) -> Self {
        let begin = Instant::now();
        Self { list, begin }
    }

    /// Acquires the lock if it is free or its lease has expired, and returns the fencing token.
    async fn acquire(&self, client: &Client) -> Option<Revision> {
        let entry = client.get(LOCK).await.ok()?.entry;
        let now_ms = self.begin.elapsed().as_millis() as i64;
        if now_ms < entry.as_ref().map_or(FREE, |entry| number(&entry.value)) {
            return None;
        }
        let expect = entry.map_or(Expect::Absent, |entry| Expect::Revision(entry.revision));
        set_lock(client, expect, now_ms + LEASE_MS).await
    }
}

#[async_trait]
impl Workload for Lock {
    async fn step(&self, caller: &mut Caller) {
        if caller.random.percent(10) {
            return self.list.read(caller).await;
        }
        let client = caller.client(RANDOM_NODE_PERCENT);
        // Without the lock, there is nothing to record.
        let Some(token) = self.acquire(&client).await else {
            return;
        };
        let stalls = caller.random.percent(STALL_PERCENT);
        let pause = if stalls { STALL_TIME } else { THINK_TIME };
        self.list.add(caller, &client, token, pause).await;
        // If the release fails, the lock becomes free when its lease expires.
        set_lock(&client, Expect::Revision(token), FREE).await;
    }

    async fn finish(&self, caller: &mut Caller) {
        self.list.read(caller).await;
    }

    fn model(&self) -> (Model, Options) {
        model_without_stale_reads()
    }
}

//! A lock that is a key attached to its holder's lease, as in the client library. It protects a list in
//! another key: the holder reads the list and writes it back with one more element. Some holders stall
//! past their lease, like a paused process. The lease expires, the next holder proceeds, and the
//! stalled holder then sends its write. The write checks the fencing token. The negative control omits
//! that check, and loses acknowledged elements.

use std::time::Duration;

use async_trait::async_trait;
use quorate_client::{Client, Expect, HeldLock, Operation, Txn};
use quorate_jepsen::{Model, Options};
use quorate_types::{LeaseId, Level, Revision};

use crate::lock::{GuardedList, LOCK, RANDOM_NODE_PERCENT, THINK_TIME};
use crate::requests::write_with_any_id;
use crate::set::model_without_stale_reads;
use crate::{Caller, Workload};

/// The minimum lease TTL.
const TTL: Duration = Duration::from_secs(1);
/// Maximum time to wait for the lock.
const WAIT: Duration = Duration::from_millis(500);
/// How long a stalled holder takes, and the percentage that stall. A lease that is not renewed can
/// outlive its TTL by up to two seconds.
const STALL_TIME: (Duration, Duration) = (TTL, Duration::from_secs(3));
const STALL_PERCENT: usize = 10;
const READS_PERCENT: usize = 30;

/// The `lease-lock` workload.
pub struct LeaseLock {
    /// The list that the lock protects.
    pub list: GuardedList,
    /// Whether to acquire the lock with [`Client::lock`], or else with a transaction. A simulation cannot use
    /// the former, whose lease keeper reads the machine's uptime.
    pub uses_library: bool,
}

/// An acquired lock.
struct Holder {
    token: Revision,
    lease: LeaseId,
    /// Renews the lease until it is dropped.
    guard: Option<HeldLock>,
}

impl LeaseLock {
    async fn acquire(&self, caller: &mut Caller, client: &Client) -> Option<Holder> {
        let owner = caller.process.to_string();
        if self.uses_library {
            let guard = client.lock(LOCK, owner, TTL, WAIT).await.ok()??;
            return Some(Holder {
                token: guard.fence.token,
                lease: guard.lease.id,
                guard: Some(guard),
            });
        }
        let lease = client.grant_lease(TTL, None).await.ok()?.id;
        let put =
            Operation::Put { key: LOCK.into(), value: owner.into(), ttl: None, lease: Some(lease) };
        let txn = Txn::default().compare(LOCK, Expect::Absent).then(put);
        let options = write_with_any_id(caller, Level::Linearizable);
        let done = client.txn(txn, options).await.ok()?;
        done.succeeded.then_some(Holder { token: done.revision, lease, guard: None })
    }
}

#[async_trait]
impl Workload for LeaseLock {
    async fn step(&self, caller: &mut Caller) {
        if caller.random.percent(READS_PERCENT) {
            return self.list.read(caller).await;
        }
        let client = caller.client(RANDOM_NODE_PERCENT);
        // Without the lock, there is nothing to record.
        let Some(holder) = self.acquire(caller, &client).await else {
            return;
        };
        let token = holder.token;
        if caller.random.percent(STALL_PERCENT) {
            // A paused process does not renew its lease, so let it expire.
            drop(holder);
            return self.list.add(caller, &client, token, STALL_TIME).await;
        }
        self.list.add(caller, &client, token, THINK_TIME).await;
        // If this fails, the lock is released when its lease expires.
        match holder.guard {
            Some(guard) => _ = guard.unlock().await,
            None => _ = client.revoke_lease(holder.lease).await,
        }
    }

    async fn finish(&self, caller: &mut Caller) {
        self.list.read(caller).await;
    }

    fn model(&self) -> (Model, Options) {
        model_without_stale_reads()
    }
}

//! Locks and fenced writes. A lock is a key that only one client can create, attached to that
//! client's lease. A fenced write is applied only if the lock has not changed hands.
//!
//! A lease alone does not guarantee mutual exclusion. A garbage collection pause or a slow network
//! can delay the holder past the lease's expiry, and its late write could overwrite the next
//! holder's. Only the store being written can prevent that: it checks the **fencing token**, the
//! revision that created the lock's key, and rejects all but the latest holder.

use std::time::Duration;

use bytes::Bytes;
use quorate_types::{Level, Revision};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::client::Client;
use crate::environment;
use crate::error::ClientError;
use crate::leases::{Granted, LeaseKeeper, LeaseLost};
use crate::lock_waiter::{Acquired, LockWaiter, POLL_INTERVAL_WITH_WATCH};
use crate::operation::{Expect, Operation, Txn};
use crate::options::{ReadOptions, WriteOptions};
use crate::response::Receipt;
use crate::watch::WatchOptions;

/// Identifies one acquisition of a lock. Fenced writes are conditional on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fence {
    /// The lock's key.
    pub name: Bytes,
    /// The fencing token: the revision that created the key. It increases with each holder.
    pub token: Revision,
}

/// An acquired lock. It is held while its key is unchanged and its lease is not lost.
#[derive(Debug)]
pub struct HeldLock {
    /// Pass this to writes that must not be applied after another client takes the lock.
    pub fence: Fence,
    /// The lease that the lock's key is attached to.
    pub lease: Granted,
    client: Client,
    keeper: LeaseKeeper,
    key: KeyWatcher,
}

/// The result of a fenced write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fenced {
    /// The lock was still held, and the write was applied.
    Done {
        /// Revision of the write.
        revision: Revision,
        /// How the request was served.
        receipt: Receipt,
    },
    /// The lock was no longer held; nothing was changed.
    MovedOn {
        /// The current fencing token. `None` if the lock is free.
        token: Option<Revision>,
        /// How the request was served.
        receipt: Receipt,
    },
}

impl Client {
    /// Acquires a lock, waiting up to `wait`, which may be [`Duration::MAX`]. Returns `None` if other
    /// clients held it throughout. The lock is the key `name`; `value` identifies the holder to readers of
    /// that key.
    ///
    /// While it waits, the client retries [transient errors](ClientError::is_retryable), and replaces its
    /// lease if that ends.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; a transient error only once `wait` has passed. If the lock was acquired despite
    /// the error, it is released when its lease ends.
    pub async fn lock(
        &self,
        name: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<HeldLock>, ClientError> {
        let name = name.into();
        let waiter = LockWaiter::new(self, name.clone(), value.into(), ttl);
        let Some(Acquired { token, lease, keeper }) = waiter.acquire(wait).await? else {
            return Ok(None);
        };
        let fence = Fence { name, token };
        let key = KeyWatcher::follow(self, &fence);
        Ok(Some(HeldLock { fence, lease, client: self.clone(), keeper, key }))
    }

    /// Writes a key if the lock is still held. The lock and the key may be in different ranges.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn put_fenced(
        &self,
        fence: &Fence,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<Fenced, ClientError> {
        let put = Operation::Put {
            key: key.into(),
            value: value.into(),
            ttl: options.ttl,
            lease: options.lease,
        };
        self.fenced(fence, put, options).await
    }

    /// Deletes a key if the lock is still held. The lock and the key may be in different ranges.
    ///
    /// # Errors
    ///
    /// As [`put_fenced`](Self::put_fenced).
    pub async fn delete_fenced(
        &self,
        fence: &Fence,
        key: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<Fenced, ClientError> {
        self.fenced(fence, Operation::delete(key), options).await
    }

    async fn fenced(
        &self,
        fence: &Fence,
        operation: Operation,
        options: WriteOptions,
    ) -> Result<Fenced, ClientError> {
        let txn = Txn::default()
            .compare(fence.name.clone(), Expect::Revision(fence.token))
            .then(operation)
            .otherwise(Operation::get(fence.name.clone()));
        let done = self.txn(txn, options).await?;
        let (revision, receipt) = (done.revision, done.receipt);
        if done.succeeded {
            return Ok(Fenced::Done { revision, receipt });
        }
        let current = done.results.into_iter().find_map(|result| result.entry);
        let token = current.map(|entry| entry.revision);
        Ok(Fenced::MovedOn { token, receipt })
    }
}

/// Watches the key of a held lock. Other clients can delete or overwrite it while its lease is
/// valid.
#[derive(Debug)]
struct KeyWatcher {
    moved_on: watch::Receiver<bool>,
    task: JoinHandle<()>,
}

impl KeyWatcher {
    fn follow(client: &Client, fence: &Fence) -> Self {
        let (changed_tx, moved_on) = watch::channel(false);
        let (client, fence) = (client.clone(), fence.clone());
        let task = tokio::spawn(async move {
            while !client.has_moved_on(&fence).await {
                tokio::time::sleep(environment::jittered(POLL_INTERVAL_WITH_WATCH)).await;
            }
            changed_tx.send_replace(true);
        });
        Self { moved_on, task }
    }
}

impl Drop for KeyWatcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Client {
    /// Waits until the lock's key is deleted or overwritten, and returns true. Returns false if the
    /// watch fails before any change is seen.
    async fn has_moved_on(&self, fence: &Fence) -> bool {
        // The watch reports later changes, and the read sees earlier ones.
        let mut watch = self.watch(WatchOptions::key(fence.name.clone())).await;
        loop {
            let options =
                ReadOptions { ladder: Some(Level::Linearizable.into()), ..ReadOptions::default() };
            if let Ok(got) = self.get_with(fence.name.clone(), options).await
                && got.entry.map(|entry| entry.revision) != Some(fence.token)
            {
                return true;
            }
            let Ok(watch) = &mut watch else {
                return false;
            };
            match tokio::time::timeout(POLL_INTERVAL_WITH_WATCH, watch.next()).await {
                // A lagging replica may still report events of earlier holders.
                Ok(Ok(event)) if event.entry.revision > fence.token => return true,
                // A silent watch proves nothing: its node may be partitioned.
                Ok(Ok(_)) | Err(_) => {}
                Ok(Err(_)) => return false,
            }
        }
    }
}

impl HeldLock {
    /// Waits until the lock is lost: its lease is lost, or another client has deleted or
    /// overwritten its key ([`has_moved_on`](Self::has_moved_on)).
    pub async fn lost(&mut self) -> LeaseLost {
        tokio::select! {
            reason = self.keeper.lost() => reason,
            Ok(_) = self.key.moved_on.wait_for(|moved_on| *moved_on) => LeaseLost::Over,
        }
    }

    /// Whether the lock's key was observed to be deleted or overwritten.
    pub fn has_moved_on(&self) -> bool {
        *self.key.moved_on.borrow()
    }

    /// Releases the lock immediately.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]. After an error, the lock is released when its lease expires.
    pub async fn unlock(self) -> Result<(), ClientError> {
        self.client.revoke_lease(self.lease.id).await.map(drop)
    }
}

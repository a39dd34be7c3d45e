//! A fixed number of client processes for one node, each replaced when it fails.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::Value as Json;
use tokio::sync::Semaphore;

use super::{ClientConfig, Program, Response};
use crate::process::ProcessGroup;

/// Client processes that start on demand. Clones share them.
#[derive(Clone)]
pub(crate) struct ClientPool {
    config: Arc<ClientConfig>,
    idle: Arc<Mutex<Vec<Program>>>,
    permits: Arc<Semaphore>,
    /// By process ID. Calls do not own these, so dropping the pool also kills the processes that are busy.
    groups: Arc<Mutex<HashMap<Option<u32>, ProcessGroup>>>,
    failures: Arc<AtomicUsize>,
}

impl ClientPool {
    /// Creates a pool that makes at most `size` calls at a time.
    pub(crate) fn new(config: ClientConfig, size: usize) -> Self {
        Self {
            config: Arc::new(config),
            idle: Arc::default(),
            groups: Arc::default(),
            failures: Arc::default(),
            permits: Arc::new(Semaphore::new(size)),
        }
    }

    /// How many processes have exited, timed out or violated the protocol.
    pub(crate) fn failures(&self) -> usize {
        self.failures.load(Ordering::Relaxed)
    }

    /// Makes one call, once a process is free. If the future is dropped, a call that has started runs to
    /// its end, so that the process can be reused.
    pub(crate) async fn call(&self, f: &'static str, key: i64, value: Json) -> Response {
        let permit = self.permits.clone().acquire_owned().await;
        let reused = self.idle.lock().expect("lock is not poisoned").pop();
        let mut program = match reused.map_or_else(|| self.config.start(), Ok) {
            Ok(program) => program,
            Err(error) => return Response::Fail(Some(error.to_string())),
        };
        let id = program.child.id();
        self.groups
            .lock()
            .expect("lock is not poisoned")
            .entry(id)
            .or_insert_with(|| ProcessGroup::of(&program.child));
        let (idle, failures, groups) =
            (self.idle.clone(), self.failures.clone(), Arc::downgrade(&self.groups));
        let call = tokio::spawn(async move {
            let _permit = permit;
            let (response, is_usable) = program.call(f, key, &value).await;
            if is_usable {
                idle.lock().expect("lock is not poisoned").push(program);
            } else if let Some(groups) = groups.upgrade() {
                groups.lock().expect("lock is not poisoned").remove(&id);
                failures.fetch_add(1, Ordering::Relaxed);
            }
            response
        });
        call.await.unwrap_or_else(|error| Response::Info(error.to_string()))
    }
}

//! A fixed number of client processes for one node, each replaced when it fails.

use std::sync::{Arc, Mutex};

use serde_json::Value as Json;
use tokio::sync::Semaphore;

use super::{ClientConfig, Program, Response};

/// Client processes that start on demand. Clones share them.
#[derive(Clone)]
pub(crate) struct ClientPool {
    config: Arc<ClientConfig>,
    idle: Arc<Mutex<Vec<Program>>>,
    permits: Arc<Semaphore>,
}

impl ClientPool {
    /// Creates a pool that makes at most `size` calls at a time.
    pub(crate) fn new(config: ClientConfig, size: usize) -> Self {
        Self {
            config: Arc::new(config),
            idle: Arc::default(),
            permits: Arc::new(Semaphore::new(size)),
        }
    }

    /// Makes one call, once a process is free. If the future is dropped, a call that has started runs to
    /// its end, so that the process can be reused.
    pub(crate) async fn call(&self, f: &'static str, key: i64, value: Json) -> Response {
        let permit = self.permits.clone().acquire_owned().await;
        let Self { config, idle, .. } = self.clone();
        let call = tokio::spawn(async move {
            let _permit = permit;
            let reused = idle.lock().expect("lock is not poisoned").pop();
            let mut program = match reused.map_or_else(|| config.start(), Ok) {
                Ok(program) => program,
                Err(error) => return Response::Fail(Some(error.to_string())),
            };
            let (response, is_usable) = program.call(f, key, &value).await;
            if is_usable {
                idle.lock().expect("lock is not poisoned").push(program);
            }
            response
        });
        call.await
            .unwrap_or_else(|error| Response::Info(error.to_string()))
    }
}

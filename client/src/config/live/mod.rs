//! Live configuration: follows a prefix, takes part in staged rollouts, and reports the program's version and
//! health. `docs/internals/config-protocol.md` defines the protocol.
//!
//! `state` decides which values to run and what to report, `refresh` reads the cluster, and `reporter` writes
//! the report.

mod refresh;
mod reporter;
mod state;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_types::LeaseId;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

pub use self::state::InstanceReport;
use self::state::InstanceState;
use super::layout::{ConfigPrefix, RESERVED};
use crate::cached::{Cached, CachedError, CachedLadder, CachedOptions, CachedState};
use crate::client::Client;
use crate::error::ClientError;

/// Maximum time that closing waits for the cluster. After that, the report expires with its lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Further warnings are dropped until the program has read these.
const WARNINGS_MAX: usize = 8;

/// One version of a configuration: its values, by key relative to the prefix.
pub type ConfigValues = Arc<BTreeMap<Bytes, Bytes>>;

/// An event of a [`LiveConfig`].
pub enum LiveEvent {
    /// The program should switch to these values, and then [report](LiveConfig::report) the result.
    Changed(ConfigValues),
    /// Reading, saving or reporting has failed, and is being retried.
    Warning(String),
}

/// A configuration that is kept current in the background, until it is closed or dropped.
pub struct LiveConfig {
    shared: Arc<Shared>,
    delivered: ConfigValues,
    warnings: mpsc::Receiver<String>,
    tasks: JoinSet<()>,
}

/// The state that a [`LiveConfig`] shares with its tasks.
struct Shared {
    client: Client,
    name: String,
    state: watch::Sender<InstanceState>,
    lease: parking_lot::Mutex<Option<LeaseId>>,
    warnings: mpsc::Sender<String>,
}

impl Client {
    /// Reads the configuration under a prefix, and starts to follow it. With `cache_dir` and a `cached` rung
    /// in `ladder`, a last-known-good copy is used if no server responds.
    ///
    /// # Errors
    ///
    /// See [`CachedError`].
    pub async fn live_config(
        &self,
        prefix: &str,
        cache_dir: Option<PathBuf>,
        ladder: CachedLadder,
    ) -> Result<LiveConfig, CachedError> {
        let prefix = ConfigPrefix::new(prefix)
            .map_err(ClientError::from)?
            .key(b"");
        let cached = self
            .cached(CachedOptions {
                prefix,
                folder: cache_dir,
            })
            .await?;
        let first = cached.config_values(cached.read(&ladder).await?);
        Ok(LiveConfig::start(cached, ladder, first))
    }
}

impl Cached {
    /// Converts the result of a read to values by relative key, omitting Quorate's reserved keys.
    pub fn config_values(&self, state: CachedState) -> ConfigValues {
        self.relative_values(
            state
                .entries
                .into_iter()
                .map(|(key, entry)| (key, entry.value)),
        )
    }

    fn relative_values(&self, entries: impl Iterator<Item = (Bytes, Bytes)>) -> ConfigValues {
        let entries = entries.filter(|(key, _)| !key.starts_with(RESERVED.as_bytes()));
        Arc::new(
            entries
                .map(|(key, value)| (key.slice(self.prefix().len()..), value))
                .collect(),
        )
    }
}

impl LiveConfig {
    /// Like [`Client::live_config`], for a copy from which `first` was already read. If its prefix cannot hold
    /// a bundle, the instance does not report.
    pub fn start(mut cached: Cached, ladder: CachedLadder, first: ConfigValues) -> Self {
        let (sender, warnings) = mpsc::channel(WARNINGS_MAX);
        let shared = Arc::new(Shared {
            client: cached.client().clone(),
            name: reporter::new_instance_name(),
            state: watch::Sender::new(InstanceState::new(Arc::clone(&first))),
            lease: parking_lot::Mutex::new(None),
            warnings: sender,
        });
        let bundle = std::str::from_utf8(cached.prefix()).ok().and_then(|text| {
            ConfigPrefix::new(text)
                .ok()
                .filter(|bundle| bundle.as_str().starts_with(text))
        });
        cached.follow();
        let mut tasks = JoinSet::new();
        if let Some(bundle) = &bundle {
            tasks.spawn(reporter::run(
                Arc::clone(&shared),
                bundle.instance_key(&shared.name),
            ));
        }
        tasks.spawn(refresh::run(Arc::clone(&shared), cached, ladder, bundle));
        Self {
            shared,
            delivered: first,
            warnings,
            tasks,
        }
    }

    /// The name under which this instance reports. It is unique to this value.
    pub fn name(&self) -> &str {
        &self.shared.name
    }

    /// Returns the values that the program should run now. [`next`](Self::next) does not repeat them.
    pub fn current(&mut self) -> ConfigValues {
        self.delivered = Arc::clone(self.shared.state.borrow().current());
        Arc::clone(&self.delivered)
    }

    /// Waits for the next event. Versions that were replaced in the meantime are skipped. Cancel safe.
    pub async fn next(&mut self) -> LiveEvent {
        let mut states = self.shared.state.subscribe();
        while *states.borrow_and_update().current() == self.delivered {
            tokio::select! {
                _ = states.changed() => {}
                Some(warning) = self.warnings.recv() => return LiveEvent::Warning(warning),
            }
        }
        LiveEvent::Changed(self.current())
    }

    /// Reports whether the program works with `values`. The instance takes part in rollouts from its first
    /// report. A failure with staged values rolls the rollout back, and this instance returns to the applied
    /// values at once. The reason is stored unencrypted, truncated to 200 characters.
    pub fn report(&self, values: &ConfigValues, health: Result<(), &str>) {
        self.shared
            .state
            .send_modify(|state| state.record_health(values, health));
    }

    /// Stops following, and removes the instance's report.
    pub async fn close(mut self) {
        self.tasks.shutdown().await;
        let lease = self.shared.lease.lock().take();
        if let Some(lease) = lease {
            let _ =
                tokio::time::timeout(CLOSE_TIMEOUT, self.shared.client.revoke_lease(lease)).await;
        }
    }
}

/// The delay before a background request is repeated. It is long after a permanent error, so that an instance
/// without a permission does not flood the audit log.
fn retry_delay(error: &ClientError) -> Duration {
    let is_transient =
        error.is_retryable() || error.reason() == Some(quorate_types::Reason::LeaseNotFound);
    Duration::from_secs(if is_transient { 1 } else { 60 })
}

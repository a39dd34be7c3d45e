//! Live configuration: follows a prefix, takes part in staged rollouts, and reports the program's version and
//! health. `docs/internals/config-protocol.md` defines the protocol.
//!
//! `state` decides which values to run and what to report, `refresh` reads the cluster, `reporter` writes the
//! report, and `saver` the last-known-good copy.

mod pacing;
mod refresh;
mod reporter;
mod saver;
mod stack;
mod startup;
mod state;
mod versions;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_types::{LeaseId, Reason};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

pub use self::pacing::RestartTurn;
use self::saver::CopyFile;
use self::stack::LayerStack;
pub use self::startup::Startup;
pub use self::state::InstanceReport;
use self::state::InstanceState;
use self::versions::{Version, Versions};
use super::Stage;
use super::layers::empty_layer_warning;
use super::layout::{ConfigPrefix, RESERVED};
use crate::cached::{Cached, CachedError, CachedLadder, CachedOptions, CachedState};
use crate::client::Client;
use crate::error::ClientError;

/// Maximum time that closing waits for the cluster. After that, the report expires with its lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Further warnings are dropped until the program has read these.
const WARNINGS_MAX: usize = 8;
/// Maximum size of the used names in a report, as JSON. A longer list is omitted.
const USES_MAX_BYTES: usize = 2 << 10;

/// One version of a configuration: its values, by key relative to the prefix.
pub type ConfigValues = Arc<BTreeMap<Bytes, Bytes>>;

/// An event of a [`LiveConfig`].
pub enum LiveEvent {
    /// The program should switch to these values, and then [report](LiveConfig::report) the result.
    Changed(ConfigValues),
    /// Reading, saving or reporting has failed, and is being retried; the prefix was empty at startup; or a
    /// layer has no keys.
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
    latest_report: parking_lot::Mutex<Option<InstanceReport>>,
    /// Held while a report is in flight.
    report_lock: tokio::sync::Mutex<()>,
    /// The prefix under which the instance reports.
    bundle: Option<ConfigPrefix>,
    layers: LayerStack,
    copy: Option<parking_lot::Mutex<CopyFile>>,
    warnings: mpsc::Sender<String>,
}

impl Shared {
    fn warn(&self, warning: String) {
        let _ = self.warnings.try_send(warning);
    }
}

impl Client {
    /// Reads the configuration under a prefix, and starts to follow it. With `cache_dir` and a `cached` rung
    /// in `ladder`, a last-known-good copy is used if the cluster cannot provide the values, or if the
    /// program's first [report](LiveConfig::report) is a failure. Without a copy, it waits for as long as
    /// the keyspace is being restored, or other instances wait for its restore.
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
        self.live_config_with_layers(prefix, &[], cache_dir, ladder).await
    }

    /// Like [`live_config`](Self::live_config), but merges the sub-prefixes `layers`: each name takes its value from
    /// the last layer that has it. Changes of other keys cause no event, and their rollouts skip this instance.
    ///
    /// # Errors
    ///
    /// See [`CachedError`].
    pub async fn live_config_with_layers(
        &self,
        prefix: &str,
        layers: &[&str],
        cache_dir: Option<PathBuf>,
        ladder: CachedLadder,
    ) -> Result<LiveConfig, CachedError> {
        let prefix = ConfigPrefix::new(prefix).map_err(ClientError::from)?;
        let options = CachedOptions { prefix: prefix.key(b""), folder: cache_dir };
        let startup = Startup::read(self.cached(options).await?, ladder, |_| ()).await?;
        let names = layers.iter().map(|layer| (*layer).to_owned()).collect();
        let stack = LayerStack { names, is_merged_by_program: false };
        let mut warnings: Vec<_> =
            stack.empty(startup.values()).iter().map(|layer| empty_layer_warning(layer)).collect();
        if startup.values().is_empty() {
            let name = prefix.as_str();
            warnings = vec![format!(
                "the prefix `{name}` is empty; check the prefix, the keyspace and the endpoints"
            )];
        }
        let live = startup.start(stack, false);
        warnings.into_iter().for_each(|warning| live.shared.warn(warning));
        let dirs = layers.iter().map(|layer| format!("{}/", layer.trim_end_matches('/')));
        live.set_used_keys(&Vec::from_iter(dirs.map(|dir| prefix.key(dir.as_bytes()))));
        Ok(live)
    }
}

impl Cached {
    /// Converts the result of a read to values by relative key, omitting Quorate's reserved keys.
    pub fn config_values(&self, state: CachedState) -> ConfigValues {
        self.relative_values(state.entries.into_iter().map(|(key, entry)| (key, entry.value)))
    }

    fn relative_values(&self, entries: impl Iterator<Item = (Bytes, Bytes)>) -> ConfigValues {
        let entries = entries.filter(|(key, _)| !key.starts_with(RESERVED.as_bytes()));
        Arc::new(entries.map(|(key, value)| (key.slice(self.prefix().len()..), value)).collect())
    }
}

impl LiveConfig {
    /// Like [`Client::live_config`], for a copy from which `first` was already read. If its prefix cannot hold
    /// a bundle, the instance does not report.
    pub fn start(cached: Cached, ladder: CachedLadder, first: ConfigValues) -> Self {
        cached.use_for_instance();
        let applied = Version { values: first, snapshot: cached.snapshot() };
        let state = InstanceState::new(Versions::new(applied, None), false);
        Self::spawn(cached, ladder, state, LayerStack::default())
    }

    fn spawn(
        mut cached: Cached,
        ladder: CachedLadder,
        mut state: InstanceState,
        layers: LayerStack,
    ) -> Self {
        state.layers = layers.reported();
        let (sender, warnings) = mpsc::channel(WARNINGS_MAX);
        let first = Arc::clone(state.current());
        let copy = cached.path().map(|path| CopyFile {
            path,
            saved: state.snapshot_to_save(),
            is_failing: false,
        });
        let shared = Arc::new(Shared {
            client: cached.client().clone(),
            name: reporter::new_instance_name(),
            state: watch::Sender::new(state),
            lease: parking_lot::Mutex::new(None),
            latest_report: parking_lot::Mutex::new(None),
            report_lock: tokio::sync::Mutex::new(()),
            bundle: bundle_of(cached.prefix()),
            layers,
            copy: copy.map(parking_lot::Mutex::new),
            warnings: sender,
        });
        let empty_layers = shared.layers.empty(&cached.version().values);
        cached.follow();
        let mut tasks = JoinSet::new();
        if let Some(bundle) = &shared.bundle {
            tasks.spawn(reporter::run(Arc::clone(&shared), bundle.instance_key(&shared.name)));
        }
        tasks.spawn(refresh::run(Arc::clone(&shared), cached, ladder, empty_layers));
        if shared.copy.is_some() {
            tasks.spawn(saver::run(Arc::clone(&shared)));
        }
        Self { shared, delivered: first, warnings, tasks }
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
    /// values at once. Only values that work become the last-known-good copy.
    ///
    /// The reason is stored unencrypted, truncated to 200 characters.
    pub fn report(&self, values: &ConfigValues, health: Result<(), &str>) {
        self.shared.state.send_modify(|state| state.record_health(values, health));
    }

    /// Reports a failure of a program that cannot keep its previous values itself. The last version that worked,
    /// if any, becomes [current](Self::current) until another one is applied. The instance stays unhealthy.
    pub fn reject(&self, values: &ConfigValues, reason: &str) {
        self.shared.state.send_modify(|state| state.reject(values, reason));
    }

    /// Whether `values` are those that a rollout is testing on this instance.
    pub fn is_staged(&self, values: &ConfigValues) -> bool {
        self.shared.state.borrow().staged() == Some(values)
    }

    /// Declares that the program uses only the keys that start with one of these full prefixes, so that rollouts
    /// of other keys do not count it as a test.
    pub fn set_used_keys(&self, prefixes: &[Bytes]) {
        let Some(bundle) = &self.shared.bundle else {
            return;
        };
        let names: Option<Vec<String>> = prefixes
            .iter()
            .map(|prefix| String::from_utf8(bundle.relative(prefix)?.to_vec()).ok())
            .collect();
        let names =
            names.filter(|names| serde_json::json!(names).to_string().len() <= USES_MAX_BYTES);
        self.shared.state.send_modify(|state| state.uses = names.unwrap_or_default());
    }

    /// The last applied values that worked.
    #[doc(hidden)]
    pub fn last_good(&self) -> Option<ConfigValues> {
        self.shared.state.borrow().versions().fallback().cloned()
    }

    /// Counts this instance among those that take turns to restart.
    #[doc(hidden)]
    pub fn announce_restarts(&self) {
        self.shared.state.send_modify(|state| state.restarts = true);
    }

    /// Waits until fewer than `max_unavailable` other instances are restarting.
    #[doc(hidden)]
    pub fn restart_turn(&self, max_unavailable: Stage) -> BoxFuture<'static, RestartTurn> {
        Box::pin(pacing::wait_for_turn(Arc::clone(&self.shared), max_unavailable))
    }

    /// Stops following, and removes the instance's report. A rollout continues without this instance; one that
    /// is dropped instead counts as crashed, because an error that ends the program drops it too.
    pub async fn close(mut self) {
        // A cancelled write could overwrite the last report.
        let _idle = tokio::time::timeout(CLOSE_TIMEOUT, self.shared.report_lock.lock()).await;
        self.tasks.shutdown().await;
        self.shared.state.send_modify(InstanceState::stop_awaiting_report);
        saver::save(Arc::clone(&self.shared)).await;
        reporter::withdraw(&self.shared).await;
    }
}

/// The directory in which an instance of `prefix` reports: `app/` for `app`, `app/` and `app/DB_`.
fn bundle_of(prefix: &[u8]) -> Option<ConfigPrefix> {
    let mut text = std::str::from_utf8(prefix).ok()?;
    if prefix.last().is_some_and(u8::is_ascii_punctuation) {
        text = &text[..text.rfind('/').map_or(0, |slash| slash + 1)];
    }
    ConfigPrefix::new(text).ok()
}

fn is_transient(error: &ClientError) -> bool {
    error.is_retryable()
        || matches!(error.reason(), Some(Reason::LeaseNotFound | Reason::RevisionCollected))
}

/// The delay before a background request is repeated. It is long after a permanent error, so that an instance
/// without a permission does not flood the audit log.
fn retry_delay(error: &ClientError) -> Duration {
    Duration::from_secs(match error.reason() {
        _ if is_transient(error) => 1,
        // A restore or a new token ends these.
        Some(Reason::KeyspaceNotFound | Reason::Unauthenticated) => 4,
        _ => 60,
    })
}

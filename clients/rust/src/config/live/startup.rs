//! The first read of an instance. It leaves the last-known-good copy unchanged until the values have worked.

use std::time::Duration;

use quorate_types::chain;
use quorate_types::config_keys::RESTORING_METADATA;

use super::stack::LayerStack;
use super::state::{AWAITS_RESTORE, InstanceState};
use super::versions::{Version, Versions};
use super::{ConfigValues, LiveConfig, bundle_of};
use crate::cached::{Cached, CachedError, CachedLadder, file};
use crate::response::Receipt;

const RESTORE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const WAITING: &str =
    "the prefix is empty until its keyspace is restored; waiting for that, or for a new version";

/// The values with which a program starts. For Quorate's own programs; not part of the client's API.
#[doc(hidden)]
pub struct Startup {
    cached: Cached,
    ladder: CachedLadder,
    versions: Versions,
    /// How the values were read.
    pub receipt: Receipt,
    /// Why the copy was used although a server responded.
    pub refusal: Option<String>,
}

impl Startup {
    /// Reads the values from a server, or else from the copy. Without a copy, it warns and waits while a restore is
    /// in progress, or other instances wait for one.
    ///
    /// # Errors
    ///
    /// See [`CachedError`].
    pub async fn read(
        cached: Cached,
        ladder: CachedLadder,
        warn: impl FnOnce(&str),
    ) -> Result<Self, CachedError> {
        cached.use_for_instance();
        let is_usable = cached.age().is_some_and(|age| Some(age) <= ladder.max_age);
        let copy = is_usable.then(|| cached.version());
        let mut warn = Some(warn);
        let (state, refusal) = loop {
            let is_waiting = warn.is_none();
            match cached.read_with_refusal(&ladder).await {
                Err(CachedError::Unanswered { source, .. })
                    if is_waiting || source.metadata(RESTORING_METADATA).is_some() => {}
                Err(error) => return Err(error),
                Ok(read) if is_usable || !cached.version().values.is_empty() => break read,
                Ok(read) => {
                    if !cached.is_restore_awaited().await.unwrap_or(is_waiting) {
                        // A restore may have ended between the two reads.
                        break if is_waiting {
                            cached.read_with_refusal(&ladder).await?
                        } else {
                            read
                        };
                    }
                }
            }
            if let Some(warn) = warn.take() {
                warn(WAITING);
            }
            tokio::time::sleep(RESTORE_POLL_INTERVAL).await;
        };
        let versions = Versions::new(cached.version(), copy);
        let startup = Self { cached, ladder, versions, receipt: state.receipt, refusal };
        if startup.fallback().is_none() {
            // There is nothing to lose. A failure is reported when the values are saved again.
            let _ = startup.save().await;
        }
        Ok(startup)
    }

    /// The values to try first.
    pub fn values(&self) -> &ConfigValues {
        &self.versions.applied.values
    }

    /// The values of the last-known-good copy, if it is usable and differs.
    pub fn fallback(&self) -> Option<&ConfigValues> {
        self.versions.fallback().filter(|copy| *copy != self.values())
    }

    /// Saves [`values`](Self::values) as the copy.
    ///
    /// # Errors
    ///
    /// A warning for the user.
    pub async fn save(&self) -> Result<(), String> {
        match self.cached.path().zip(self.versions.applied.snapshot.clone()) {
            Some((path, snapshot)) if self.receipt.cached_age.is_none() => {
                file::write(path, snapshot).await.map_err(|error| chain(&error))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Starts to follow the prefix as a supervisor, which reports on every version, decides when to fall back, and
    /// merges `layers` itself.
    pub fn supervise(self, layers: &[String]) -> LiveConfig {
        self.start(LayerStack { names: layers.to_vec(), is_merged_by_program: true }, true)
    }

    pub(super) fn start(self, layers: LayerStack, is_supervisor: bool) -> LiveConfig {
        let copy = self.versions.good.map(|copy| layers.version(copy));
        let versions = Versions::new(layers.version(self.versions.applied), copy);
        let state = InstanceState::new(versions, is_supervisor);
        LiveConfig::spawn(self.cached, self.ladder, state, layers)
    }
}

impl Cached {
    /// Whether another instance has kept its values from a lost keyspace. `None` if the reports cannot be read.
    async fn is_restore_awaited(&self) -> Option<bool> {
        let config = self.client().config(bundle_of(self.prefix())?.as_str()).ok()?;
        let reports = config.instances().await.ok()?;
        Some(reports.values().any(|report| report.detail == AWAITS_RESTORE))
    }

    /// The copy in memory.
    pub(super) fn version(&self) -> Version {
        let snapshot = self.snapshot();
        let entries = snapshot.iter().flat_map(|snapshot| &snapshot.entries);
        let values =
            self.relative_values(entries.map(|(key, (value, _))| (key.clone(), value.clone())));
        Version { values, snapshot }
    }
}

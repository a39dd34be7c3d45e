//! Keeps an instance's applied values, staged values and assignment current.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use quorate_types::chain;
use serde::Deserialize;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::state::Assignment;
use super::{ConfigValues, Shared, retry_delay};
use crate::cached::{CACHED_MAX_BYTES, Cached, CachedError, CachedLadder, REPLACED};
use crate::config::layers::empty_layer_warning;
use crate::config::layout::{ConfigPrefix, STAGED_DELETE, STAGED_PUT};
use crate::config::store::linearizable;
use crate::error::ClientError;
use crate::options::{ReadOptions, ScanOptions};
use crate::watch::WatchOptions;

/// Interval between refreshes while no watch reports a change.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
/// Bounds the delay of a change for a program whose ladder works without a majority.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Values that the background task has not confirmed for this long are read again, to find the cause.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(6);
/// Interval at which the warning about an unchanged problem is repeated.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The fields of a rollout's record that instances use.
#[derive(Default, Deserialize)]
struct Selection {
    id: u64,
    round: u64,
    selected: Vec<String>,
    #[serde(default)]
    state: String,
}

struct Refresher<'a> {
    shared: &'a Shared,
    cached: Cached,
    ladder: CachedLadder,
    bundle: Option<&'a ConfigPrefix>,
    /// Whether the values must be read again. It stays set until that succeeds.
    is_outdated: bool,
    /// The assignment is not read before this time.
    paused_until: Instant,
    /// The layers that had no keys at the last read. The program has been warned about them.
    empty_layers: Vec<String>,
}

/// Refreshes until the task is aborted.
pub(super) async fn run(
    shared: Arc<Shared>,
    cached: Cached,
    ladder: CachedLadder,
    empty_layers: Vec<String>,
) {
    let (shared, bundle, rollout_changed) = (&*shared, shared.bundle.as_ref(), Notify::new());
    let refresher = Refresher {
        shared,
        cached,
        ladder,
        bundle,
        is_outdated: true,
        paused_until: Instant::now(),
        empty_layers,
    };
    tokio::join!(refresher.run(&rollout_changed), watch_rollout(shared, bundle, &rollout_changed));
}

async fn watch_rollout(shared: &Shared, bundle: Option<&ConfigPrefix>, changed: &Notify) {
    let Some(bundle) = bundle else { return };
    loop {
        let error = match shared.client.watch(WatchOptions::key(bundle.rollout_key())).await {
            Ok(mut watch) => loop {
                changed.notify_one();
                if let Err(error) = watch.next().await {
                    break error;
                }
            },
            Err(error) => error,
        };
        sleep(retry_delay(&error)).await;
    }
}

impl Refresher<'_> {
    async fn run(mut self, rollout_changed: &Notify) {
        let mut changes = self.cached.changes();
        let mut warned: Option<(Option<bool>, Instant)> = None;
        loop {
            match self.refresh().await {
                Ok(()) => warned = None,
                Err(error) => {
                    self.is_outdated = true;
                    let cause = match &error {
                        CachedError::Refused(source) => Some(source.is_retryable()),
                        _ => None,
                    };
                    if warned.is_none_or(|(last, until)| last != cause || Instant::now() >= until) {
                        warned = Some((cause, Instant::now() + WARNING_INTERVAL));
                        self.shared.warn(format!(
                            "the configuration is no longer up to date; keeping the current values: {}", chain(&error)));
                    }
                }
            }
            tokio::select! {
                _ = changes.changed() => self.is_outdated = true,
                () = rollout_changed.notified() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    async fn refresh(&mut self) -> Result<(), CachedError> {
        let known = self.shared.state.borrow().assignment();
        let mut assignment = known;
        if let Some(bundle) = self.bundle
            && Instant::now() >= self.paused_until
        {
            match self.read_assignment(bundle).await {
                Ok(current) => assignment = Some(current),
                Err(error) => {
                    self.paused_until = Instant::now() + retry_delay(&error);
                    self.is_outdated = true;
                }
            }
        }
        let is_complete = if assignment != known {
            // The values must be at least as new as the assignment.
            self.cached.update(&CachedLadder::default_level()).await?
        } else if self.is_outdated || self.cached.age().is_none_or(|age| age > CONFIRMATION_TIMEOUT)
        {
            self.cached.update(&self.ladder).await?
        } else {
            let latest = self.shared.layers.version(self.cached.version());
            self.shared.state.send_modify(|state| state.confirm(latest));
            return Ok(());
        };
        if !is_complete {
            self.shared.state.send_modify(|state| state.awaits_restore = true);
            return Err(CachedError::NoCopy { copy: REPLACED.to_owned() });
        }
        let applied = self.cached.version();
        let mut staged = None;
        if let (Some(bundle), Some(Assignment { rollout: id @ 1.., .. })) =
            (self.bundle, assignment)
        {
            staged = Some(self.read_staged(bundle, id, &applied.values).await?);
            // Staged keys are deleted after their rollout ends, so the scan may have missed some.
            if self.read_assignment(bundle).await?.rollout != id {
                return Ok(());
            }
        }
        let layers = &self.shared.layers;
        let was_empty = std::mem::replace(&mut self.empty_layers, layers.empty(&applied.values));
        for layer in self.empty_layers.iter().filter(|layer| !was_empty.contains(layer)) {
            self.shared.warn(empty_layer_warning(layer));
        }
        let (applied, staged) = (layers.version(applied), staged.map(|it| layers.values(it)));
        self.shared.state.send_modify(|state| state.update(assignment, applied, staged));
        self.is_outdated = false;
        Ok(())
    }

    async fn read_assignment(&self, bundle: &ConfigPrefix) -> Result<Assignment, ClientError> {
        let options = ReadOptions { timeout: Some(ASSIGNMENT_TIMEOUT), ..linearizable() };
        let client = &self.shared.client;
        let rollout = client.get_with(bundle.rollout_key(), options.clone()).await?.entry;
        let head = client.get_with(bundle.head_key(), options).await?.entry;
        let rollout = rollout.and_then(|entry| serde_json::from_slice(&entry.value).ok());
        let Selection { id, round, selected, state } = rollout.unwrap_or_default();
        Ok(Assignment {
            step: head.and_then(|entry| serde_json::from_slice(&entry.value).ok()).unwrap_or(0),
            rollout: if selected.contains(&self.shared.name) { id } else { 0 },
            round,
            is_rolling_out: matches!(&*state, "checking" | "updating" | "baking"),
        })
    }

    /// Returns the applied values with the changes of a rollout.
    async fn read_staged(
        &self,
        bundle: &ConfigPrefix,
        id: u64,
        applied: &ConfigValues,
    ) -> Result<ConfigValues, CachedError> {
        let dir = bundle.staged_prefix(id);
        let scan = ScanOptions { read: linearizable(), ..ScanOptions::prefix(dir.clone()) };
        let mut entries = Box::pin(self.shared.client.scan_all(scan));
        let (mut values, mut bytes) = ((**applied).clone(), 0);
        let relative = |name: &[u8]| {
            let (key, prefix) = (bundle.key(name), self.cached.prefix());
            key.starts_with(prefix).then(|| key.slice(prefix.len()..))
        };
        while let Some(entry) = entries.try_next().await? {
            bytes += entry.key.len() + entry.value.len();
            if bytes > CACHED_MAX_BYTES {
                return Err(CachedError::TooLarge);
            }
            let key = &entry.key[dir.len()..];
            if let Some(name) = key.strip_prefix(STAGED_PUT).and_then(relative) {
                values.insert(name, entry.value);
            } else if let Some(name) = key.strip_prefix(STAGED_DELETE).and_then(relative) {
                values.remove(&name);
            }
        }
        Ok(Arc::new(values))
    }
}

//! Connects the state machine to the cluster: reads the record and the reports, and writes the next record.
//!
//! Every write compares the record's revision, so concurrent drivers are harmless. The only local state is a
//! timer, which a new driver restarts: a stage can bake for longer than requested, but never for less.

use futures::TryStreamExt;
use quorate_types::{Revision, boxed_future};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{Rollout, RolloutState, machine};
use crate::client::Client;
use crate::config::store::linearizable;
use crate::config::{Config, ConfigError};
use crate::error::ClientError;
use crate::operation::{Expect, Operation, Txn};
use crate::options::ScanOptions;

/// Maximum number of staged keys that one tick deletes.
const DELETES_MAX: u32 = 1000;

/// Allows one commit at a time, because its plan holds all values of the prefix in memory.
static COMMITS: Semaphore = Semaphore::const_new(1);

/// Returns a client with the permissions of a user, or of an anonymous caller.
type ClientForUser = dyn Fn(Option<String>) -> Result<Client, ClientError> + Send + Sync;

/// Advances the rollout of one prefix. For Quorate's nodes; not part of the client's API.
#[doc(hidden)]
pub struct RolloutDriver {
    config: Config,
    client_for_user: Box<ClientForUser>,
    /// The record's revision, and the time since which it has been observed without an error.
    observed: Option<(Revision, Instant)>,
}

impl RolloutDriver {
    /// `config` must be allowed to write the prefix's metadata. The prefix itself is written only through
    /// `client_for_user`, as the user who started the rollout.
    pub fn new(config: Config, client_for_user: Box<ClientForUser>) -> Self {
        Self {
            config,
            client_for_user,
            observed: None,
        }
    }

    /// Makes at most one transition, and returns whether work remains. With `veto`, a running rollout is
    /// rolled back for that reason.
    ///
    /// # Errors
    ///
    /// A request failed. It is safe to call this again.
    #[boxed_future]
    pub async fn tick(&mut self, veto: Option<&'static str>) -> Result<bool, ConfigError> {
        let observed = self.observed.take();
        let Some((Some(rollout), revision)) = self.config.stored_rollout().await? else {
            return Ok(false);
        };
        if !rollout.is_running() {
            return self.delete_staged_keys(revision).await;
        }
        if let Some(reason) = veto {
            self.store(&rollout.rolled_back(reason.to_owned()), revision)
                .await?;
            return Ok(true);
        }
        let observed = observed.filter(|(observed, _)| *observed == revision);
        let since = observed.map_or_else(Instant::now, |(_, since)| since);
        if let Err(error) = self.advance(&rollout, revision, since).await {
            let reason = match &error {
                ConfigError::Client(source) | ConfigError::Key { source, .. }
                    if source.is_retryable() =>
                {
                    return Err(error);
                }
                // The message could quote a secret value.
                ConfigError::Client(source) | ConfigError::Key { source, .. } => {
                    let cause = source
                        .reason()
                        .map_or_else(|| source.code().to_string(), |it| it.to_string());
                    format!("the cluster rejected the change: {cause}")
                }
                other => other.to_string(),
            };
            self.store(&rollout.rolled_back(reason), revision).await?;
        }
        self.observed = Some((revision, since));
        Ok(true)
    }

    async fn advance(
        &self,
        rollout: &Rollout,
        revision: Revision,
        since: Instant,
    ) -> Result<(), ConfigError> {
        let (config, elapsed) = (&self.config, since.elapsed());
        let head = config
            .client
            .get_with(config.prefix.head_key(), linearizable())
            .await?
            .entry;
        let head: Option<u64> = head.and_then(|entry| serde_json::from_slice(&entry.value).ok());
        if head >= Some(rollout.step) {
            return self
                .store(
                    &rollout.rolled_back("another step was applied".to_owned()),
                    revision,
                )
                .await;
        }
        match machine::advance(rollout, &config.instances().await?, elapsed) {
            Some(next) if next.state == RolloutState::Completed => {
                self.commit(&next, revision).await
            }
            Some(next) => self.store(&next, revision).await,
            None => Ok(()),
        }
    }

    async fn store(&self, next: &Rollout, revision: Revision) -> Result<(), ConfigError> {
        // After a conflict, the next tick reads the new record.
        self.config
            .try_commit(self.config.replace_record(Some(revision), next))
            .await?;
        Ok(())
    }

    /// Commits as the user whom the cluster recorded as the writer of the staged keys.
    async fn commit(&self, completed: &Rollout, revision: Revision) -> Result<(), ConfigError> {
        let key = self.config.plan_key(completed.id, 0);
        let found = self
            .config
            .client
            .history_with_authors(key, 1, linearizable())
            .await?;
        let staged = found
            .history
            .entries
            .first()
            .ok_or_else(|| self.config.corrupt(completed.step))?;
        let client = (self.client_for_user)(found.authors.first().cloned().flatten())?;
        let config = Config {
            client,
            ..self.config.clone()
        };
        let _permit = COMMITS.acquire().await;
        config
            .commit_rollout(completed, revision, staged.entry.revision)
            .await
    }

    /// Deletes a page of staged keys, unless a new rollout has started. Returns whether there were any.
    async fn delete_staged_keys(&self, revision: Revision) -> Result<bool, ConfigError> {
        let prefix = &self.config.prefix;
        let scan = ScanOptions {
            keys_only: true,
            limit: DELETES_MAX,
            read: linearizable(),
            ..ScanOptions::prefix(prefix.staging_prefix())
        };
        let mut pages = Box::pin(self.config.client.scan_pages(scan));
        while let Some(page) = pages.try_next().await? {
            if !page.entries.is_empty() {
                let txn = Txn::default().compare(prefix.rollout_key(), Expect::Revision(revision));
                let txn = page
                    .entries
                    .into_iter()
                    .fold(txn, |txn, entry| txn.then(Operation::delete(entry.key)));
                self.config.try_commit(txn).await?;
                return Ok(true);
            }
        }
        Ok(false)
    }
}

//! Connects the state machine to the cluster: reads the record and the reports, and writes the next record.
//!
//! Every write compares the record's revision, so concurrent drivers are harmless. A new driver restarts the
//! bake time: a stage can bake for longer than requested, but never for less.

use std::time::Duration;

use futures::TryStreamExt;
use futures::future::BoxFuture;
use quorate_types::config_keys::PlannedWrite;
use quorate_types::{Reason, Revision, boxed_future};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::audience::{Neighbor, read_neighbors};
use super::machine::{self, Members, Timers};
use super::preconditions::Preconditions;
use super::record::ABORTED;
use super::staging::{Staged, conflict};
use super::{Rollout, RolloutState};
use crate::client::Client;
use crate::config::store::linearizable;
use crate::config::{Config, ConfigError};
use crate::environment::wall_clock;
use crate::error::ClientError;
use crate::operation::{Expect, Operation, Txn};
use crate::options::ScanOptions;

/// Maximum number of staged keys that one tick deletes.
const DELETES_MAX: u32 = 1000;
/// The interval between checks of the preconditions while no instance is added.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The least time that instances and requests get after a change of leader, which may have delayed them.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// Allows one plan at a time, because it holds all values of the prefix in memory.
static PLANS: Semaphore = Semaphore::const_new(1);

/// What a driver needs from its node. For Quorate's nodes; not part of the client's API.
#[doc(hidden)]
pub trait DriverHost: Send + Sync {
    /// Returns a client with the permissions of a user, or of an anonymous caller.
    fn client_for(&self, user: Option<String>) -> Result<Client, ClientError>;
    /// Why the user's permissions or a quota would reject these writes now, if that is known.
    fn obstacle<'a>(
        &'a self,
        user: Option<String>,
        writes: &'a [PlannedWrite],
    ) -> BoxFuture<'a, Option<String>>;
    /// Called for a rollout that has ended, at most once in the cluster.
    fn on_end(&self, rollout: &Rollout);
}

/// The result of a tick.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriverState {
    /// More ticks are needed.
    Busy,
    /// The record mirrors a running rollout. Any driver must tick now and then, to end it with its source.
    Mirroring,
    /// Nothing is staged.
    Done,
}

/// What a driver remembers about one rollout.
#[derive(Default)]
struct Progress {
    id: u64,
    /// With the time of their last check.
    preconditions: Option<(Preconditions, Instant)>,
    /// The other prefixes that take part, and the round in which they were found.
    neighbors: Option<(u64, Vec<Config>)>,
    /// With the time of their last observation.
    timers: Option<(Timers, Instant)>,
    failing_since: Option<Instant>,
}

/// Advances the rollout of one prefix. For Quorate's nodes; not part of the client's API.
#[doc(hidden)]
pub struct RolloutDriver {
    config: Config,
    host: Box<dyn DriverHost>,
    progress: Progress,
}

/// Why a tick made no transition.
enum Interruption {
    Error(ConfigError),
    /// The rollout must be rolled back for this reason.
    Stop(String),
}

impl From<ConfigError> for Interruption {
    fn from(error: ConfigError) -> Self {
        match &error {
            ConfigError::Client(source) | ConfigError::Key { source, .. }
                if source.is_retryable() =>
            {
                Self::Error(error)
            }
            ConfigError::Client(source) | ConfigError::Key { source, .. } => {
                // Most messages could quote a secret value.
                let cause = match source.reason() {
                    Some(reason @ (Reason::PermissionDenied | Reason::QuotaExceeded)) => {
                        format!("{reason}: {source}")
                    }
                    Some(reason) => reason.to_string(),
                    None => source.code().to_string(),
                };
                Self::Stop(format!("the cluster rejected the change: {cause}"))
            }
            other => Self::Stop(other.to_string()),
        }
    }
}

impl RolloutDriver {
    /// `config` must be allowed to write all metadata. The prefix itself is written only as the user who
    /// started the rollout.
    pub fn new(config: Config, host: Box<dyn DriverHost>) -> Self {
        Self { config, host, progress: Progress::default() }
    }

    /// Makes at most one transition. With `veto`, a running rollout is rolled back for that reason.
    ///
    /// # Errors
    ///
    /// A request failed. It is safe to call this again.
    #[boxed_future]
    pub async fn tick(&mut self, veto: Option<&'static str>) -> Result<DriverState, ConfigError> {
        let Some((Some(mut rollout), revision)) = self.config.stored_rollout().await? else {
            return Ok(DriverState::Done);
        };
        if !rollout.is_running() {
            for neighbor in self.progress.neighbors.take().unwrap_or_default().1 {
                end_mirror(&neighbor).await?;
            }
            return self.delete_staged_keys(&rollout, revision).await;
        }
        if rollout.source.is_some() {
            return end_mirror(&self.config).await;
        }
        if self.progress.id != rollout.id {
            self.progress = Progress { id: rollout.id, ..Progress::default() };
        }
        let timeout = Duration::from_millis(rollout.stage_timeout_ms).max(RECOVERY_TIME);
        let since = self.progress.failing_since.take().unwrap_or_else(Instant::now);
        let result = match veto {
            Some(reason) => Ok(Err(Interruption::Stop(reason.to_owned()))),
            None => tokio::time::timeout(timeout, self.advance(&mut rollout, revision)).await,
        };
        let reason = match result {
            Ok(Ok(())) => return Ok(DriverState::Busy),
            Ok(Err(Interruption::Stop(reason))) => reason,
            Ok(Err(Interruption::Error(error))) if since.elapsed() < timeout => {
                self.progress.failing_since = Some(since);
                return Err(error);
            }
            Ok(Err(Interruption::Error(error))) => {
                format!("the cluster failed to advance it within {timeout:?}: {error}")
            }
            Err(_) => format!("the cluster failed to advance it within {timeout:?}"),
        };
        let ended = rollout.rolled_back(reason);
        // After a conflict, the next tick reads the new record.
        if self.config.try_commit(self.config.replace_record(Some(revision), &ended)).await?
            && !ended.is_aborted()
        {
            self.host.on_end(&ended);
        }
        Ok(DriverState::Busy)
    }

    /// Also replaces the stated author of `rollout` with the authenticated one.
    #[boxed_future]
    async fn advance(
        &mut self,
        rollout: &mut Rollout,
        revision: Revision,
    ) -> Result<(), Interruption> {
        let head = self.config.client.get_with(self.config.prefix.head_key(), linearizable());
        let head = head.await.map_err(ConfigError::from)?.entry;
        if head.and_then(|entry| serde_json::from_slice::<u64>(&entry.value).ok())
            >= Some(rollout.step)
        {
            return Err(Interruption::Stop("another step was applied".to_owned()));
        }
        let stored = rollout.clone();
        let (mut known, mut checked_at) = match self.progress.preconditions.take() {
            Some(known) => known,
            None => (self.validate(rollout).await?, Instant::now()),
        };
        let neighbors = self.neighbors(rollout, &known).await?;
        let mut next = match self.start_mirrors(rollout, revision, &neighbors, &known).await? {
            Some(next) => next,
            None => {
                let members = self.config.members(rollout, &neighbors, &known.changed).await?;
                self.next_record(rollout, &members)
            }
        };
        match (rollout.state, next.state) {
            (_, RolloutState::RolledBack) => return Err(Interruption::Stop(next.reason)),
            (_, RolloutState::Completed) => {
                return self.commit(&next, revision, &known).await;
            }
            (RolloutState::Checking, RolloutState::Updating) => {
                drop(self.validate(&mut next).await?)
            }
            _ if next.selected != rollout.selected || checked_at.elapsed() >= CHECK_INTERVAL => {
                if known.is_outdated(&self.config).await? {
                    let _permit = PLANS.acquire().await;
                    let staged = self.validated_values(rollout, &known).await?;
                    known = Preconditions::validate(&self.as_author(&staged)?, rollout, &staged)
                        .await?;
                }
                self.check_writes(&known).await?;
                checked_at = Instant::now();
            }
            _ => {}
        }
        self.progress.preconditions = Some((known, checked_at));
        if next != stored {
            let mut txn = self.config.replace_record(Some(revision), &next);
            for neighbor in &neighbors {
                neighbor.update_mirror(&self.config.source(rollout), &next, &mut txn);
            }
            self.config.try_commit(txn).await.map_err(ConfigError::from)?;
        }
        Ok(())
    }

    /// Updates the timers, and runs the state machine.
    fn next_record(&mut self, rollout: &Rollout, members: &Members) -> Rollout {
        let now_ms = wall_clock().0 / 1000;
        let recorded = Duration::from_millis(now_ms.saturating_sub(rollout.progress_ms));
        let (timers, observed_at) = self.progress.timers.get_or_insert_with(|| {
            let longest =
                Duration::from_millis(rollout.stage_timeout_ms).saturating_sub(RECOVERY_TIME);

            let is_resumed = rollout.progress_ms > 0 && rollout.state != RolloutState::Baking;
            let waited = if is_resumed { recorded.min(longest) } else { Duration::ZERO };
            (Timers::resumed(rollout, members, waited), Instant::now())
        });
        // During an outage, instances could report neither success nor failure.
        let elapsed =
            std::mem::replace(observed_at, Instant::now()).elapsed().min(RECOVERY_TIME / 2);
        timers.observe(rollout, members, elapsed);
        let mut next = machine::advance(rollout, members, timers);
        let has_progressed = timers.has_new_response()
            && next.state == RolloutState::Updating
            && recorded > RECOVERY_TIME;
        if next.state != rollout.state || has_progressed {
            next.progress_ms = now_ms;
        }
        next
    }

    /// Reads the other prefixes that take part. Each round looks for new ones.
    async fn neighbors(
        &mut self,
        rollout: &Rollout,
        known: &Preconditions,
    ) -> Result<Vec<Neighbor>, ConfigError> {
        let configs = match self.progress.neighbors.clone() {
            Some((round, configs)) if round == rollout.round => configs,
            _ => self.config.overlapping(&known.changed).await?,
        };
        let neighbors =
            read_neighbors(&configs, Some(&self.config.source(rollout)), &known.changed).await?;
        self.progress.neighbors =
            Some((rollout.round, neighbors.iter().map(|it| it.config.clone()).collect()));
        Ok(neighbors)
    }

    /// Starts the missing mirrors during a check. If any were missing, returns the next record.
    async fn start_mirrors(
        &self,
        rollout: &Rollout,
        revision: Revision,
        neighbors: &[Neighbor],
        known: &Preconditions,
    ) -> Result<Option<Rollout>, Interruption> {
        let (source, mut missing, mut next) =
            (self.config.source(rollout), Vec::new(), rollout.clone());
        for neighbor in neighbors {
            match (neighbor.mirror(&source), &neighbor.record) {
                (Some(mirror), _) if mirror.is_running() => {}
                (Some(_), _) => return Err(Interruption::Stop(ABORTED.to_owned())),
                (None, Some(other)) if other.is_running() => {
                    let prefix = neighbor.config.prefix.as_str();
                    return Err(Interruption::Stop(format!(
                        "the instances of {prefix:?} are in another rollout; apply again after it has ended"
                    )));
                }
                (None, last) => {
                    // Old reports must not pass for echoes.
                    next.round =
                        next.round.max(last.as_ref().map_or(0, |it| it.round.wrapping_add(1)));
                    missing.push(neighbor);
                }
            }
        }
        if missing.is_empty() || rollout.state != RolloutState::Checking {
            return Ok(None);
        }
        if next.round == rollout.round {
            let _permit = PLANS.acquire().await;
            let staged = self.validated_values(rollout, known).await?;
            for neighbor in missing {
                let txn = neighbor.start_mirror(&self.config, rollout, &staged.values);
                let txn = txn.compare(self.config.prefix.rollout_key(), Expect::Revision(revision));
                self.config.try_commit(txn).await.map_err(ConfigError::from)?;
            }
        }
        Ok(Some(next))
    }

    /// Reads the staged keys, which must be those that were validated.
    async fn validated_values(
        &self,
        rollout: &Rollout,
        known: &Preconditions,
    ) -> Result<Staged, ConfigError> {
        let staged = Some(self.config.read_staged(rollout.id).await?);
        staged
            .filter(|it| it.digest == known.digest && it.user == known.user)
            .ok_or_else(|| conflict("the staged values".to_owned()))
    }

    fn as_author(&self, staged: &Staged) -> Result<Config, ConfigError> {
        Ok(Config { client: self.host.client_for(staged.user.clone())?, ..self.config.clone() })
    }

    /// Checks all that could reject the final step, and sets the rollout's author.
    async fn validate(&self, rollout: &mut Rollout) -> Result<Preconditions, Interruption> {
        let _permit = PLANS.acquire().await;
        let staged = self.config.read_staged(rollout.id).await?;
        staged.author().clone_into(&mut rollout.author);
        let known = Preconditions::validate(&self.as_author(&staged)?, rollout, &staged).await?;
        self.check_writes(&known).await?;
        Ok(known)
    }

    async fn check_writes(&self, known: &Preconditions) -> Result<(), Interruption> {
        match self.host.obstacle(known.user.clone(), &known.writes).await {
            Some(cause) => {
                Err(Interruption::Stop(format!("the cluster would reject the change: {cause}")))
            }
            None => Ok(()),
        }
    }

    async fn commit(
        &self,
        completed: &Rollout,
        revision: Revision,
        known: &Preconditions,
    ) -> Result<(), Interruption> {
        let _permit = PLANS.acquire().await;
        let staged = self.validated_values(completed, known).await?;
        let config = self.as_author(&staged)?;
        let plan = config.plan_of(&staged, completed.step).await?;
        match config.commit_rollout(completed, revision, &staged, &plan).await {
            // The step compares revisions. The next plan shows whether a value has changed too.
            Err(error @ ConfigError::Moved { .. }) => return Err(Interruption::Error(error)),
            result => result?,
        }
        self.host.on_end(completed);
        Ok(())
    }

    /// Deletes a page of staged keys, unless a new rollout has started.
    async fn delete_staged_keys(
        &self,
        ended: &Rollout,
        revision: Revision,
    ) -> Result<DriverState, ConfigError> {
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
                // A client stores an abort, so it is reported by the driver that deletes the plan.
                let plan_key = self.config.plan_key(ended.id, 0);
                let has_plan = page.entries.iter().any(|entry| entry.key == plan_key);
                let txn = Txn::default().compare(prefix.rollout_key(), Expect::Revision(revision));
                let txn = txn.compare(
                    page.entries[0].key.clone(),
                    Expect::Revision(page.entries[0].revision),
                );
                let txn = page
                    .entries
                    .into_iter()
                    .fold(txn, |txn, entry| txn.then(Operation::delete(entry.key)));
                if self.config.try_commit(txn).await? && has_plan && ended.is_aborted() {
                    self.host.on_end(ended);
                }
                return Ok(DriverState::Busy);
            }
        }
        Ok(DriverState::Done)
    }
}

/// Ends a prefix's mirror if its source has ended. The source's last transaction cannot do that, because it has
/// the permissions of a user.
async fn end_mirror(config: &Config) -> Result<DriverState, ConfigError> {
    match config.current_rollout().await? {
        (Some(mirror), _) if mirror.is_running() => return Ok(DriverState::Mirroring),
        (Some(mirror), revision) if mirror.source.is_some() => {
            config.try_commit(config.replace_record(revision, &mirror)).await?;
        }
        _ => {}
    }
    Ok(DriverState::Busy)
}

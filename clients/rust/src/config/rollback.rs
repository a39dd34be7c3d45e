//! Plans rollbacks from the history of steps.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::error::ConfigError;
use super::layout::{content_hash, hash_from_name};
use super::plan::{ExtraKeys, Plan};
use super::step::{ChangeList, StepInfo};
use super::store::{Config, Head};

impl Config {
    /// Plans a rollback to the state after step `to` or, if `None`, to the state before the last
    /// step. Keys outside that state that no bundle wrote are kept, unless both `prune` and `to`
    /// are set. Secrets are not deleted, and do not return to earlier values, which may have been revoked: see
    /// [`Plan::withheld_secrets`].
    ///
    /// # Errors
    ///
    /// [`ConfigError::NoStep`]; see [`ConfigError`].
    pub async fn plan_back(&self, to: Option<u64>, prune: bool) -> Result<Plan, ConfigError> {
        self.plan_back_with(to, prune, false).await
    }

    /// Like [`plan_back`](Self::plan_back). With `restores_secrets`, secrets return to their earlier values too.
    ///
    /// # Errors
    ///
    /// As [`plan_back`](Self::plan_back).
    pub async fn plan_back_with(
        &self,
        to: Option<u64>,
        prune: bool,
        restores_secrets: bool,
    ) -> Result<Plan, ConfigError> {
        let (mut state, secrets) = (self.read().await?, self.client.secrets().await?);
        // A step also records keys that no bundle wrote. If they are unchanged, they keep their TTLs and leases.
        for stored in state.entries.values_mut() {
            stored.needs_rewrite = false;
        }
        let Some(head) = &state.head else {
            return Err(self.step_not_found(to.unwrap_or(1), None));
        };
        let (mut names, to_delete) = match to {
            Some(number) => self.state_after(number, head).await?,
            None => self.state_before(&head.step).await?,
        };
        let mut withheld = BTreeSet::new();
        for (key, name) in &names {
            if restores_secrets || !secrets.covers(&self.prefix.key(key)) {
                continue;
            }
            let is_latest = match state.entries.get(key) {
                Some(stored) => content_hash(&stored.value) == hash_from_name(name),
                // Undoing the step that removed a secret gives it its last value.
                None => to.is_none() && !head.manifest.0.contains_key(key),
            };
            withheld.extend((!is_latest).then(|| key.clone()));
        }
        names.retain(|key, _| !withheld.contains(key));
        let document = self.document_after(to.unwrap_or(head.step.number - 1));
        let document = document.await?;
        let bundle = self.contents(names, &state).await?;
        let mut to_delete: BTreeSet<Bytes> = match (prune, to) {
            (true, Some(_)) => {
                state.entries.keys().filter(|key| !withheld.contains(*key)).cloned().collect()
            }
            // Undoing the last step leaves the keys that it did not touch.
            (_, _) => to_delete,
        };
        for key in state.entries.keys().filter(|key| !bundle.contains_key(*key)) {
            if !restores_secrets && secrets.covers(&self.prefix.key(key)) && to_delete.remove(key) {
                withheld.insert(key.clone());
            }
        }
        let mut plan = Plan::new(state, bundle, &ExtraKeys::Remove(&to_delete))?;
        plan.withheld_secrets = withheld;
        Ok(plan.with_document(document).with_secrets(secrets))
    }

    async fn document_after(&self, number: u64) -> Result<Bytes, ConfigError> {
        if number == 0 {
            return Ok(Bytes::new());
        }
        match self.step_info(number).await {
            Ok(step) => Ok(self.document(&step).await?.unwrap_or_default()),
            Err(ConfigError::NoStep { .. }) => Ok(Bytes::new()),
            Err(error) => Err(error),
        }
    }

    /// The content names of the state after a step, and the keys that later bundles added.
    async fn state_after(
        &self,
        number: u64,
        head: &Head,
    ) -> Result<(BTreeMap<Bytes, String>, BTreeSet<Bytes>), ConfigError> {
        if number == 0 || number > head.step.number {
            return Err(self.step_not_found(number, Some(head.step.number)));
        }
        let step = self.step_info(number).await?;
        let target = self.manifest(&step).await?;
        let later = head.manifest.0.iter();
        let to_delete = later
            .filter(|(key, line)| line.managed && !target.0.contains_key(*key))
            .map(|(key, _)| key.clone())
            .collect();
        let names = target.0.into_iter().map(|(key, line)| (key, line.name));
        Ok((names.collect(), to_delete))
    }

    /// The content names of the values that a step replaced, and the keys that it added.
    async fn state_before(
        &self,
        step: &StepInfo,
    ) -> Result<(BTreeMap<Bytes, String>, BTreeSet<Bytes>), ConfigError> {
        let text = self.read_chunks(&step.changes).await?;
        let change_list = ChangeList::decode(&text).ok_or_else(|| self.corrupt(step.number))?;
        let (mut names, mut to_delete) = (BTreeMap::new(), BTreeSet::new());
        for (key, change) in change_list.0 {
            match change.before {
                Some(name) => drop(names.insert(key, name)),
                None => drop(to_delete.insert(key)),
            }
        }
        Ok((names, to_delete))
    }
}

//! Compares two stored configurations, such as two environments or two steps.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::error::ConfigError;
use super::layers::{empty_layers, explain_layers, merge_layers, split_layers};
use super::layout::ConfigPrefix;
use super::plan::Change;
use super::store::Config;
use crate::secrets::Secrets;

/// One of two compared configurations.
#[derive(Clone, Debug)]
pub struct ComparedSide {
    /// Its prefix.
    pub config: Config,
    /// Selects the state after this step. `None`: the current state.
    pub step: Option<u64>,
    /// The layers to merge, from lowest to highest precedence. If the second side has none, it has those of the first.
    pub layers: Vec<String>,
}

/// The differences between the effective values of two configurations.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Comparison {
    /// What turns the first side into the second, by name.
    pub changes: BTreeMap<Bytes, Change>,
    /// The number of settings that are equal.
    pub same: usize,
    /// The names whose effective value is a secret on either side.
    pub secret_names: BTreeSet<Bytes>,
    /// The layers without keys, whose names may be misspelt.
    pub empty_layers: Vec<String>,
    /// A prefix whose current state has no keys, which is probably misspelt.
    pub empty_prefix: Option<ConfigPrefix>,
}

impl ComparedSide {
    async fn read(&self, layers: &[String]) -> Result<BTreeMap<Bytes, Bytes>, ConfigError> {
        match self.step {
            Some(step) => self.config.at_step(step).await,
            None => self.config.read_layers(layers).await,
        }
    }
}

impl Comparison {
    /// Reads and compares two configurations. Two stacks of layers of one prefix come from one snapshot.
    ///
    /// # Errors
    ///
    /// [`ConfigError::NoStep`]; see [`ConfigError`].
    pub async fn read(
        from: ComparedSide,
        mut to: ComparedSide,
        secrets: &Secrets,
    ) -> Result<Comparison, ConfigError> {
        if to.layers.is_empty() {
            to.layers.clone_from(&from.layers);
        }
        let is_one_state = (to.config.prefix(), to.step) == (from.config.prefix(), from.step);
        let mut layers = from.layers.clone();
        if is_one_state && !layers.is_empty() {
            layers.extend_from_slice(&to.layers);
        }
        let stored = from.read(&layers).await?;
        let to_stored = if is_one_state { stored.clone() } else { to.read(&to.layers).await? };
        let mut comparison = Comparison::default();
        let old = comparison.add_side(&from, &stored, secrets);
        let new = comparison.add_side(&to, &to_stored, secrets);
        for name in BTreeSet::from_iter(old.keys().chain(new.keys())) {
            let change = match (old.get(name).cloned(), new.get(name).cloned()) {
                (None, Some(after)) => Change::Add { after },
                (Some(before), None) => Change::Remove { before },
                (Some(before), Some(after)) if before != after => Change::Replace { before, after },
                _ => {
                    comparison.same += 1;
                    continue;
                }
            };
            comparison.changes.insert(name.clone(), change);
        }
        Ok(comparison)
    }

    /// Records the secrets and the empty parts of a side, and returns its effective values.
    fn add_side(
        &mut self,
        side: &ComparedSide,
        stored: &BTreeMap<Bytes, Bytes>,
        secrets: &Secrets,
    ) -> BTreeMap<Bytes, Bytes> {
        let prefix = side.config.prefix();
        if stored.is_empty() && side.step.is_none() {
            self.empty_prefix.get_or_insert_with(|| prefix.clone());
        }
        self.empty_layers.extend(empty_layers(stored, &side.layers).into_iter().map(str::to_owned));
        let values = merge_layers(stored, &side.layers);
        let origins = explain_layers(split_layers(stored, &side.layers));
        let is_secret = |name: &&Bytes| {
            let layer = origins.get(*name).map(|it| it.wins.layer.trim_end_matches('/'));
            let dir = layer.map(|layer| format!("{layer}/")).unwrap_or_default();
            secrets.covers(&prefix.key(&[dir.as_bytes(), &name[..]].concat()))
        };
        self.secret_names.extend(values.keys().filter(is_secret).cloned());
        values
    }
}

//! The instances that a rollout affects, whichever prefix they follow.
//!
//! An instance reads only the metadata of its own prefix, as far as its permissions reach. For each nested or
//! enclosing prefix with affected instances, the driver therefore maintains a *mirror*: a rollout of that
//! prefix with the changes that lie under it. In the source's record, such an instance is `NAME@PREFIX`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::try_join_all;
use quorate_types::{Revision, boxed_future, stable_hash};

use super::machine::{Member, Members};
use super::staging::StagedValues;
use super::status::{INSTANCES_MAX, is_denied};
use super::{Instances, Rollout, RolloutSource};
use crate::config::store::linearizable;
use crate::config::{Config, ConfigError, ConfigPrefix, InstanceReport, Plan};
use crate::operation::Txn;

/// Maximum number of prefixes with metadata below that of a rollout.
const NESTED_PREFIXES_MAX: usize = 5000;
/// Maximum number of prefixes that are read at a time.
const CONCURRENT_READS_MAX: usize = 16;

/// The cohort of an instance that follows `prefix`, or `None` if it uses none of the changed keys.
fn cohort(prefix: &ConfigPrefix, report: &InstanceReport, changed: &[Bytes]) -> Option<u32> {
    let used = changed
        .iter()
        .filter(|key| prefix.relative(key).is_some_and(|name| report.uses_name(&name)));
    used.map(|key| stable_hash(key) as u32).reduce(u32::wrapping_add)
}

/// A nested or enclosing prefix, as of one tick.
pub(super) struct Neighbor {
    pub config: Config,
    pub record: Option<Rollout>,
    revision: Option<Revision>,
    instances: Instances,
}

impl Neighbor {
    #[boxed_future]
    async fn read(config: Config) -> Result<Neighbor, ConfigError> {
        let (record, revision) = config.current_rollout().await?;
        let instances = config.instances().await?;
        Ok(Neighbor { config, record, revision, instances })
    }

    /// Its record, if that mirrors `source`.
    pub(super) fn mirror(&self, source: &RolloutSource) -> Option<&Rollout> {
        self.record.as_ref().filter(|record| record.source.as_ref() == Some(source))
    }

    fn is_affected(&self, changed: &[Bytes]) -> bool {
        self.instances.values().any(|report| cohort(&self.config.prefix, report, changed).is_some())
    }

    fn suffix(&self) -> String {
        format!("@{}", self.config.prefix)
    }

    /// The mirror of a record. It omits the texts, which the readers of this prefix may not be allowed to see.
    fn mirrored(&self, id: u64, source: &RolloutSource, rollout: &Rollout) -> Rollout {
        let suffix = self.suffix();
        let selected = rollout.selected.iter().filter_map(|name| name.strip_suffix(&suffix));
        Rollout {
            id,
            state: rollout.state,
            round: rollout.round,
            stages: rollout.stages.clone(),
            stage: rollout.stage,
            selected: selected.map(str::to_owned).collect(),
            bake_ms: rollout.bake_ms,
            step: rollout.step,
            source: Some(source.clone()),
            ..Rollout::default()
        }
    }

    /// The transaction that starts a mirror of the rollout of `origin`.
    pub(super) fn start_mirror(
        &self,
        origin: &Config,
        rollout: &Rollout,
        values: &StagedValues,
    ) -> Txn {
        let id = self.record.as_ref().map_or(1, |last| last.id.wrapping_add(1));
        let mirror = self.mirrored(id, &origin.source(rollout), rollout);
        let mut txn = self
            .config
            .replace_record(self.revision, &mirror)
            .then(self.config.reservation(&mirror));
        for (name, value) in values {
            let name = self.config.prefix.relative(&origin.prefix.key(name));
            txn.then.extend(name.map(|name| self.config.stage(id, &name, value.as_ref())));
        }
        txn
    }

    /// Adds the update of its mirror to the transaction that stores `next`.
    pub(super) fn update_mirror(&self, source: &RolloutSource, next: &Rollout, txn: &mut Txn) {
        let Some(mirror) = self.mirror(source) else {
            return;
        };
        let updated = self.mirrored(mirror.id, source, next);
        if updated != *mirror {
            let update = self.config.replace_record(self.revision, &updated);
            txn.compare.extend(update.compare);
            txn.then.extend(update.then);
        }
    }
}

impl Config {
    pub(super) fn source(&self, rollout: &Rollout) -> RolloutSource {
        RolloutSource { prefix: self.prefix.to_string(), id: rollout.id }
    }

    /// The other prefixes that contain a changed key, and may have instances.
    pub(super) async fn overlapping(&self, changed: &[Bytes]) -> Result<Vec<Config>, ConfigError> {
        let own = self.prefix.as_str();
        let mut all = BTreeSet::from_iter(
            self.client.nested_prefixes(own, NESTED_PREFIXES_MAX + 1, &linearizable()).await?,
        );
        if all.len() > NESTED_PREFIXES_MAX {
            return Err(ConfigError::TooLarge {
                what: "nested prefixes",
                found: all.len(),
                limit: NESTED_PREFIXES_MAX,
            });
        }
        let ends = own.match_indices('/').map(|(slash, _)| slash).chain([0]);
        all.extend(ends.filter_map(|end| ConfigPrefix::new(&own[..end]).ok()));
        all.retain(|it| *it != self.prefix && changed.iter().any(|key| it.relative(key).is_some()));
        Ok(all.into_iter().map(|prefix| Config { prefix, ..self.clone() }).collect())
    }

    /// Whether an instance follows a key of the plan, or may do so without the caller being allowed to see it.
    pub(super) async fn may_have_audience(&self, plan: &Plan) -> Result<bool, ConfigError> {
        if self.instances().await?.values().any(|report| !report.stopped) {
            return Ok(true);
        }
        let changed: Vec<Bytes> = plan.changes.keys().map(|name| self.prefix.key(name)).collect();
        let found =
            async { read_neighbors(&self.overlapping(&changed).await?, None, &changed).await };
        match found.await {
            Err(error) if is_denied(&error) => Ok(true),
            found => Ok(!found?.is_empty()),
        }
    }

    /// The affected instances, with reports that refer to `rollout`. If there are none, all of this prefix.
    pub(super) async fn members(
        &self,
        rollout: &Rollout,
        neighbors: &[Neighbor],
        changed: &[Bytes],
    ) -> Result<Members, ConfigError> {
        let (own, source) = (self.instances().await?, self.source(rollout));
        let mut groups = vec![(&self.prefix, String::new(), rollout.id, &own)];
        groups.extend(neighbors.iter().filter_map(|it| {
            Some((&it.config.prefix, it.suffix(), it.mirror(&source)?.id, &it.instances))
        }));
        let (mut members, mut unaffected) = (Members::new(), BTreeSet::new());
        for (prefix, suffix, id, instances) in groups {
            let mut cohorts = BTreeMap::new();
            for (name, report) in instances {
                let name = format!("{name}{suffix}");
                let cohort =
                    *cohorts.entry(&report.uses).or_insert_with(|| cohort(prefix, report, changed));
                unaffected.extend(cohort.is_none().then(|| name.clone()));
                let report = InstanceReport {
                    rollout: if report.rollout == id { rollout.id } else { 0 },
                    ..report.clone()
                };
                members.insert(name, Member { report, cohort: cohort.unwrap_or(0) });
            }
        }
        if unaffected.len() < members.len() {
            // A template can use other keys with the new version.
            for name in &rollout.selected {
                unaffected.remove(name);
            }
            members.retain(|name, _| !unaffected.contains(name));
        }
        Ok(members)
    }
}

/// Reads those of the prefixes that have affected instances, or a mirror of `source`.
pub(super) async fn read_neighbors(
    configs: &[Config],
    source: Option<&RolloutSource>,
    changed: &[Bytes],
) -> Result<Vec<Neighbor>, ConfigError> {
    let (mut neighbors, mut found) = (Vec::new(), 0);
    for configs in configs.chunks(CONCURRENT_READS_MAX) {
        let reads: Vec<_> = configs.iter().cloned().map(Neighbor::read).collect();
        for neighbor in try_join_all(reads).await? {
            if source.is_some_and(|it| neighbor.mirror(it).is_some())
                || neighbor.is_affected(changed)
            {
                found += neighbor.instances.len();
                neighbors.push(neighbor);
            }
        }
        if found > INSTANCES_MAX {
            return Err(ConfigError::TooLarge {
                what: "instances of overlapping prefixes",
                found,
                limit: INSTANCES_MAX,
            });
        }
    }
    Ok(neighbors)
}

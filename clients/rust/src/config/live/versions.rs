//! The applied versions that an instance has read, and the last one that worked. No I/O.

use std::sync::Arc;

use super::ConfigValues;
use crate::cached::Snapshot;

/// Applied values, and the snapshot to save as their copy.
#[derive(Clone, Default)]
pub(super) struct Version {
    pub values: ConfigValues,
    pub snapshot: Option<Arc<Snapshot>>,
}

#[derive(Default)]
pub(super) struct Versions {
    pub applied: Version,
    /// The predecessor of `applied`. The program may still be loading it.
    earlier: Option<Version>,
    /// The last version that worked.
    pub good: Option<Version>,
    /// The predecessor of `good`, in case that is rejected after all.
    earlier_good: Option<Version>,
}

impl Versions {
    pub(super) fn new(applied: Version, good: Option<Version>) -> Self {
        Self { applied, good, ..Self::default() }
    }

    pub(super) fn set_applied(&mut self, applied: Version) {
        let old = std::mem::replace(&mut self.applied, applied);
        if old.values != self.applied.values {
            self.earlier = Some(old);
        }
        if self.is_good(&self.applied.values) {
            // This resets the age of the copy.
            self.good = Some(self.applied.clone());
        }
    }

    fn is_good(&self, values: &ConfigValues) -> bool {
        self.good.as_ref().is_some_and(|good| good.values == *values)
    }

    /// Records that `values` work. Staged values are ignored.
    pub(super) fn accept(&mut self, values: &ConfigValues) {
        let mut known = std::iter::once(&self.applied).chain(&self.earlier);
        if !self.is_good(values)
            && let Some(version) = known.find(|version| version.values == *values)
        {
            self.earlier_good = self.good.replace(version.clone());
        }
    }

    /// Records that the applied values do not work, even if they seemed to.
    pub(super) fn reject_applied(&mut self) {
        if self.is_good(&self.applied.values) && self.earlier_good.is_some() {
            self.good = self.earlier_good.take();
        }
    }

    /// The values to run if the applied ones fail. They are never empty.
    pub(super) fn fallback(&self) -> Option<&ConfigValues> {
        let good = self.good.as_ref().map(|good| &good.values);
        good.filter(|values| !values.is_empty())
    }
}

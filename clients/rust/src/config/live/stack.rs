//! The layers of an instance: how they shape its values and its report. No I/O.

use std::sync::Arc;

use super::ConfigValues;
use super::versions::Version;
use crate::config::layers::{empty_layers, merge_layers};

/// Maximum size of the layers in a report, as JSON. A longer list is omitted.
const LAYERS_MAX_BYTES: usize = 512;

/// Layers, lowest precedence first. Without any, the program gets the values as they are stored.
#[derive(Clone, Default)]
pub(super) struct LayerStack {
    pub names: Vec<String>,
    /// Whether the program gets the stored values, and merges them itself.
    pub is_merged_by_program: bool,
}

impl LayerStack {
    /// Converts stored values to those that the program gets.
    pub(super) fn values(&self, stored: ConfigValues) -> ConfigValues {
        if self.names.is_empty() || self.is_merged_by_program {
            return stored;
        }
        Arc::new(merge_layers(&stored, &self.names))
    }

    /// Like [`values`](Self::values). The snapshot stays complete, so that all stacks can share a copy.
    pub(super) fn version(&self, stored: Version) -> Version {
        Version { values: self.values(stored.values), snapshot: stored.snapshot }
    }

    pub(super) fn empty(&self, stored: &ConfigValues) -> Vec<String> {
        empty_layers(stored, &self.names).into_iter().map(str::to_owned).collect()
    }

    /// The layers to report.
    pub(super) fn reported(&self) -> Vec<String> {
        let fits = serde_json::json!(self.names).to_string().len() <= LAYERS_MAX_BYTES;
        if fits { self.names.clone() } else { Vec::new() }
    }
}

//! Holds back the keys of configurations during an import, so that running instances never see a part of one. No I/O.
//!
//! A configuration is a prefix with metadata in the target, such as the reports of instances, or with a step in the
//! input. An export lists the steps first.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_client::config::{CONFIG_KEYS_MAX, CONFIG_STEP_MAX_BYTES, ConfigPrefix, Rollout};
use quorate_types::RESERVED_PREFIX;

use super::Observer;
use super::content::Content;
use super::source::Item;

/// Maximum number of configurations that are tracked.
pub(super) const CONFIGURATIONS_MAX: usize = 5000;
/// Maximum memory for the keys that are held back.
const HELD_MAX_BYTES: usize = 128 << 20;

/// Whether a key belongs to a process or a running rollout of the source. Imported, it would never expire or end.
pub(super) fn is_transient(item: &Item) -> bool {
    let is_running =
        |value: &[u8]| serde_json::from_slice::<Rollout>(value).is_ok_and(|it| it.is_running());
    match (ConfigPrefix::of_metadata(&item.key), &item.content) {
        (Some((_, b"rollout")), Content::Values(values)) => {
            values.iter().any(|it| is_running(&it.value))
        }
        (Some((_, name)), _) => name.starts_with(b"instance/") || name.starts_with(b"staged/"),
        (None, _) => false,
    }
}

#[derive(Default)]
struct Group {
    items: Vec<Item>,
    size_bytes: usize,
}

/// The items that have been read, but not sent.
#[derive(Default)]
pub(super) struct Backlog {
    /// The items that can be written in any order.
    pub ready: VecDeque<Item>,
    /// The keys with the numbers of the last steps. Instances take one as proof that its bundle is complete.
    pub heads: Vec<Item>,
    /// By prefix. A key belongs to the outermost one.
    groups: BTreeMap<Bytes, Group>,
    held_bytes: usize,
}

impl Backlog {
    pub(super) fn add_configuration(&mut self, prefix: &ConfigPrefix) {
        if self.groups.len() < CONFIGURATIONS_MAX {
            self.groups.entry(prefix.key(b"")).or_default();
        }
    }

    pub(super) fn push(&mut self, mut item: Item, observer: &mut dyn Observer) {
        if let Some((prefix, b"head")) = ConfigPrefix::of_metadata(&item.key)
            && self.held_bytes < HELD_MAX_BYTES
        {
            self.add_configuration(&prefix);
            self.hold(&mut item);
            self.heads.push(item);
            return;
        }
        let Some(prefix) = self.configuration_of(&item.key) else {
            self.ready.push_back(item);
            return;
        };
        let size_bytes = self.hold(&mut item);
        let group = self.groups.entry(prefix.clone()).or_default();
        group.size_bytes += size_bytes;
        group.items.push(item);
        if group.items.len() > CONFIG_KEYS_MAX
            || group.size_bytes > CONFIG_STEP_MAX_BYTES
            || self.held_bytes > HELD_MAX_BYTES
        {
            observer.notice(&format!(
                "the configuration \"{}\" is too large to be imported atomically",
                prefix.escape_ascii()
            ));
            let group = self.groups.remove(&prefix).unwrap_or_default();
            self.held_bytes -= group.size_bytes;
            // They may belong to nested configurations.
            for item in group.items {
                self.push(item, observer);
            }
        }
    }

    /// Removes the keys of the next configuration.
    pub(super) fn pop_configuration(&mut self) -> Option<Vec<Item>> {
        self.groups.pop_first().map(|(_, group)| group.items)
    }

    /// Moves an item from the reader's memory budget, which it would block, to this one. Returns its size.
    fn hold(&mut self, item: &mut Item) -> usize {
        let permits = item.permit.num_permits();
        drop(item.permit.split(permits));
        let size_bytes = size_of::<Item>() + item.key.len() + item.content.size_bytes() as usize;
        self.held_bytes += size_bytes;
        size_bytes
    }

    fn configuration_of(&self, key: &Bytes) -> Option<Bytes> {
        if self.groups.is_empty() || key.starts_with(RESERVED_PREFIX.as_bytes()) {
            return None;
        }
        let mut ends = (0..key.len()).filter(|end| *end == 0 || key[end - 1] == b'/');
        ends.find(|end| self.groups.contains_key(&key[..*end])).map(|end| key.slice(..end))
    }
}

//! The sizes that quotas count: of a stored key, and of the keys that a command would leave.

use std::collections::btree_map::{BTreeMap, Entry};

use bytes::Bytes;
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::StoredValue;
use quorate_types::{ConflictPolicy, Revision};

use super::footprint::{Access, Footprint};
use super::{Machine, etcd, evaluate_key};

/// The size of each key plus its values in bytes, or `None` if the key does not exist.
pub(super) type Sizes = BTreeMap<Bytes, Option<u64>>;

/// Reads the current version of a key.
pub(super) type Get<'a> = &'a mut dyn FnMut(&[u8]) -> Result<Option<Version>, EngineError>;

pub(super) fn total(sizes: &Sizes) -> u64 {
    sizes.values().flatten().sum()
}

impl Machine {
    /// Bytes of a key and of its values. Expired and hidden values count until they are removed.
    pub(super) fn size(&self, key: &[u8], version: Version) -> Result<u64, EngineError> {
        let value_bytes = match self.policy {
            _ if self.etcd.is_some() => etcd::value_bytes(&version),
            Some(mut policy) => {
                if policy == ConflictPolicy::LastWriteWins {
                    policy = ConflictPolicy::Siblings;
                }
                evaluate_key(policy, key, version, |_| false)?.map_or(0, |it| it.value_bytes)
            }
            None => version.value.len(),
        };
        Ok((key.len() + value_bytes) as u64)
    }

    /// The current sizes of keys.
    pub(super) fn sizes(
        &self,
        keys: impl IntoIterator<Item = Bytes>,
        get: Get<'_>,
    ) -> Result<Sizes, EngineError> {
        let mut sizes = Sizes::new();
        for key in keys {
            if let Entry::Vacant(entry) = sizes.entry(key) {
                let key = entry.key();
                let size = get(key)?.map(|version| self.size(key, version)).transpose()?;
                entry.insert(size);
            }
        }
        Ok(sizes)
    }

    /// Whether the size of a key after this access depends on the values that it has before.
    pub(super) fn merges(&self, access: Access<'_>) -> bool {
        self.policy.is_some()
            && match access {
                Access::Put(write) => write.keeps_unseen,
                // An eventual write is counted, but never refused.
                Access::Update(update) => !update.is_majority_write,
                Access::Read | Access::Delete | Access::Modify => false,
            }
    }

    /// The sizes of the keys that one branch of a command would put, update or delete at `revision`.
    pub(super) fn sizes_after(
        &self,
        revision: Revision,
        footprint: &Footprint<'_>,
        branch: usize,
        get: Get<'_>,
    ) -> Result<Sizes, EngineError> {
        let mut sizes = Sizes::new();
        for (key, access) in footprint.branch(branch) {
            let live = match access {
                Access::Put(write) if self.merges(access) => {
                    self.try_put(revision, write, get(key)?)?
                }
                Access::Update(update) if self.merges(access) => {
                    self.try_update(revision, update, get(key)?)?
                }
                Access::Put(write) => {
                    sizes.insert(key.clone(), Some((key.len() + write.value.len()) as u64));
                    continue;
                }
                Access::Delete => Vec::new(),
                Access::Read | Access::Update(_) | Access::Modify => continue,
            };
            // No value has the dot of revision zero, so all of them are packed with their metadata.
            let version = StoredValue::pack(&live, Revision::ZERO).map(|it| Version {
                revision: revision.0,
                expiry: it.expiry,
                value: it.value,
                causal: it.causal,
            });
            sizes.insert(key.clone(), version.map(|it| self.size(key, it)).transpose()?);
        }
        Ok(sizes)
    }
}

//! Converts a plan to the contents that its step references. No I/O.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::layout::{content_hash, content_name, hash_from_name, opaque_content_name};
use super::plan::Plan;
use super::step::{ChangeList, ContentChange, Manifest, ManifestEntry};

/// Chunk size for storing a manifest as contents; below the value size limit.
pub(super) const CHUNK_BYTES: usize = 512 << 10;

/// The contents that a step references.
pub(super) struct StepDraft {
    pub manifest: Vec<String>,
    pub changes: Vec<String>,
    pub document: Vec<String>,
    /// New contents by name, excluding those already in the last step's manifest.
    pub contents: BTreeMap<String, Bytes>,
}

impl StepDraft {
    /// With `is_opaque`, hashes appear only inside contents, which the nodes encrypt. A hash in a key or in
    /// the step's record would let a reader of the disk test guesses of a secret. Opaque names are also unique.
    pub(super) fn from_plan(plan: &Plan, number: u64, is_opaque: bool) -> StepDraft {
        let empty = Manifest::default();
        let last = plan.base.head.as_ref().map_or(&empty, |head| &head.manifest);
        let stored =
            last.0.values().map(|line| (hash_from_name(&line.name).to_owned(), line.name.clone()));
        let mut stored: BTreeMap<String, String> = stored.collect();
        let mut contents = BTreeMap::new();
        let mut intern = |content: &Bytes| {
            let hash = content_hash(content);
            if let Some(name) = stored.get(hash.as_str()) {
                return String::clone(name);
            }
            // Never reuse contents of older steps: garbage collection deletes a content as soon as
            // the following step does not reference it.
            let name = if is_opaque {
                opaque_content_name(number, &hash)
            } else {
                content_name(number, &hash)
            };
            stored.insert(hash, name.clone());
            contents.insert(name.clone(), content.clone());
            name
        };
        let mut manifest = Manifest::default();
        for (key, value) in plan.after() {
            let managed =
                !plan.kept.contains(key) || last.0.get(key).is_some_and(|line| line.managed);
            let name = intern(value);
            manifest.0.insert(key.clone(), ManifestEntry { name, managed });
        }
        let mut change_list = ChangeList::default();
        for (key, change) in &plan.changes {
            // Without the old value, the change cannot be undone.
            if plan.base.unreadable.contains_key(key) {
                continue;
            }
            let change = ContentChange {
                before: change.before().map(&mut intern),
                after: change.after().map(&mut intern),
            };
            change_list.0.insert(key.clone(), change);
        }
        let mut split_chunks = |text: &[u8]| -> Vec<String> {
            let store = |chunk| {
                let name = if is_opaque {
                    opaque_content_name(number, "")
                } else {
                    content_name(number, &content_hash(chunk))
                };
                contents.insert(name.clone(), Bytes::copy_from_slice(chunk));
                name
            };
            text.chunks(CHUNK_BYTES).map(store).collect()
        };
        StepDraft {
            manifest: split_chunks(manifest.encode().as_bytes()),
            changes: split_chunks(change_list.encode().as_bytes()),
            document: split_chunks(&plan.document),
            contents,
        }
    }
}

//! Passes secret marks on between the two clusters, and keeps plain values from crossing under a mark.
//!
//! The marks are merged three ways, with those that both clusters were last seen to have as the base. Only a catalog
//! that is newer than the base is evidence that a mark was removed. In every doubt, and after a crash, the mark stays.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_client::secrets::MARK_PREFIX;
use quorate_cluster::catalog::{CatalogError, CatalogView, KeyspaceView};
use quorate_cluster::keyspace_rules::{Settings, with_keyspace_altered};
use quorate_gateway::keyring::SealingKey;
use quorate_gateway::request::secret_marks::{check_secrets, is_secret, marks};
use quorate_gateway::{Gateway, GatewayError};
use quorate_proto::internal::Catalog;
use quorate_proto::v1;
use quorate_types::sealed::key_id;
use quorate_types::{KeyspaceOptions, boxed_future, chain, stable_hash};
use tokio::time::Instant;

use super::admin::await_remote_cluster;
use super::amendments::user_key;
use super::pairs::{Change, Plan};
use super::side::{Side, Sides, describe};
use super::state::LinkState;
use super::{LinkError, STEP_TIMEOUT};

/// The interval at which a link compares the marks of the two clusters.
pub(super) const MARKS_INTERVAL: Duration = Duration::from_secs(1);

type Marks = BTreeSet<String>;

fn marks_of(described: &v1::LinkStepResponse) -> Result<Marks, LinkError> {
    let options = v1::KeyspaceOptions::decode(described.options.clone())
        .map_err(|error| LinkError::Other(format!("failed to decode keyspace options: {error}")))?;
    let marks = options.schemas.iter().filter_map(|it| it.prefix.strip_prefix(MARK_PREFIX));
    Ok(marks.map(str::to_owned).collect())
}

/// The marks that both clusters should have. `can_remove` tells for each side whether a mark of `shared` that it lacks
/// was removed there.
fn merge(shared: &[String], seen: &[Marks; 2], can_remove: [bool; 2]) -> Marks {
    let mut merged = &seen[0] | &seen[1];
    for mark in shared {
        if (0..2).any(|side| can_remove[side] && !seen[side].contains(mark)) {
            merged.remove(mark);
        }
    }
    merged
}

/// Gives both clusters the same marks, and returns whether that has changed any. The source of a copy is only read.
///
/// # Errors
///
/// [`LinkError::Mark`] if a cluster does not accept a mark, or as [`describe`].
pub(super) async fn exchange_marks(
    sides: &Sides,
    state: &mut LinkState,
) -> Result<bool, LinkError> {
    let has_changed = merge_marks(sides, state).await?;
    if has_changed {
        // Adds the new marks to the base, so that an unmark that follows at once is recognized.
        merge_marks(sides, state).await?;
    }
    Ok(has_changed)
}

/// Returns whether it has changed a cluster's marks.
async fn merge_marks(sides: &Sides, state: &mut LinkState) -> Result<bool, LinkError> {
    let described = describe(sides).await?;
    let seen = [marks_of(&described[0])?, marks_of(&described[1])?];
    let (is_copy, progress) = (sides[0].is_copy, &mut state.progress);
    let base_epochs = [0, 1].map(|side| progress.marks_epochs.get(side).copied().unwrap_or(0));
    let is_newer = |side: usize| described[side].catalog_epoch > base_epochs[side];
    let merged = merge(&progress.shared_marks, &seen, [!is_copy && is_newer(0), is_newer(1)]);
    let shared = Vec::from_iter(&seen[0] & &seen[1]);
    if shared != progress.shared_marks {
        progress.shared_marks = shared;
        progress.marks_epochs =
            [0, 1].map(|side| base_epochs[side].max(described[side].catalog_epoch)).into();
        state.save().await?;
    }
    let mut has_changed = false;
    for side in 0..if is_copy { 1 } else { 2 } {
        // New marks come first: one may replace a wider or narrower one.
        for prefix in merged.difference(&seen[side]).chain(seen[side].difference(&merged)) {
            let changed = sides[side].set_mark(prefix, merged.contains(prefix)).await;
            changed.map_err(|error| LinkError::Mark {
                prefix: prefix.clone(),
                cluster: ["this", "the other"][side],
                cause: chain(&error),
            })?;
            has_changed = true;
        }
    }
    Ok(has_changed)
}

/// Adds or removes a mark in this cluster. Unlike a client's change, it needs no key: a node without one refuses
/// the secrets that clients write, and stores those of the link as they arrive.
pub(super) async fn set_local_mark(
    gateway: &Gateway,
    name: &str,
    prefix: &str,
    is_marked: bool,
) -> Result<(), GatewayError> {
    let change = |base: &Catalog| {
        let view = CatalogView::new(base.clone())?;
        let missing = || CatalogError::KeyspaceMissing(name.to_owned());
        let mut options = view.keyspace(name).ok_or_else(missing)?.options.clone();
        let mark = format!("{MARK_PREFIX}{prefix}");
        if is_marked {
            options.schemas.insert(mark, "{}".to_owned());
        } else {
            options.schemas.remove(&mark);
        }
        check_secrets(with_keyspace_altered(base, name, &options, Settings::default())?, name)
    };
    gateway.boxed().change_catalog(Instant::now() + STEP_TIMEOUT, name, &change).await.map(drop)
}

/// Refuses a change of the marks of a read-only copy, unless its source has made it. The copy stores values as its
/// source does, so a mark of its own would encrypt nothing.
///
/// # Errors
///
/// `FIELD_INVALID`, also if the source does not respond.
#[boxed_future]
pub(crate) async fn check_marks_of_copy(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    next: &KeyspaceOptions,
    deadline: Instant,
) -> Result<(), GatewayError> {
    let [before, after] =
        [&keyspace.options, next].map(|it| Marks::from_iter(marks(it).map(str::to_owned)));
    let Some(link) = keyspace.copied_by().filter(|_| before != after) else { return Ok(()) };
    let source = async { marks_of(&Side::remote(gateway, link)?.describe().await?) };
    let source = await_remote_cluster(gateway, link, source, deadline).await?;
    if (&before ^ &after).iter().all(|mark| after.contains(mark) == source.contains(mark)) {
        return Ok(());
    }
    let problem = format!(
        "`{}` is a read-only copy, and takes its secret marks from its source; change the mark at {}",
        keyspace.name,
        link.endpoints.join(",")
    );
    Err(GatewayError::field("secrets", problem))
}

/// Whether a value of this key must be encrypted, and is not.
pub(super) fn is_exposed(options: &KeyspaceOptions, key: &[u8], payload: &[u8]) -> bool {
    !options.conflict.is_typed() && key_id(payload).is_none() && is_secret(options, key)
}

/// The changes that encrypt, where they are, the plain secrets that `plan` would copy. `None` if it has none. Such a
/// value was written before the mark reached its cluster. The caller holds the key until the changes are applied.
///
/// # Errors
///
/// This node lacks the active key.
pub(super) async fn seal_first(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    position: &Bytes,
    plan: &Plan,
) -> Result<Option<([Change; 2], SealingKey)>, GatewayError> {
    if marks(&keyspace.options).next().is_none() {
        return Ok(None);
    }
    let key = user_key(keyspace, position)?;
    let exposed = [1, 0].map(|target| {
        let values = plan.changes[target].adds.iter().map(|add| &add.value);
        Vec::from_iter(values.filter(|it| is_exposed(&keyspace.options, &key, &it.payload)))
    });
    if exposed.iter().all(Vec::is_empty) {
        return Ok(None);
    }
    let keyring = gateway.keyring();
    let active = keyring.sealing_key(keyspace, Instant::now() + STEP_TIMEOUT).await?;
    let mut changes: [Change; 2] = Default::default();
    for (change, values) in changes.iter_mut().zip(exposed) {
        for value in values {
            change.amendments.push(v1::ValueAmendment {
                written_at: value.timestamp.0,
                payload_hash: stable_hash(&value.payload),
                payload: Some(keyring.seal(
                    &active,
                    &key,
                    &value.payload,
                    gateway.random_bytes(),
                )?),
                ..v1::ValueAmendment::default()
            });
        }
    }
    Ok(Some((changes, active)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_catalog_removes_a_shared_mark() {
        let set = |marks: &[&str]| Marks::from_iter(marks.iter().map(|it| (*it).to_owned()));
        let shared = ["kept", "removed"].map(str::to_owned);
        let seen = [set(&["here", "kept", "removed"]), set(&["kept", "there"])];
        assert_eq!(merge(&shared, &seen, [true, true]), set(&["here", "kept", "there"]));
        assert_eq!(
            merge(&shared, &seen, [true, false]),
            set(&["here", "kept", "removed", "there"])
        );
    }
}

//! The administration API: keyspaces, nodes, ranges and the ring. Responses are the wire messages
//! of `quorate.v1`.
//!
//! These requests carry no request ID, so one that is not idempotent is retried only if the
//! previous attempt certainly had no effect.

mod calls;
mod layout;

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::options::{millis, quota_to_wire, to_wire};
use quorate_proto::v1;
use quorate_types::{Effect, KeyspaceOptions, PrefixQuota, Splitting, validate_keyspace_name};
use tokio::time::Instant;
use tonic::Streaming;

pub(crate) use self::calls::RetryPolicy;
use crate::alter::MaintenanceChange;
use crate::client::Client;
use crate::error::ClientError;
use crate::failure::Failure;

/// Changes to a keyspace's options. A field that is `None` stays unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceChange {
    /// How long superseded versions are kept.
    pub history: Option<Duration>,
    /// Default time to live of keys. Zero disables expiry.
    pub ttl: Option<Duration>,
    /// Maximum key length in bytes.
    pub key_max_bytes: Option<u32>,
    /// Maximum value length in bytes.
    pub value_max_bytes: Option<u32>,
    /// Size quota of the keyspace in bytes. 0 removes the quota.
    pub quota_bytes: Option<u64>,
    /// JSON Schemas as (key prefix, schema). An empty schema removes the prefix's schema.
    pub schemas: Vec<(String, String)>,
    /// Quotas as (key prefix, quota). A quota without limits removes the prefix's quota.
    pub quotas: Vec<(String, PrefixQuota)>,
}

/// Maintenance settings of a new keyspace: splitting, eviction and placement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Upkeep {
    /// Whether ranges are split automatically, manually or never.
    pub splitting: Splitting,
    /// Keys that are equal up to the first occurrence of this separator stay in one range. If
    /// empty, a range may split at any key.
    pub together: String,
    /// See [`Admin::set_eviction`]. 0 disables eviction.
    pub evict_above_bytes: u64,
    /// See [`Admin::set_geography`].
    pub geography: Option<v1::Geography>,
}

/// The administration API of a [`Client`].
#[derive(Clone, Debug)]
pub struct Admin {
    client: Client,
    /// See [`Admin::wait_for_all_nodes`].
    pub(crate) no_wait: bool,
}

impl Admin {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, no_wait: false }
    }

    /// Sets whether a change that protects data succeeds only once every node has it, which is the default. Such a
    /// change sets a schema or a secret mark, or takes access away. If a node does not confirm it within the
    /// client's timeout, it stays in effect, and the call fails with `NOT_CONVERGED` and [`Effect::Applied`].
    /// [`ClientError::missing_nodes`] then names the nodes.
    #[must_use]
    pub fn wait_for_all_nodes(self, wait: bool) -> Self {
        Self { no_wait: !wait, ..self }
    }

    /// Creates a keyspace. The cluster splits its ranges automatically if its options allow that.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `KEYSPACE_EXISTS`, `FIELD_INVALID`.
    pub async fn create_keyspace(
        &self,
        name: &str,
        options: &KeyspaceOptions,
    ) -> Result<v1::Keyspace, ClientError> {
        self.create_keyspace_with_defaults(name, options, MaintenanceChange::default()).await
    }

    /// Creates a keyspace with the given split policy.
    ///
    /// # Errors
    ///
    /// As [`Admin::create_keyspace`]; `FIELD_INVALID` if its ranges cannot be split.
    pub async fn create_keyspace_splitting(
        &self,
        name: &str,
        options: &KeyspaceOptions,
        splitting: Splitting,
    ) -> Result<v1::Keyspace, ClientError> {
        let maintenance = Upkeep { splitting, ..Upkeep::default() };
        self.create_keyspace_with(name, options, maintenance).await
    }

    /// Creates a keyspace and applies its maintenance settings in the same step.
    ///
    /// # Errors
    ///
    /// As [`Admin::create_keyspace_splitting`].
    pub async fn create_keyspace_with(
        &self,
        name: &str,
        options: &KeyspaceOptions,
        maintenance: Upkeep,
    ) -> Result<v1::Keyspace, ClientError> {
        let maintenance = MaintenanceChange {
            splitting: Some(maintenance.splitting),
            together: Some(maintenance.together),
            evict_above_bytes: Some(maintenance.evict_above_bytes),
            geography: maintenance.geography,
        };
        self.create_keyspace_with_defaults(name, options, maintenance).await
    }

    /// Like [`Admin::create_keyspace_with`], but the cluster chooses each setting that is `None`.
    ///
    /// # Errors
    ///
    /// As [`Admin::create_keyspace_splitting`].
    pub async fn create_keyspace_with_defaults(
        &self,
        name: &str,
        options: &KeyspaceOptions,
        maintenance: MaintenanceChange,
    ) -> Result<v1::Keyspace, ClientError> {
        options.validate()?;
        self.create(name, to_wire(options), maintenance).await
    }

    pub(crate) async fn create(
        &self,
        name: &str,
        options: v1::KeyspaceOptions,
        maintenance: MaintenanceChange,
    ) -> Result<v1::Keyspace, ClientError> {
        validate_keyspace_name(name)?;
        let request = v1::CreateKeyspaceRequest {
            name: name.to_owned(),
            options: Some(options),
            split: maintenance.splitting.map_or("", Splitting::as_str).to_owned(),
            together: maintenance.together.filter(|separator| !separator.is_empty()),
            evict_above_bytes: maintenance.evict_above_bytes.filter(|bytes| *bytes > 0),
            geography: maintenance.geography,
        };
        let response = self
            .call(RetryPolicy::IfNotApplied, request, async |mut admin, request| {
                admin.create_keyspace(request).await
            })
            .await?;
        response.keyspace.ok_or_else(|| ClientError::malformed("a keyspace"))
    }

    /// Changes a keyspace's options.
    ///
    /// # Errors
    ///
    /// See [`ClientError`] and [`Admin::wait_for_all_nodes`]; reason `KEYSPACE_NOT_FOUND`, `FIELD_INVALID`.
    pub async fn alter_keyspace(
        &self,
        name: &str,
        change: KeyspaceChange,
    ) -> Result<v1::Keyspace, ClientError> {
        validate_keyspace_name(name)?;
        let request = v1::AlterKeyspaceRequest {
            name: name.to_owned(),
            options: Some(change_to_wire(change)),
            ..v1::AlterKeyspaceRequest::default()
        };
        self.alter(request).await
    }

    /// Sets a keyspace's split policy.
    ///
    /// # Errors
    ///
    /// As [`Admin::alter_keyspace`]; `FIELD_INVALID` if its ranges cannot be split.
    pub async fn set_splitting(
        &self,
        name: &str,
        splitting: Splitting,
    ) -> Result<v1::Keyspace, ClientError> {
        let maintenance =
            MaintenanceChange { splitting: Some(splitting), ..MaintenanceChange::default() };
        self.alter_keyspace_with(name, KeyspaceChange::default(), maintenance).await
    }

    /// Keeps keys that are equal up to the first `separator` in one range from now on. An empty
    /// separator turns this off.
    ///
    /// # Errors
    ///
    /// As [`Admin::set_splitting`]; also fails if a range boundary already lies between such keys.
    pub async fn set_together(
        &self,
        name: &str,
        separator: &str,
    ) -> Result<v1::Keyspace, ClientError> {
        let maintenance = MaintenanceChange {
            together: Some(separator.to_owned()),
            ..MaintenanceChange::default()
        };
        self.alter_keyspace_with(name, KeyspaceChange::default(), maintenance).await
    }

    /// Turns a keyspace of mode `eventual` into a cache: the least recently written keys are
    /// deleted while its keys and values exceed `above_bytes`. 0 disables eviction.
    ///
    /// # Errors
    ///
    /// As [`Admin::alter_keyspace`].
    pub async fn set_eviction(
        &self,
        name: &str,
        above_bytes: u64,
    ) -> Result<v1::Keyspace, ClientError> {
        let maintenance = MaintenanceChange {
            evict_above_bytes: Some(above_bytes),
            ..MaintenanceChange::default()
        };
        self.alter_keyspace_with(name, KeyspaceChange::default(), maintenance).await
    }

    /// Sets which failures a keyspace must survive, where its leaders run, and whether they use
    /// read leases. Unset fields stay unchanged. Replicas and leaders then move automatically.
    ///
    /// # Errors
    ///
    /// As [`Admin::alter_keyspace`]; `FIELD_INVALID` if the nodes are not spread widely enough for
    /// it.
    pub async fn set_geography(
        &self,
        name: &str,
        geography: v1::Geography,
    ) -> Result<v1::Keyspace, ClientError> {
        let maintenance =
            MaintenanceChange { geography: Some(geography), ..MaintenanceChange::default() };
        self.alter_keyspace_with(name, KeyspaceChange::default(), maintenance).await
    }

    pub(crate) async fn alter(
        &self,
        request: v1::AlterKeyspaceRequest,
    ) -> Result<v1::Keyspace, ClientError> {
        let request = v1::AlterKeyspaceRequest { no_wait: self.no_wait, ..request };
        // Setting options is idempotent.
        let response = self
            .call(RetryPolicy::IdempotentChange, request, async |mut admin, request| {
                admin.alter_keyspace(request).await
            })
            .await?;
        response.keyspace.ok_or_else(|| ClientError::malformed("a keyspace"))
    }

    /// Drops a keyspace and all its data.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `KEYSPACE_NOT_FOUND`.
    pub async fn drop_keyspace(&self, name: &str) -> Result<(), ClientError> {
        validate_keyspace_name(name)?;
        let request = v1::DropKeyspaceRequest { name: name.to_owned() };
        self.call(RetryPolicy::IfNotApplied, request, async |mut admin, request| {
            admin.drop_keyspace(request).await
        })
        .await
        .map(|_| ())
    }

    /// Lists all keyspaces.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn list_keyspaces(&self) -> Result<Vec<v1::Keyspace>, ClientError> {
        self.keyspaces_named(String::new()).await
    }

    /// Returns the keyspace with this name, or `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn keyspace(&self, name: &str) -> Result<Option<v1::Keyspace>, ClientError> {
        validate_keyspace_name(name)?;
        let found = self.keyspaces_named(name.to_owned()).await?;
        Ok(found.into_iter().find(|keyspace| keyspace.name == name))
    }

    async fn keyspaces_named(&self, name: String) -> Result<Vec<v1::Keyspace>, ClientError> {
        let request = v1::ListKeyspacesRequest { name };
        self.call(RetryPolicy::Always, request, async |mut admin, request| {
            admin.list_keyspaces(request).await
        })
        .await
        .map(|response| response.keyspaces)
    }

    /// Returns the status of all nodes, as the responding node sees it.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn status(&self) -> Result<v1::StatusResponse, ClientError> {
        let request = v1::StatusRequest {};
        self.call(RetryPolicy::Always, request, async |mut admin, request| {
            admin.status(request).await
        })
        .await
    }

    /// Returns the responding node's recommendations: whether the cluster needs another node or
    /// could run with fewer, and any other actions to take.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn advise(&self) -> Result<v1::AdviseResponse, ClientError> {
        let request = v1::AdviseRequest {};
        self.call(RetryPolicy::Always, request, async |mut admin, request| {
            admin.advise(request).await
        })
        .await
    }

    /// Lists the ranges of a keyspace, or of all keyspaces if `keyspace` is empty. With `hash`,
    /// each replica hashes its state, which reads all its data.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn ranges(
        &self,
        keyspace: &str,
        hash: bool,
    ) -> Result<Vec<v1::RangeStatus>, ClientError> {
        let request = v1::RangesRequest { keyspace: keyspace.to_owned(), hash, sizes: false };
        self.call(RetryPolicy::Always, request, async |mut admin, request| {
            admin.ranges(request).await
        })
        .await
        .map(|response| response.ranges)
    }

    /// Returns each node's share of the placement ring.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn ring(&self) -> Result<Vec<v1::RingShare>, ClientError> {
        let request = v1::RingRequest {};
        self.call(RetryPolicy::Always, request, async |mut admin, request| {
            admin.ring(request).await
        })
        .await
        .map(|response| response.shares)
    }

    /// Makes the responding node transfer leadership of all its ranges to other nodes.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]. If the response was lost, some or all transfers may have happened.
    pub async fn hand_over(&self) -> Result<v1::HandOverResponse, ClientError> {
        let request = v1::HandOverRequest {};
        self.call(RetryPolicy::IfNotApplied, request, async |mut admin, request| {
            admin.hand_over(request).await
        })
        .await
    }

    /// Reports how each level would be served now for `key` or, without a key, for the keyspace's
    /// worst range, as the responding node sees it.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn explain(
        &self,
        keyspace: &str,
        key: Option<Bytes>,
    ) -> Result<v1::ExplainResponse, ClientError> {
        let request = v1::ExplainRequest { keyspace: keyspace.to_owned(), key };
        self.call(RetryPolicy::Always, request, async |mut admin, request| {
            admin.explain(request).await
        })
        .await
    }

    /// Replaces the lost `node` with the node `with` (0 selects the only registered node without
    /// ranges). Calls `progress` for each step and returns the last step.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]. If the replacement is interrupted, repeat the call to resume it.
    pub async fn replace_node(
        &self,
        node: u64,
        with: u64,
        mut progress: impl FnMut(&v1::ReplaceNodeProgress),
    ) -> Result<Option<v1::ReplaceNodeProgress>, ClientError> {
        let request = v1::ReplaceNodeRequest { node, with };
        let mut steps: Streaming<v1::ReplaceNodeProgress> = self
            .call(RetryPolicy::IfNotApplied, request, async |mut admin, request| {
                admin.replace_node(request).await
            })
            .await?;
        let mut last = None;
        loop {
            match steps.message().await {
                Ok(Some(step)) => {
                    progress(&step);
                    last = Some(step);
                }
                Ok(None) => return Ok(last),
                Err(status) => {
                    let failure = Failure::from_status(&status);
                    let effect = failure.effect();
                    return Err(self.to_client_error(failure, Instant::now(), 1, effect));
                }
            }
        }
    }

    /// Starts moving a range's replica to another node (`to` = 0 selects the node that holds the
    /// least), or reports the progress of that move. The move continues in the background.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; `FIELD_INVALID` explains why the move is not possible.
    pub async fn move_range(
        &self,
        range: u64,
        from: u64,
        to: u64,
    ) -> Result<v1::MoveRangeResponse, ClientError> {
        let request = v1::MoveRangeRequest { range, from, to };
        self.call(RetryPolicy::IdempotentChange, request, async |mut admin, request| {
            admin.move_range(request).await
        })
        .await
    }

    /// Starts splitting a range at `key`, or reports the progress of that split. `key` becomes the
    /// first key of the right half. The split continues in the background.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; `FIELD_INVALID` explains why the split is not possible.
    pub async fn split_range(
        &self,
        keyspace: &str,
        key: impl Into<Bytes>,
    ) -> Result<v1::SplitRangeResponse, ClientError> {
        let request = v1::SplitRangeRequest { keyspace: keyspace.to_owned(), key: key.into() };
        self.call(RetryPolicy::IdempotentChange, request, async |mut admin, request| {
            admin.split_range(request).await
        })
        .await
    }

    /// Starts merging the two ranges that meet at `key`, or reports the progress of that merge.
    /// `key` is the first key of the right range. The merge continues in the background.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; `FIELD_INVALID` explains why the merge is not possible.
    pub async fn merge_range(
        &self,
        keyspace: &str,
        key: impl Into<Bytes>,
    ) -> Result<v1::MergeRangeResponse, ClientError> {
        let request = v1::MergeRangeRequest { keyspace: keyspace.to_owned(), key: key.into() };
        self.call(RetryPolicy::IdempotentChange, request, async |mut admin, request| {
            admin.merge_range(request).await
        })
        .await
    }

    /// Lists those of `ranges` that have no majority, or all such ranges if it is empty. With `confirm`, continues each
    /// from its best surviving replica, which loses the writes that only the missing replicas have.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; `FIELD_INVALID` if a range does not exist, or the catalog has no majority.
    pub async fn recover_ranges(
        &self,
        ranges: &[u64],
        confirm: bool,
    ) -> Result<Vec<v1::LostRange>, ClientError> {
        let request = v1::RecoverRangesRequest { ranges: ranges.to_vec(), confirm };
        let response =
            self.call(RetryPolicy::IdempotentChange, request, async |mut admin, request| {
                admin.recover_ranges(request).await
            });
        Ok(response.await?.ranges)
    }

    /// Pauses or resumes the automatic rebuilding of the replicas of unreachable nodes.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn set_rebuilds_paused(&self, is_paused: bool) -> Result<(), ClientError> {
        let request = v1::PauseRebuildsRequest { resume: !is_paused };
        let response =
            self.call(RetryPolicy::IdempotentChange, request, async |mut admin, request| {
                admin.pause_rebuilds(request).await
            });
        response.await.map(drop)
    }

    /// Starts moving all replicas off a node, or stops that with `cancel`, and reports what the
    /// node still holds. Draining continues in the background: see [`Self::drain_progress`].
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; `FIELD_INVALID` names a range that no other node could take.
    pub async fn drain_node(
        &self,
        node: u64,
        cancel: bool,
    ) -> Result<v1::DrainNodeResponse, ClientError> {
        self.drain(v1::DrainNodeRequest { node, cancel, progress_only: false }).await
    }

    /// Reports what a node still holds, and whether it is being drained. Changes nothing.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; `FIELD_INVALID` if the node is not a member.
    pub async fn drain_progress(&self, node: u64) -> Result<v1::DrainNodeResponse, ClientError> {
        self.drain(v1::DrainNodeRequest { node, cancel: false, progress_only: true }).await
    }

    async fn drain(
        &self,
        request: v1::DrainNodeRequest,
    ) -> Result<v1::DrainNodeResponse, ClientError> {
        self.call(RetryPolicy::IdempotentChange, request, async |mut admin, request| {
            admin.drain_node(request).await
        })
        .await
    }

    /// Permanently removes a node that holds no replicas. With `force`, removes it even if it does
    /// not respond; its replicas are rebuilt first, and eventual writes that only it has are lost.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; `FIELD_INVALID` reports what the node still holds. If its `field` is `force`,
    /// the rebuild is in progress: repeat the call.
    pub async fn remove_node(&self, node: u64, force: bool) -> Result<(), ClientError> {
        let request = v1::RemoveNodeRequest { node, force };
        let response =
            self.call(RetryPolicy::IdempotentChange, request, async |mut admin, request| {
                admin.remove_node(request).await
            });
        response.await.map(drop)
    }

    /// Finalizes an upgrade: enables all features that every node supports, and returns the cluster
    /// version. No node can be downgraded afterwards.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; `FIELD_INVALID` names the nodes that do not respond.
    pub async fn finish_upgrade(&self) -> Result<u32, ClientError> {
        let request = v1::FinishUpgradeRequest {};
        let response =
            self.call(RetryPolicy::IdempotentChange, request, async |mut admin, request| {
                admin.finish_upgrade(request).await
            });
        Ok(response.await?.cluster_version)
    }

    /// Runs anti-entropy repair now on the eventual store of `keyspace`, or of all keyspaces if it
    /// is empty. Calls `progress` after each range.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]. If the repair is interrupted, completed repairs are kept.
    pub async fn repair(
        &self,
        keyspace: &str,
        mut progress: impl FnMut(&v1::RepairProgress),
    ) -> Result<(), ClientError> {
        let request = v1::RepairRequest { keyspace: keyspace.to_owned() };
        let mut steps: Streaming<v1::RepairProgress> = self
            .call(RetryPolicy::Always, request, async |mut admin, request| {
                admin.repair(request).await
            })
            .await?;
        loop {
            match steps.message().await {
                Ok(Some(step)) => progress(&step),
                Ok(None) => return Ok(()),
                Err(status) => {
                    let failure = Failure::from_status(&status);
                    return Err(self.to_client_error(failure, Instant::now(), 1, Effect::None));
                }
            }
        }
    }
}

fn schemas_to_wire(schemas: impl IntoIterator<Item = (String, String)>) -> Vec<v1::PrefixSchema> {
    let schemas = schemas.into_iter();
    schemas.map(|(prefix, schema)| v1::PrefixSchema { prefix, schema }).collect()
}

pub(crate) fn change_to_wire(change: KeyspaceChange) -> v1::KeyspaceOptions {
    v1::KeyspaceOptions {
        history_ms: change.history.map(millis),
        ttl_ms: change.ttl.map(millis),
        key_max_bytes: change.key_max_bytes,
        value_max_bytes: change.value_max_bytes,
        quota_bytes: change.quota_bytes,
        schemas: schemas_to_wire(change.schemas),
        quotas: change
            .quotas
            .iter()
            .map(|(prefix, quota)| quota_to_wire((prefix, quota)))
            .collect(),
        ..v1::KeyspaceOptions::default()
    }
}

//! Operations of the eventual store: updates of counters, sets and maps (CRDTs).
//!
//! Plain puts and deletes are in `writes`, merging is in `merges`, and retries are in `attempts`.

use bytes::Bytes;
use quorate_proto::{changes, v1};

use crate::attempts::CallOptions;
use crate::client::Client;
use crate::error::ClientError;
use crate::operation::ttl_millis;
use crate::options::WriteOptions;
use crate::request::{Request, Response};
use crate::response::Updated;
use crate::typed::Change;

impl Client {
    /// Updates a counter, set or map. The keyspace must have the matching conflict policy.
    ///
    /// A TTL in `options` applies to the parts that the update adds. A counter that already exists
    /// keeps its expiry.
    ///
    /// An update that contains an increment is not retried once an attempt may have arrived; it
    /// then fails with an unknown effect. Other updates are retried like puts.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put); reason `POLICY_MISMATCH` if the keyspace has another conflict policy,
    /// `COUNTER_OVERFLOW` if a sum would overflow 64 bits.
    pub async fn update(
        &self,
        key: impl Into<Bytes>,
        change: Change,
        options: WriteOptions,
    ) -> Result<Updated, ClientError> {
        let request = Request::Update(v1::UpdateRequest {
            keyspace: self.keyspace.to_string(),
            key: key.into(),
            change: Some(changes::to_wire(change)),
            consistency: options.consistency()?,
            context: options.context.clone(),
            request_id: None,
            ttl_ms: ttl_millis(options.ttl)?,
        });
        match self.run(request, CallOptions::write(&options)).await? {
            Response::Update(response) => Ok(response.into()),
            _ => Err(ClientError::malformed("an update response")),
        }
    }

    /// Adds `amount`, which may be negative, to a counter. Never applied twice: see
    /// [`update`](Self::update).
    ///
    /// # Errors
    ///
    /// As [`update`](Self::update).
    pub async fn increment(
        &self,
        key: impl Into<Bytes>,
        amount: i64,
        options: WriteOptions,
    ) -> Result<Updated, ClientError> {
        self.update(key, Change::Increment(amount), options).await
    }

    /// Adds elements to a set.
    ///
    /// # Errors
    ///
    /// As [`update`](Self::update).
    pub async fn set_add<E: Into<Bytes>>(
        &self,
        key: impl Into<Bytes>,
        elements: impl IntoIterator<Item = E>,
        options: WriteOptions,
    ) -> Result<Updated, ClientError> {
        let elements = elements.into_iter().map(Into::into).collect();
        self.update(key, Change::Add(elements), options).await
    }

    /// Removes elements from a set. Only observed additions are removed: those covered by
    /// [`context`](WriteOptions::context) or, without it, those that the coordinator has seen.
    /// Concurrent additions survive.
    ///
    /// # Errors
    ///
    /// As [`update`](Self::update).
    pub async fn set_remove<E: Into<Bytes>>(
        &self,
        key: impl Into<Bytes>,
        elements: impl IntoIterator<Item = E>,
        options: WriteOptions,
    ) -> Result<Updated, ClientError> {
        let elements = elements.into_iter().map(Into::into).collect();
        self.update(key, Change::Remove(elements), options).await
    }

    /// Sets a field of a map, replacing the field's observed values.
    ///
    /// # Errors
    ///
    /// As [`update`](Self::update).
    pub async fn map_put(
        &self,
        key: impl Into<Bytes>,
        field: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<Updated, ClientError> {
        let field = (field.into(), Change::Put(value.into()));
        self.update(key, Change::Fields(vec![field]), options).await
    }

    /// Removes fields from a map, with all their observed contents.
    ///
    /// # Errors
    ///
    /// As [`update`](Self::update).
    pub async fn map_remove<F: Into<Bytes>>(
        &self,
        key: impl Into<Bytes>,
        fields: impl IntoIterator<Item = F>,
        options: WriteOptions,
    ) -> Result<Updated, ClientError> {
        let fields = fields.into_iter().map(|name| (name.into(), Change::Delete));
        self.update(key, Change::Fields(fields.collect()), options).await
    }
}

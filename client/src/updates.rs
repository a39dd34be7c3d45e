//! Operations of the eventual store: updates of counters, sets and maps (CRDTs), and merging of
//! concurrent values.
//!
//! Plain puts and deletes are in `writes`; retries are in `attempts`.

use bytes::Bytes;
use quorate_proto::{changes, v1};
use quorate_types::{Ack, FieldError, Ladder, Level, Rung};

use crate::attempts::CallOptions;
use crate::client::Client;
use crate::error::ClientError;
use crate::operation::ttl_millis;
use crate::options::{ReadOptions, WriteOptions};
use crate::request::{Request, Response};
use crate::response::{Entry, Updated, Written};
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

    /// Reads all values of a key and replaces them with the result of `merge`. `merge` receives no
    /// entries if the key does not exist, and several if writes were concurrent. The put carries
    /// the causal context of that read (not that of `options`), so a value written meanwhile is
    /// kept as a sibling for the next merge. Unless `options` has a TTL, the result expires with the
    /// last of the merged values.
    ///
    /// For eventual levels only. In a `strong` keyspace, use
    /// [`compare_and_set`](Self::compare_and_set).
    ///
    /// ```no_run
    /// use quorate_client::{Client, WriteOptions};
    ///
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let options = WriteOptions {
    ///     ladder: Some("eventual:quorum".parse()?),
    ///     ..WriteOptions::default()
    /// };
    /// // A shopping cart, one article per line: take the union of all carts and add an article.
    /// client
    ///     .read_modify_write("cart", options, |siblings| {
    ///         let mut articles: Vec<&[u8]> = siblings
    ///             .iter()
    ///             .flat_map(|sibling| sibling.value.split(|byte| *byte == b'\n'))
    ///             .chain([&b"apples"[..]])
    ///             .collect();
    ///         articles.sort();
    ///         articles.dedup();
    ///         articles.join(&b'\n')
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`get_with`](Self::get_with) and [`put_with`](Self::put_with); a level that is not
    /// eventual is refused before anything is written.
    pub async fn read_modify_write<V: Into<Bytes>>(
        &self,
        key: impl Into<Bytes>,
        options: WriteOptions,
        merge: impl FnOnce(&[Entry]) -> V,
    ) -> Result<Written, ClientError> {
        let key = key.into();
        let read = ReadOptions {
            ladder: options.ladder.as_ref().map(read_ladder),
            token: options.token.clone(),
            timeout: options.timeout,
            ..ReadOptions::default()
        };
        let got = self.get_with(key.clone(), read).await?;
        if !matches!(got.receipt.level, Some(Level::Eventual { .. })) {
            let problem =
                "merging requires an eventual level; at linearizable, use compare_and_set";
            return Err(FieldError::new("consistency.rungs", problem).into());
        }
        let context = got.receipt.context.clone();
        let seen: Vec<Entry> = got.values_by_dot().into_iter().cloned().collect();
        let ttl = options.ttl.or_else(|| got.remaining_ttl(&seen));
        let options = WriteOptions { context: Some(context), ttl, ..options };
        self.put_with(key, merge(&seen), options).await
    }
}

/// The same levels for a read, without the write-only settings `strict` and `ack`.
fn read_ladder(write: &Ladder) -> Ladder {
    let rungs = write.rungs().iter().map(|rung| Rung {
        level: match rung.level {
            Level::Eventual { copies, .. } => {
                Level::Eventual { copies, strict: false, ack: Ack::Disk }
            }
            level @ (Level::Linearizable | Level::Bounded(_) | Level::Session | Level::Stale) => {
                level
            }
        },
        budget: rung.budget,
    });
    Ladder(rungs.collect())
}

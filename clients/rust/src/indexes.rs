//! Creates, lists and drops secondary indexes. Index reads are in `queries`.

use std::time::Duration;

use quorate_proto::v1::{self, index::State};

use crate::admin::{Admin, RetryPolicy};
use crate::error::ClientError;

/// Polling interval while an index is being built.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The definition of an index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexOptions {
    /// The indexed expression, such as `$.mail`, `split_part(key, '/', 2)` or `lower($.name)`.
    pub on: String,
    /// Only keys with this prefix are indexed.
    pub prefix: String,
    /// Forbids two keys with the same term. Only for keyspaces of mode `strong`.
    pub unique: bool,
}

impl IndexOptions {
    /// An index of all keys on `expression`.
    pub fn on(expression: impl Into<String>) -> Self {
        Self { on: expression.into(), ..Self::default() }
    }
}

impl Admin {
    /// Starts building an index in the background, unless an identical one exists.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `ALREADY_EXISTS` if a different index has this name, or
    /// `FIELD_INVALID`.
    pub async fn create_index(
        &self,
        keyspace: &str,
        name: &str,
        options: IndexOptions,
    ) -> Result<v1::Index, ClientError> {
        let request = v1::CreateIndexRequest {
            keyspace: keyspace.to_owned(),
            index: Some(v1::Index {
                name: name.to_owned(),
                on: options.on,
                prefix: options.prefix,
                unique: options.unique,
                ..v1::Index::default()
            }),
        };
        let response =
            self.call(RetryPolicy::IdempotentChange, request, async |mut admin, request| {
                admin.create_index(request).await
            });
        let index = response.await?.index;
        index.ok_or_else(|| ClientError::malformed("an index"))
    }

    /// Waits, without a timeout, until an index is ready or has failed, and returns it. Returns
    /// `None` if it was dropped. Calls `progress` with its state while waiting.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn await_index(
        &self,
        keyspace: &str,
        created: &v1::Index,
        mut progress: impl FnMut(&v1::Index),
    ) -> Result<Option<v1::Index>, ClientError> {
        loop {
            let all = self.list_indexes(keyspace).await?;
            match all.into_iter().find(|index| index.id == created.id) {
                Some(index) if matches!(index.state(), State::Building | State::Checking) => {
                    progress(&index);
                }
                finished => return Ok(finished),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Lists a keyspace's indexes and their build progress.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `KEYSPACE_NOT_FOUND`.
    pub async fn list_indexes(&self, keyspace: &str) -> Result<Vec<v1::Index>, ClientError> {
        let request = v1::ListIndexesRequest { keyspace: keyspace.to_owned() };
        let response = self.call(RetryPolicy::Always, request, async |mut admin, request| {
            admin.list_indexes(request).await
        });
        Ok(response.await?.indexes)
    }

    /// Drops an index. The indexed keys are not affected.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `INDEX_NOT_FOUND`.
    pub async fn drop_index(&self, keyspace: &str, name: &str) -> Result<(), ClientError> {
        let request = v1::DropIndexRequest { keyspace: keyspace.to_owned(), name: name.to_owned() };
        let response = self.call(RetryPolicy::IfNotApplied, request, async |mut admin, request| {
            admin.drop_index(request).await
        });
        response.await.map(drop)
    }
}

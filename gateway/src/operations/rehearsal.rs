//! Rehearsal: a transaction that requires one key to be both absent and present. It never writes, and fails
//! wherever `then` would be rejected. Only quotas need code for that, because the log checks them as it writes.

use std::collections::BTreeMap;

use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1::expect::State;
use quorate_proto::v1::{self, operation};
use quorate_types::boxed_future;
use quorate_types::config_keys::PlannedWrite;
use quorate_types::limits::BATCH_OPERATIONS_MAX;

use crate::operations::Operations;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::secret_cipher::{OVERHEAD_BYTES, is_sealed};

/// Whether two consecutive compares contradict each other.
pub(super) fn is_rehearsal(request: &v1::TxnRequest) -> bool {
    fn state(compare: &v1::Compare) -> Option<&State> {
        compare.expect.as_ref()?.state.as_ref()
    }
    request.compare.windows(2).any(|pair| {
        matches!(
            (state(&pair[0]), state(&pair[1])),
            (Some(State::Absent(_)), Some(State::Present(_)))
        ) && pair[0].key == pair[1].key
    })
}

fn plain_bytes(value: &[u8]) -> usize {
    value.len().saturating_sub(usize::from(is_sealed(value)) * OVERHEAD_BYTES)
}

impl Operations {
    /// Checks the writes of `then` against the quotas. A node without a replica leaves that to the node to which it
    /// forwards the transaction.
    ///
    /// # Errors
    ///
    /// `QUOTA_EXCEEDED`, or the error of a read.
    #[boxed_future]
    pub(super) async fn rehearse_quotas(
        &self,
        keyspace: &KeyspaceView,
        request: &v1::TxnRequest,
        context: Context,
    ) -> Result<(), GatewayError> {
        let options = &keyspace.options;
        let has_quota = options.quota_bytes.is_some() || !options.quotas.is_empty();
        let group = keyspace.ranges.iter().find_map(|range| self.node.group(range.id));
        // The ranges of a hash-partitioned keyspace each have a part of the quota.
        let Some(group) = group.filter(|_| has_quota && options.partitioning.buckets() <= 1) else {
            return Ok(());
        };
        let sizes = request.then.iter().filter_map(|it| match it.operation.as_ref()? {
            operation::Operation::Put(put) => {
                Some((put.key.clone(), Some(plain_bytes(&put.value))))
            }
            operation::Operation::Delete(delete) => Some((delete.key.clone(), None)),
            operation::Operation::Get(_) => None,
        });
        let sizes: BTreeMap<_, _> = sizes.collect();
        let planned = |(key, after_bytes)| PlannedWrite { key, before_bytes: None, after_bytes };
        let mut writes: Vec<PlannedWrite> = sizes.into_iter().map(planned).collect();
        let reads = Context::new(context.arrived, context.deadline);
        for chunk in writes.chunks_mut(BATCH_OPERATIONS_MAX) {
            let get = |write: &PlannedWrite| v1::Operation {
                operation: Some(operation::Operation::Get(operation::Get {
                    key: write.key.clone(),
                })),
            };
            let batch = v1::BatchRequest {
                keyspace: keyspace.name.clone(),
                operations: chunk.iter().map(get).collect(),
                consistency: Some(v1::Consistency::default()),
                request_id: None,
            };
            for (write, result) in chunk.iter_mut().zip(self.batch(batch, reads).await?.results) {
                write.before_bytes = match result.error {
                    // The value did not fit into the response. An unknown size must not cause a rejection.
                    Some(_) => write.after_bytes,
                    None => result.entry.map(|entry| plain_bytes(&entry.value)),
                };
            }
        }
        match self.strong.exceeded_quota(keyspace, &group, &writes, context.deadline).await? {
            Some(what) => {
                Err(GatewayError::QuotaExceeded { keyspace: keyspace.name.clone(), what })
            }
            None => Ok(()),
        }
    }
}

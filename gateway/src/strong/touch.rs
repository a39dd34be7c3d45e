//! Proposes a touch, which sets a key's TTL, to the log of the key's range.

use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::internal::{self, command};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::machine::ApplyOutcome;
use quorate_types::Mode;

use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::unexpected_outcome;
use crate::strong::StrongPath;
use crate::strong::write::CommittedWrite;

impl StrongPath {
    /// `ttl` is in microseconds, and not zero.
    pub(crate) async fn touch(
        &self,
        keyspace: &KeyspaceView,
        ttl: u64,
        request: &v1::TouchRequest,
        context: Context,
    ) -> Result<v1::TouchResponse, GatewayError> {
        let (consistency, id) = (request.consistency.as_ref(), request.request_id.as_ref());
        let mut write = self.prepare_write(keyspace, &request.key, consistency, id, context)?;
        write.reads_state = true;
        let operation = || {
            let conflict = keyspace.options.conflict.to_string();
            // Only the eventual store and contexts refer to the identity of a value.
            let keeps_identity = keyspace.options.mode == Mode::Mixed;
            let key = write.key.clone();
            command::Operation::Touch(internal::Touch { key, ttl, conflict, keeps_identity })
        };
        let resend = || {
            let (consistency, request_id) = (write.consistency(), write.request_id());
            Request::Touch(v1::TouchRequest { consistency, request_id, ..request.clone() })
        };
        self.commit_write(&write, operation, touch_response, resend).await
    }
}

fn touch_response(committed: CommittedWrite<'_>) -> Result<v1::TouchResponse, GatewayError> {
    let (ApplyOutcome::Compared { succeeded: found, .. }
    | ApplyOutcome::Deduplicated { succeeded: found, .. }) = committed.proposed.applied.outcome
    else {
        return Err(unexpected_outcome(&committed.proposed));
    };
    let revision = if found { committed.receipt.revision } else { 0 };
    Ok(v1::TouchResponse { found, revision, receipt: Some(committed.receipt) })
}

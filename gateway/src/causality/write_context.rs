//! What the receipt of a write reports about its key: the client's next causal context, and the siblings.

use bytes::Bytes;
use quorate_cluster::catalog::KeyspaceView;
use quorate_types::RangeId;
use quorate_types::causal::{Dots, KeyState};

use super::Causality;
use crate::request::errors::GatewayError;
use crate::request::key::KeyRef;
use crate::{metrics, planted_bugs};

/// A key after a put or delete.
pub(crate) struct WrittenKey<'a> {
    /// The range that issued the write's dots.
    pub(crate) range: RangeId,
    /// The key's state at the node that served the write.
    pub(crate) state: &'a KeyState,
    /// The write's dots.
    pub(crate) dots: &'a Dots,
}

impl Causality {
    /// The context for the client's next write. The response of a put or delete has no values, so the context
    /// must cover none that other clients wrote: it is the request's context, `sealed`, and the write itself.
    ///
    /// If the key has no other values, the key's own context replaces the same, and does not grow with each write.
    pub(crate) fn context_after_write(
        &self,
        key_ref: &KeyRef<'_>,
        sealed: Option<&Bytes>,
        written: &WrittenKey<'_>,
    ) -> Result<Bytes, GatewayError> {
        let WrittenKey { range, state, dots } = *written;
        let source =
            self.context_source(range, state.live().filter(|(dot, _)| dots.contains(*dot)));
        if state.live().all(|(dot, _)| dots.contains(*dot)) {
            return Ok(self.seal_context(key_ref, &planted_bugs::context(state), source));
        }
        let mut seen = self.decode_context(key_ref, sealed)?.unwrap_or_default();
        seen.union(dots);
        Ok(self.seal_context(key_ref, &seen, source))
    }

    /// The number of siblings after a write, for its receipt. Counts a conflict if there are any.
    pub(crate) fn report_siblings(&self, keyspace: &KeyspaceView, state: &KeyState) -> u32 {
        let siblings = self.count_siblings(keyspace, state);
        if !keyspace.options.conflict.is_typed() && siblings > 0 {
            metrics::record_conflict_created(keyspace);
        }
        u32::try_from(siblings).unwrap_or(u32::MAX)
    }
}

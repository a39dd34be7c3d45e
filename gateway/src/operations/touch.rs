//! Touch: gives a key a new TTL. Like a put that keeps the TTL, it needs the key's state, so only the log serves it.

use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1;
use quorate_types::{Mode, Operation, boxed_future};

use crate::operations::Operations;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::validate;
use crate::strong::write::write_context;

impl Operations {
    /// Sets the TTL of one key.
    ///
    /// # Errors
    ///
    /// See [`GatewayError`]. A missing key is not an error.
    #[boxed_future]
    pub(crate) async fn touch(
        &self,
        request: &v1::TouchRequest,
        context: Context,
    ) -> Result<v1::TouchResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let (options, consistency) = (&keyspace.options, request.consistency.as_ref());
        validate::key("key", &request.key, options)?;
        check_ttl_change("touch", keyspace, consistency)?;
        let ttl = validate::put_ttl("ttl_ms", request.ttl_ms, &request.key, 0, options)?;
        if ttl == 0 {
            let problem = "specify a TTL; to make a key permanent, put it without one";
            return Err(GatewayError::field("ttl_ms", problem));
        }
        self.causality.fence(keyspace, &request.key, consistency, &context).await?;
        let context = write_context(keyspace, Operation::CompareAndSet, consistency, context)?;
        self.strong.touch(keyspace, ttl, request, context).await
    }
}

/// Checks that a touch, or a write that keeps the TTL, can be served. The error names `field`.
pub(super) fn check_ttl_change(
    field: &'static str,
    keyspace: &KeyspaceView,
    consistency: Option<&v1::Consistency>,
) -> Result<(), GatewayError> {
    let mut rungs = consistency.iter().flat_map(|it| &it.rungs);
    let problem = if keyspace.options.conflict.is_typed() {
        "the parts of a counter, set or map have their own TTLs; pass a TTL with an update"
    } else if keyspace.options.mode == Mode::Eventual
        || rungs.any(|it| it.level() == v1::Level::Eventual)
    {
        "requires the level linearizable, in a strong or mixed keyspace; otherwise put the value with a TTL"
    } else {
        return Ok(());
    };
    Err(GatewayError::field(field, problem))
}

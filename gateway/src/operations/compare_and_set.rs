//! Compare-and-set: a conditional write, which only the log can serve.

use bytes::Bytes;
use quorate_proto::internal::Rewrite;
use quorate_proto::v1;
use quorate_types::{Operation, boxed_future};

use crate::operations::Operations;
use crate::operations::touch::check_ttl_change;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::put_expiry::ExpiryFields;
use crate::request::validate;
use crate::strong::write::{check_put_allowed, write_context};

impl Operations {
    /// Writes one key if its current state is the expected one.
    ///
    /// # Errors
    ///
    /// See [`GatewayError`]. A failed condition is not an error here.
    #[boxed_future]
    pub(crate) async fn compare_and_set(
        &self,
        request: v1::CompareAndSetRequest,
        context: Context,
    ) -> Result<v1::CompareAndSetResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let relaxed = context.is_rewrite.then(|| validate::for_rewrite(&keyspace.options));
        let options = relaxed.as_ref().unwrap_or(&keyspace.options);
        let (value, rewrite) = if context.is_rewrite {
            rewritten_values(&request.value)?
        } else {
            (request.value.clone(), Rewrite::default())
        };
        validate::key("key", &request.key, options)?;
        validate::value("value", &value, options)?;
        check_put_allowed(&request.key, options)?;
        self.schemas
            .check(options, context.deadline, |checker| {
                checker.value("value", &request.key, &request.value)
            })
            .await?;
        validate::expect("expect", request.expect.as_ref())?;
        let (expires_at, ttl_ms, keep_ttl) = (request.expires_at, request.ttl_ms, request.keep_ttl);
        let fields = ExpiryFields { expires_at, ttl_ms, keep_ttl, lease: request.lease };
        let expiry = fields.validate(&request.key, options, &self.node)?;
        let consistency = request.consistency.as_ref();
        if request.keep_ttl {
            check_ttl_change("keep_ttl", keyspace, consistency)?;
        }
        self.causality.fence(keyspace, &request.key, consistency, &context).await?;
        if request.keep_ttl && request.lease == 0 {
            self.check_can_keep_lease(keyspace, &request.key, context).await?;
        }
        let context = write_context(keyspace, Operation::CompareAndSet, consistency, context)?;
        self.strong.compare_and_set(keyspace, expiry, &request, value, rewrite, context).await
    }
}

/// Decodes the value of a [rewrite](Context::is_rewrite) into either a single value, or siblings or amendments.
fn rewritten_values(encoded: &Bytes) -> Result<(Bytes, Rewrite), GatewayError> {
    let rewrite: Rewrite = prost::Message::decode(encoded.clone()).unwrap_or_default();
    match &rewrite.values[..] {
        [] if rewrite.amendments.is_empty() => {
            Err(GatewayError::internal("invalid values in a rewrite"))
        }
        [only] => Ok((only.payload.clone(), Rewrite::default())),
        _ => Ok((Bytes::new(), rewrite)),
    }
}

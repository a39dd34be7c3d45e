//! The IDs by which ranges recognize the retries of a write.

use quorate_proto::v1::{self, pipeline_request::Request};

use crate::causality::Causality;
use crate::request::errors::GatewayError;
use crate::request::request_ids::{WriteId, request_id_to_wire};
use crate::request::validate;

impl Causality {
    /// The client's request ID, or a new one if it sent none.
    pub fn resolve_write_id(&self, id: Option<&v1::RequestId>) -> Result<WriteId, GatewayError> {
        let Some(id) = id else {
            return Ok(self.request_ids.next(self.node.clock()));
        };
        validate::request_id(id)?;
        Ok(WriteId::from_wire(id, self.node.expiry_clock()))
    }

    /// Assigns a request ID to a write that has none. Returns whether it did.
    pub(crate) fn ensure_request_id(&self, request: &mut Request) -> bool {
        let Some(request_id) = request.request_id_mut() else {
            return false;
        };
        let is_id_generated = request_id.is_none();
        if is_id_generated {
            *request_id = request_id_to_wire(&self.request_ids.next(self.node.clock()));
        }
        is_id_generated
    }
}

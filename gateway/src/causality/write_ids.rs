//! The IDs by which ranges recognize the retries of a write.

use std::time::Duration;

use quorate_eventual::EventualError;
use quorate_proto::v1::{self, pipeline_request::Request};

use crate::causality::Causality;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::request_ids::{Stamp, WriteId, request_id_to_wire};
use crate::request::validate;

/// An overloaded node responds with `CLOCK_SKEW` to one in this many writes whose time is long past.
const WRITES_PER_CORRECTION: u64 = 8;

impl Causality {
    /// The client's request ID, or a new one if it sent none.
    pub fn resolve_write_id(&self, id: Option<&v1::RequestId>) -> Result<WriteId, GatewayError> {
        self.write_id_before(id, Duration::ZERO)
    }

    /// Like [`Causality::resolve_write_id`], but does not mistake a wait on this node for a slow client clock.
    pub(crate) fn write_id_on_arrival(
        &self,
        id: Option<&v1::RequestId>,
        context: &Context,
    ) -> Result<WriteId, GatewayError> {
        self.write_id_before(id, context.arrived.elapsed())
    }

    fn write_id_before(
        &self,
        id: Option<&v1::RequestId>,
        waited: Duration,
    ) -> Result<WriteId, GatewayError> {
        let Some(id) = id else {
            return Ok(self.request_ids.next(self.node.clock()));
        };
        validate::request_id(id)?;
        let mut clock = self.node.expiry_clock();
        clock.now = clock.now.saturating_sub(waited);
        Ok(WriteId::from_wire(id, clock))
    }

    /// Whether an attempt is a retry, or claims a time that is long past. Some writes of a client whose clock may be slow
    /// do not count, so that an overloaded node still tells it the time.
    pub(crate) fn is_late(&self, id: &v1::RequestId) -> bool {
        let clock = self.node.expiry_clock();
        let write = WriteId::from_wire(id, clock);
        let gets_time = matches!(write.stamp, Stamp::Skewed(_))
            && id.sequence.is_multiple_of(WRITES_PER_CORRECTION);
        write.retry_age.is_some() || write.is_stale(clock.now) && !gets_time
    }

    /// Refuses an eventual write whose time contradicts this node's clock, if its client can correct that time. The
    /// attempt may have been delayed, and would then erase later writes.
    pub(crate) fn refuse_skewed(&self, id: &WriteId) -> Result<(), GatewayError> {
        if matches!(id.stamp, Stamp::Skewed(_)) {
            let cluster_time = self.node.expiry_clock().wall();
            return Err(EventualError::ClockSkew { cluster_time }.into());
        }
        Ok(())
    }

    /// The clock to claim for the writes of an eventual batch or prefix delete. The request is refused or late as a
    /// whole, so the time that its own writes take must not count.
    pub(crate) fn clock_of_batch(
        &self,
        id: Option<&v1::RequestId>,
        context: &Context,
    ) -> Result<v1::ClientClock, GatewayError> {
        let Some(id) = id else { return Ok(v1::ClientClock::Unspecified) };
        let id = self.write_id_on_arrival(Some(id), context)?;
        self.refuse_skewed(&id)?;
        if matches!(id.stamp, Stamp::Ahead(_)) {
            return Err(EventualError::RetryUnknown.into());
        }
        let is_trusted = matches!(id.stamp, Stamp::Trusted(_));
        let is_late = id.retry_age.is_some() || id.is_stale(self.node.expiry_clock().now);
        Ok(if is_trusted && is_late {
            v1::ClientClock::Corrected
        } else {
            v1::ClientClock::Unspecified
        })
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

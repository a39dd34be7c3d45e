//! The errors of the latest rejected transactions over several ranges, so that a retry gets the error of the first
//! attempt. No single log knows it: any of the ranges can reject an attempt, each for its own reason.

use std::collections::VecDeque;

use quorate_types::RequestId;
use tracing_mutex::parkinglot::Mutex;

use crate::request::errors::GatewayError;
use crate::strong::write::Write;

/// Maximum number of errors per node. Beyond it, the oldest is dropped.
const REJECTIONS_MAX: usize = 256;

/// Errors by request ID and digest, oldest first.
#[derive(Default)]
pub(super) struct Rejections(Mutex<VecDeque<((RequestId, u32), GatewayError)>>);

impl Rejections {
    /// Remembers why a transaction was rejected. Its request ID must be closed.
    pub(super) fn record(&self, write: &Write<'_>, error: GatewayError) {
        let mut rejections = self.0.lock();
        if rejections.len() == REJECTIONS_MAX {
            rejections.pop_front();
        }
        rejections.push_back((identity(write), error));
    }

    /// The error of an earlier attempt of a transaction.
    pub(super) fn find(&self, write: &Write<'_>) -> Option<GatewayError> {
        self.0.lock().iter().find(|(id, _)| *id == identity(write)).map(|(_, error)| error.clone())
    }
}

fn identity(write: &Write<'_>) -> (RequestId, u32) {
    (write.write_id.id, write.context.digest)
}

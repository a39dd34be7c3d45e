//! Converts gateway errors to their two wire formats.

use std::collections::HashMap;
use std::time::Duration;

use quorate_proto::v1;
use quorate_types::Reason;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::text::truncate_message;
use super::{ERROR_DOMAIN, GatewayError};

impl From<GatewayError> for v1::Error {
    fn from(error: GatewayError) -> Self {
        if let GatewayError::Remote(error) = error {
            return *error;
        }
        let retry_after = error.retry_after().unwrap_or_default();
        v1::Error {
            code: (error.code() as i32).cast_unsigned(),
            message: truncate_message(&error.to_string()),
            reason: error.reason().map_or("", Reason::as_str).to_owned(),
            effect: error.effect().as_str().to_owned(),
            retry_after_ms: u32::try_from(retry_after.as_millis()).unwrap_or(u32::MAX),
            metadata: error.metadata(),
        }
    }
}

impl From<GatewayError> for Status {
    fn from(error: GatewayError) -> Self {
        status_of(v1::Error::from(error))
    }
}

/// Builds the gRPC status of a unary call from an in-band error.
pub fn status_of(error: v1::Error) -> Status {
    let code = Code::from_i32(error.code.cast_signed());
    let mut details = ErrorDetails::new();
    if error.retry_after_ms > 0 {
        details.set_retry_info(Some(Duration::from_millis(u64::from(error.retry_after_ms))));
    }
    if let (Some(field), Some(problem)) =
        (error.metadata.get("field"), error.metadata.get("problem"))
    {
        details.add_bad_request_violation(field, problem);
    }
    if code == Code::FailedPrecondition {
        let subject = error.metadata.values().next().cloned().unwrap_or_default();
        details.add_precondition_failure_violation(&error.reason, subject, &error.message);
    }
    let mut metadata = error.metadata;
    metadata.insert("effect".to_owned(), error.effect);
    let metadata: HashMap<_, _> = metadata.into_iter().collect();
    details.set_error_info(error.reason, ERROR_DOMAIN, metadata);
    Status::with_error_details(code, error.message, details)
}

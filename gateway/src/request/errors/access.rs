//! Maps authentication and authorization failures to error codes, reasons and metadata.

use quorate_cluster::access::view::AccessError;
use quorate_types::Reason;
use tonic::Code;

pub(super) fn access_code_and_reason(refusal: &AccessError) -> (Code, Reason) {
    match refusal {
        AccessError::Unauthenticated
        | AccessError::BadSecret
        | AccessError::BadJwt { .. }
        | AccessError::BadPassword => (Code::Unauthenticated, Reason::Unauthenticated),
        AccessError::UnknownUser { .. } | AccessError::PermissionDenied { .. } => {
            (Code::PermissionDenied, Reason::PermissionDenied)
        }
    }
}

pub(super) fn access_metadata(refusal: &AccessError, mut put: impl FnMut(&str, String)) {
    match refusal {
        AccessError::Unauthenticated
        | AccessError::BadSecret
        | AccessError::BadJwt { .. }
        | AccessError::BadPassword => {}
        AccessError::UnknownUser { user } => put("user", user.clone()),
        AccessError::PermissionDenied { user, keyspace, permission, .. } => {
            put("user", user.clone());
            put("keyspace", keyspace.clone());
            put("permission", permission.to_string());
        }
    }
}

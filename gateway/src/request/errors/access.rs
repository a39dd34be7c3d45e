//! Maps authentication and authorization failures to error codes, reasons and metadata.

use quorate_cluster::access::view::Refusal;
use quorate_types::Reason;
use tonic::Code;

pub(super) fn access_meaning(refusal: &Refusal) -> (Code, Reason) {
    match refusal {
        Refusal::Unknown | Refusal::BadSecret | Refusal::BadJwt { .. } | Refusal::BadPassword => {
            (Code::Unauthenticated, Reason::Unauthenticated)
        }
        Refusal::NoUser { .. } | Refusal::Missing { .. } => {
            (Code::PermissionDenied, Reason::PermissionDenied)
        }
    }
}

pub(super) fn access_metadata(refusal: &Refusal, mut put: impl FnMut(&str, String)) {
    match refusal {
        Refusal::Unknown | Refusal::BadSecret | Refusal::BadJwt { .. } | Refusal::BadPassword => {}
        Refusal::NoUser { user } => put("user", user.clone()),
        Refusal::Missing {
            user,
            keyspace,
            permission,
            ..
        } => {
            put("user", user.clone());
            put("keyspace", keyspace.clone());
            put("permission", permission.to_string());
        }
    }
}

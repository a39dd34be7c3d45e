//! Errors for calls that the etcd port does not support, with advice on what to do instead. gRPC's own error
//! for an unknown method has no message, so this module adds one.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use tonic::body::Body;
use tonic::{Code, Status};

/// Alternatives to the unsupported etcd calls, by method name.
const INSTEAD: &[(&str, &str)] = &[
    (
        "MemberAdd",
        "start the new node with `quorate server --join --peer ID=ADDRESS`",
    ),
    (
        "MemberRemove",
        "use `quorate node replace ID` to replace a lost node with a new one",
    ),
    (
        "MemberUpdate",
        "restart the node with its new addresses; it announces them automatically",
    ),
    (
        "MemberPromote",
        "promotion is automatic: a node votes as soon as it has caught up",
    ),
    (
        "Downgrade",
        "nodes run Quorate releases, not etcd releases; see docs/guide/operations.md",
    ),
];
/// The advice for all other unsupported calls.
const SEE_LIST: &str = "see docs/reference/etcd.md for the supported calls";

/// Returns the error for an unsupported etcd method.
pub(super) fn not_served(method: &str) -> Status {
    let instead = INSTEAD.iter().find(|(name, _)| *name == method);
    let instead = instead.map_or(SEE_LIST, |(_, instead)| instead);
    Status::unimplemented(format!(
        "etcdserver: Quorate does not support {method}: {instead}"
    ))
}

/// Returns the error for an unknown call, given its path `/service/method`.
fn no_such_call(path: &str) -> Status {
    let (service, method) = path
        .trim_start_matches('/')
        .split_once('/')
        .unwrap_or_default();
    let instead = if service.starts_with("quorate.") {
        "native Quorate clients must connect to the --listen address"
    } else {
        SEE_LIST
    };
    Status::unimplemented(format!(
        "etcdserver: unknown method {method} of service {service}: {instead}"
    ))
}

/// Middleware that adds a message to `UNIMPLEMENTED` responses that have none.
pub(super) async fn with_words(request: Request, next: Next) -> Response {
    let uri = request.uri().clone();
    let response = next.run(request).await;
    let headers = response.headers();
    let is_unserved = headers
        .get(Status::GRPC_STATUS)
        .is_some_and(|code| Code::from_bytes(code.as_bytes()) == Code::Unimplemented);
    let is_silent = headers
        .get(Status::GRPC_MESSAGE)
        .is_none_or(|words| words.is_empty());
    if is_unserved && is_silent {
        no_such_call(uri.path())
            .into_http::<Body>()
            .map(axum::body::Body::new)
    } else {
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_name_the_call_and_what_to_do_instead() {
        let of = |path| no_such_call(path).message().to_owned();
        assert!(of("/quorate.v1.Kv/Get").contains("--listen"));
        assert!(of("/other.Service/Call").contains("other.Service"));
        assert!(of("/").contains("docs/reference/etcd.md"));
        assert!(not_served("MemberAdd").message().contains("--join"));
    }
}

//! Errors for calls that the etcd port does not support, with advice on what to do instead. gRPC's own error
//! for an unknown method has no message, so this module adds one.

use axum::extract::Request;
use axum::response::Response;
use quorate_gateway::request::handler::Handler;
use tonic::body::Body;
use tonic::{Code, Status};

/// Alternatives to the unsupported etcd calls, by method name.
const ALTERNATIVES: &[(&str, &str)] = &[
    ("MemberAdd", "start the new node with `quorate server --join --peer ID=ADDRESS`"),
    ("MemberRemove", "use `quorate node replace ID` to replace a lost node with a new one"),
    ("MemberUpdate", "restart the node with its new addresses; it announces them automatically"),
    ("MemberPromote", "promotion is automatic: a node votes as soon as it has caught up"),
    ("Downgrade", "nodes run Quorate releases, not etcd releases; see docs/guide/upgrading.md"),
];
/// The advice for all other unsupported calls.
const DEFAULT_ADVICE: &str = "see docs/reference/etcd.md for the supported calls";

/// Returns the error for an unsupported etcd method.
pub(super) fn unsupported(method: &str) -> Status {
    let advice = ALTERNATIVES.iter().find(|(name, _)| *name == method);
    let advice = advice.map_or(DEFAULT_ADVICE, |(_, advice)| advice);
    Status::unimplemented(format!("etcdserver: Quorate does not support {method}: {advice}"))
}

/// Returns the error for an unknown call, given its path `/service/method`.
pub(super) fn unknown_method(path: &str) -> Status {
    let (service, method) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
    let advice = if service.starts_with("quorate.") {
        "native Quorate clients must connect to the --listen address"
    } else {
        DEFAULT_ADVICE
    };
    Status::unimplemented(format!(
        "etcdserver: unknown method {method} of service {service}: {advice}"
    ))
}

/// Middleware that adds a message to `UNIMPLEMENTED` responses that have none.
pub(super) async fn add_unimplemented_message(request: Request, next: Handler) -> Response {
    let uri = request.uri().clone();
    let response = next.run(request).await;
    let headers = response.headers();
    let is_unimplemented = headers
        .get(Status::GRPC_STATUS)
        .is_some_and(|code| Code::from_bytes(code.as_bytes()) == Code::Unimplemented);
    let lacks_message = headers.get(Status::GRPC_MESSAGE).is_none_or(|message| message.is_empty());
    if is_unimplemented && lacks_message {
        unknown_method(uri.path()).into_http::<Body>().map(axum::body::Body::new)
    } else {
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_call_and_an_alternative() {
        let message_for = |path| unknown_method(path).message().to_owned();
        assert!(message_for("/quorate.v1.Kv/Get").contains("--listen"));
        assert!(message_for("/other.Service/Call").contains("other.Service"));
        assert!(message_for("/").contains("docs/reference/etcd.md"));
        assert!(unsupported("MemberAdd").message().contains("--join"));
    }
}

//! Tests of the wire formats of errors.

#![allow(clippy::unwrap_used)]

use super::*;
use quorate_types::{ClientId, RequestId};
use tonic::Status;
use tonic_types::StatusExt;

fn handle() -> RequestHandle {
    RequestHandle {
        range: RangeId(7),
        request: RequestId { client: ClientId(0xc0ffee), sequence: 42 },
    }
}

#[test]
fn a_field_error_is_a_bad_request_with_reason_and_effect() {
    let status = Status::from(GatewayError::field("limit", "11000 is above 10000"));
    assert_eq!(status.code(), Code::InvalidArgument);
    let details = status.get_error_details();
    let info = details.error_info().unwrap();
    assert_eq!(info.reason, "FIELD_INVALID");
    assert_eq!(info.domain, ERROR_DOMAIN);
    assert_eq!(info.metadata["effect"], "none");
    let violations = &details.bad_request().unwrap().field_violations;
    assert_eq!(violations[0].field, "limit");
    assert!(violations[0].description.contains("10000"));
}

#[test]
fn an_unknown_outcome_carries_the_handle() {
    let status = Status::from(GatewayError::OutcomeUnknown { handle: handle() });
    assert_eq!(status.code(), Code::DeadlineExceeded);
    let details = status.get_error_details();
    let info = details.error_info().unwrap();
    assert_eq!(info.metadata["handle"], "r7-0000000000c0ffee-42");
    assert_eq!(info.metadata["effect"], "unknown");
    assert!(details.retry_info().is_none());
}

#[test]
fn overload_error_has_a_retry_delay() {
    let error = GatewayError::Overloaded {
        what: "requests in flight",
        limit: "8 requests".into(),
        effect: Effect::None,
    };
    let status = Status::from(error);
    assert_eq!(status.code(), Code::ResourceExhausted);
    let delay = status.get_error_details().retry_info().unwrap().retry_delay;
    assert_eq!(delay, Some(OVERLOAD_RETRY_AFTER));
}

#[test]
fn a_remote_error_passes_unchanged() {
    let first = v1::Error::from(GatewayError::NoMajority {
        range: RangeId(3),
        missing: vec![NodeId(1), NodeId(2)],
    });
    let remote = GatewayError::Remote(Box::new(first.clone()));
    assert_eq!(remote.code(), Code::Unavailable);
    assert_eq!(remote.reason(), Some(Reason::NoMajority));
    assert_eq!(remote.effect(), Effect::None);
    assert_eq!(v1::Error::from(remote), first);
    assert_eq!(first.metadata["missing"], "1, 2");
}

#[test]
fn a_failed_precondition_names_what_failed() {
    let status =
        Status::from(GatewayError::CompareFailed { expected: Revision(5), current: Revision(9) });
    let details = status.get_error_details();
    assert_eq!(details.error_info().unwrap().metadata["revision"], "9");
    assert_eq!(details.precondition_failure().unwrap().violations[0].r#type, "COMPARE_FAILED");
}

#[test]
fn long_lists_are_truncated() {
    let error =
        GatewayError::NoMajority { range: RangeId(1), missing: (1..100).map(NodeId).collect() };
    assert!(error.to_string().contains("16, …"));
}

/// Clients do not retry `INTERNAL`, although every other node would serve the request.
#[test]
fn a_failed_disk_sends_the_client_to_another_node() {
    use std::sync::Arc;

    use quorate_storage::engine::EngineError;
    use quorate_storage::log::LogError;

    let source = || std::io::Error::from_raw_os_error(5);
    let engine = || EngineError::Io { action: "read", source: Arc::new(source()) };
    let log = EventualError::Log(Arc::new(LogError::Disk { action: "sync", source: source() }));
    for (error, effect) in [
        (range::from_engine_error(engine()), Effect::None),
        (EventualError::from(engine()).into(), Effect::None),
        (log.into(), Effect::Unknown),
    ] {
        let expected = (Code::Unavailable, Some(Reason::NodeStopping), effect);
        assert_eq!((error.code(), error.reason(), error.effect()), expected, "{error}");
    }
}

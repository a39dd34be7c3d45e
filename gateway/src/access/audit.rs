//! The audit log: formats a line for each request that the policy selects. Values, passwords and tokens are
//! never logged. The server process decides where the lines are written.
//!
//! A client that disconnects drops its request's future, but cannot stop a change that was already proposed.
//! Lines are therefore written by a guard, [`PendingAudit`], which exists before the request does any work.

use std::sync::Arc;

use axum::http::StatusCode;
use quorate_cluster::access::view::Requirement;
use serde_json::json;
use tokio::time::Instant;
use tonic::Code;
use tracing_mutex::parkinglot::Mutex;

use super::{Principal, RequiresPermissions};
use crate::access::Authorizer;
use crate::access::audit_policy::{Audit, AuditPolicy, AuditSink};
use crate::metrics::code_name;
use crate::request::errors::GatewayError;

/// Maximum number of required permissions listed in one line. A transaction may have thousands.
const LOGGED_PERMISSIONS_MAX: usize = 32;
/// Maximum length of a call's name in a line. The client chooses the path of an HTTP request.
const CALL_MAX_CHARACTERS: usize = 128;

/// Details collected during a call and logged when it ends.
#[derive(Debug)]
pub(super) struct AuditDetails {
    call: String,
    /// The caller's user at the start. The call may remove that user, or invalidate its credentials.
    user: Option<String>,
    started: Instant,
    pub(super) needs: Vec<Requirement<'static>>,
    /// A description of the change, if the required permissions do not convey it.
    pub(super) description: Option<String>,
    /// Set once the call is logged, or if its requests are logged individually. Stops further collection.
    pub(super) is_logged: bool,
    /// The actual refusal code. etcd clients may receive a different one.
    pub(super) refusal: Option<Code>,
}

/// A call in progress, which is logged when this guard is dropped. Unless it was finished with a result, it is
/// logged as `CANCELLED`: it may or may not have taken effect.
#[derive(Debug)]
#[must_use]
pub struct PendingAudit(Option<Box<AuditedCall>>);

#[derive(Debug)]
struct AuditedCall {
    authorizer: Arc<Authorizer>,
    principal: Principal,
    code: Code,
}

impl PendingAudit {
    /// Whether the node has an audit log.
    pub(super) fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Logs the call with its result.
    pub fn finish(mut self, code: Code) {
        if let Some(call) = &mut self.0 {
            call.code = code;
        }
    }

    /// Logs an HTTP request, with the gRPC code that corresponds to its status.
    pub fn finish_http(self, status: StatusCode) {
        self.finish(match status {
            StatusCode::UNAUTHORIZED => Code::Unauthenticated,
            StatusCode::FORBIDDEN | StatusCode::MISDIRECTED_REQUEST => Code::PermissionDenied,
            StatusCode::NOT_FOUND => Code::NotFound,
            _ if status.is_client_error() => Code::InvalidArgument,
            _ if status.is_server_error() => Code::Unavailable,
            _ => Code::Ok,
        });
    }
}

impl Drop for AuditedCall {
    fn drop(&mut self) {
        let Some(details) = &self.principal.audit_details else {
            return;
        };
        let mut details = details.lock();
        if !std::mem::replace(&mut details.is_logged, true) {
            let code = details.refusal.unwrap_or(self.code);
            self.authorizer.write_audit_line(&self.principal, &details, code);
        }
    }
}

impl Authorizer {
    /// Enables the audit log. Only the first call on a gateway has an effect.
    pub fn enable_audit(&self, policy: AuditPolicy, sink: Arc<dyn AuditSink>) {
        let _ = self.audit.set(Audit { policy, sink });
    }

    pub(super) fn audit(&self) -> Option<&Audit> {
        self.audit.get()
    }

    /// Starts auditing a call. Its line lists the permissions that are checked for `principal` from now on.
    pub fn audit_call(self: &Arc<Self>, principal: &mut Principal, call: &str) -> PendingAudit {
        if self.audit().is_none() {
            return PendingAudit(None);
        }
        let user = self.user_name(principal);
        principal.audit_details = Some(Arc::new(Mutex::new(AuditDetails {
            call: call.chars().take(CALL_MAX_CHARACTERS).collect(),
            user: user.or_else(|| principal.certificate_name()),
            started: Instant::now(),
            needs: Vec::new(),
            description: None,
            is_logged: false,
            refusal: None,
        })));
        PendingAudit(Some(Box::new(AuditedCall {
            authorizer: self.clone(),
            principal: principal.clone(),
            code: Code::Cancelled,
        })))
    }

    /// Starts auditing a request that has its own line, such as one message of a stream.
    pub fn audit_request(
        self: &Arc<Self>,
        principal: &Principal,
        call: &str,
        request: &impl RequiresPermissions,
    ) -> PendingAudit {
        if self.audit().is_none() {
            return PendingAudit(None);
        }
        let mut principal = principal.clone();
        let pending = self.audit_call(&mut principal, call);
        principal.record_permissions(request);
        pending
    }

    /// Logs that a long-running call was ended because its caller lost a permission. A stream already has a
    /// line for its start.
    pub(super) fn audit_lost_permission(&self, principal: &Principal, code: Code) {
        if let Some(details) = &principal.audit_details {
            let mut details = details.lock();
            details.is_logged = true;
            details.description = Some("ended: the caller lost a permission".to_owned());
            self.write_audit_line(principal, &details, code);
        }
    }

    /// Logs a call if the policy selects it or access was denied.
    fn write_audit_line(&self, principal: &Principal, details: &AuditDetails, code: Code) {
        let Some(audit) = self.audit() else {
            return;
        };
        // Every other requirement implies a user, so that one counts only if it is alone.
        let needs = match &details.needs[..] {
            [Requirement::User, others @ ..] if !others.is_empty() => others,
            all => all,
        };
        // Denied calls are logged regardless of the policy.
        let is_refused = matches!(code, Code::Unauthenticated | Code::PermissionDenied);
        if !is_refused && !needs.iter().any(|need| audit.policy.should_log(need)) {
            return;
        }
        let permissions = needs.iter().take(LOGGED_PERMISSIONS_MAX).map(format_permission);
        let line = json!({
            "at": self.node.wall_clock().to_rfc3339(),
            "user": details.user,
            "by": principal.auth_method(),
            "from": principal.address.map(|from| from.to_string()),
            "call": details.call,
            "about": details.description,
            "needs": permissions.collect::<Vec<String>>(),
            "needs_left_out": needs.len().saturating_sub(LOGGED_PERMISSIONS_MAX),
            "result": code_name(code),
            "ms": details.started.elapsed().as_micros() as f64 / 1e3,
        });
        audit.sink.write(line.to_string());
    }
}

/// Returns the gRPC status code of a result.
pub(crate) fn code_of<T>(result: &Result<T, GatewayError>) -> Code {
    result.as_ref().map_or_else(GatewayError::code, |_| Code::Ok)
}

fn format_permission(need: &Requirement<'_>) -> String {
    match need {
        Requirement::User => "user".to_owned(),
        Requirement::Everything(permission) => format!("{permission} everything"),
        Requirement::Any(keyspace, permission) => format!("{permission} {keyspace}"),
        Requirement::Keys(keyspace, keys, permission) => format!("{permission} {keyspace}: {keys}"),
    }
}

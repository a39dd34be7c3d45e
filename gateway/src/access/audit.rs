//! The audit log: formats a line for each request that the policy selects. Values, passwords and tokens are
//! never logged. The server process decides where the lines are written.

use std::sync::Arc;

use quorate_cluster::access::view::Requirement;
use serde_json::json;
use tokio::time::Instant;
use tonic::Code;

use super::{Principal, RequiresPermissions};
use crate::gateway::Gateway;
use crate::metrics::code_name;
use crate::request::errors::GatewayError;
use crate::state::audit_policy::{Audit, AuditPolicy, AuditSink};

/// Maximum number of required permissions listed in one line. A transaction may have thousands.
const LOGGED_PERMISSIONS_MAX: usize = 32;

/// Details collected during a call and logged when it ends.
#[derive(Debug, Default)]
pub(super) struct AuditDetails {
    pub(super) needs: Vec<Requirement<'static>>,
    /// A description of the change, if the required permissions do not convey it.
    pub(super) description: Option<String>,
    /// Set once the call is logged, or if its requests are logged individually. Stops further collection.
    pub(super) is_logged: bool,
    /// The actual refusal code. etcd clients may receive a different one.
    pub(super) refusal: Option<Code>,
}

/// The fields of an audit line, except the caller and the result.
pub(super) struct AuditRecord<'a> {
    pub(super) call: &'a str,
    pub(super) needs: &'a [Requirement<'static>],
    pub(super) description: Option<&'a str>,
}

impl Gateway {
    /// Enables the audit log. Only the first call on a gateway has an effect.
    pub fn enable_audit(&self, policy: AuditPolicy, sink: Arc<dyn AuditSink>) {
        let _ = self.audit_cell().set(Audit { policy, sink });
    }

    pub(super) fn audit(&self) -> Option<&Audit> {
        self.audit_cell().get()
    }

    /// Returns the permissions that a request needs, or `None` if there is no audit log.
    pub(super) fn audited_permissions(
        &self,
        request: &impl RequiresPermissions,
    ) -> Option<Vec<Requirement<'static>>> {
        self.audit()?;
        let mut needs = Vec::new();
        // The callback only collects permissions, so this cannot fail.
        let _ = request.demand(&mut |need| {
            needs.push(need.into_owned());
            Ok(())
        });
        Some(needs)
    }

    /// Logs a call using the details collected while it ran.
    pub(super) fn audit_call(
        &self,
        principal: &Principal,
        call: &str,
        (started, code): (Instant, Code),
    ) {
        let Some(mut details) = principal.audit_details.as_ref().map(|noted| noted.lock()) else {
            return;
        };
        if std::mem::replace(&mut details.is_logged, true) {
            return;
        }
        let (needs, description) = (&*details.needs, details.description.as_deref());
        let end = (started, details.refusal.unwrap_or(code));
        self.write_audit_record(
            principal,
            &AuditRecord {
                call,
                needs,
                description,
            },
            end,
        );
    }

    /// Logs a finished call if the policy selects it or access was denied.
    pub(super) fn write_audit_record(
        &self,
        principal: &Principal,
        line: &AuditRecord<'_>,
        (started, code): (Instant, Code),
    ) {
        let Some(audit) = self.audit() else {
            return;
        };
        let needs = line.needs;
        // Denied calls are logged regardless of the policy.
        let is_refused = matches!(code, Code::Unauthenticated | Code::PermissionDenied);
        if !is_refused && !needs.iter().any(|need| audit.policy.should_log(need)) {
            return;
        }
        let user = self
            .user_name(principal)
            .or_else(|| principal.certificate_name());
        let permissions = needs
            .iter()
            .take(LOGGED_PERMISSIONS_MAX)
            .map(format_permission);
        let line = json!({
            "at": self.node().now().to_rfc3339(),
            "user": user,
            "by": principal.auth_method(),
            "from": principal.address.map(|from| from.to_string()),
            "call": line.call,
            "about": line.description,
            "needs": permissions.collect::<Vec<String>>(),
            "needs_left_out": needs.len().saturating_sub(LOGGED_PERMISSIONS_MAX),
            "result": code_name(code),
            "ms": started.elapsed().as_micros() as f64 / 1e3,
        });
        audit.sink.write(line.to_string());
    }
}

/// Returns the gRPC status code of a result.
pub(super) fn code_of<T>(result: &Result<T, GatewayError>) -> Code {
    result
        .as_ref()
        .map_or_else(GatewayError::code, |_| Code::Ok)
}

fn format_permission(need: &Requirement<'_>) -> String {
    match need {
        Requirement::User => "user".to_owned(),
        Requirement::Everything(permission) => format!("{permission} everything"),
        Requirement::Any(keyspace, permission) => format!("{permission} {keyspace}"),
        Requirement::Keys(keyspace, keys, permission) => format!("{permission} {keyspace}: {keys}"),
    }
}

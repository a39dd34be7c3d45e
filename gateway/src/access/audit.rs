//! The audit log: formats a line for each request that the policy selects. Values, passwords and tokens are
//! never logged. The server process decides where the lines are written.

use std::sync::Arc;

use quorate_cluster::access::view::Need;
use serde_json::json;
use tokio::time::Instant;
use tonic::Code;

use super::{Asker, Demands};
use crate::gateway::Gateway;
use crate::metrics::code_name;
use crate::request::errors::GatewayError;
use crate::state::audit_policy::{Audit, AuditPolicy, AuditSink};

/// Maximum number of required permissions listed in one line. A transaction may have thousands.
const TOLD_MAX: usize = 32;

/// Details collected during a call and logged when it ends.
#[derive(Debug, Default)]
pub(super) struct Notes {
    pub(super) needs: Vec<Need<'static>>,
    /// A description of the change, if the required permissions do not convey it.
    pub(super) about: Option<String>,
    /// Set once the call is logged, or if its requests are logged individually. Stops further collection.
    pub(super) is_told: bool,
    /// The actual refusal code. etcd clients may receive a different one.
    pub(super) refusal: Option<Code>,
}

/// The fields of an audit line, except the caller and the result.
pub(super) struct Line<'a> {
    pub(super) call: &'a str,
    pub(super) needs: &'a [Need<'static>],
    pub(super) about: Option<&'a str>,
}

impl Gateway {
    /// Enables the audit log. Only the first call on a gateway has an effect.
    pub fn audit_to(&self, policy: AuditPolicy, sink: Arc<dyn AuditSink>) {
        let _ = self.audit_place().set(Audit { policy, sink });
    }

    pub(super) fn audit(&self) -> Option<&Audit> {
        self.audit_place().get()
    }

    /// Returns the permissions that a request needs, or `None` if there is no audit log.
    pub(super) fn audited(&self, request: &impl Demands) -> Option<Vec<Need<'static>>> {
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
    pub(super) fn tell_noted(&self, asker: &Asker, call: &str, (began, code): (Instant, Code)) {
        let Some(mut notes) = asker.noted.as_ref().map(|noted| noted.lock()) else {
            return;
        };
        if std::mem::replace(&mut notes.is_told, true) {
            return;
        }
        let (needs, about) = (&*notes.needs, notes.about.as_deref());
        let end = (began, notes.refusal.unwrap_or(code));
        self.tell_audit(asker, &Line { call, needs, about }, end);
    }

    /// Logs a finished call if the policy selects it or access was denied.
    pub(super) fn tell_audit(
        &self,
        asker: &Asker,
        line: &Line<'_>,
        (began, code): (Instant, Code),
    ) {
        let Some(audit) = self.audit() else {
            return;
        };
        let needs = line.needs;
        // Denied calls are logged regardless of the policy.
        let is_refused = matches!(code, Code::Unauthenticated | Code::PermissionDenied);
        if !is_refused && !needs.iter().any(|need| audit.policy.wants(need)) {
            return;
        }
        let user = self
            .name_of_asker(asker)
            .or_else(|| asker.certificate_name());
        let told = needs.iter().take(TOLD_MAX).map(shown);
        let line = json!({
            "at": self.node().now().to_rfc3339(),
            "user": user,
            "by": asker.known_by(),
            "from": asker.from.map(|from| from.to_string()),
            "call": line.call,
            "about": line.about,
            "needs": told.collect::<Vec<String>>(),
            "needs_left_out": needs.len().saturating_sub(TOLD_MAX),
            "result": code_name(code),
            "ms": began.elapsed().as_micros() as f64 / 1e3,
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

fn shown(need: &Need<'_>) -> String {
    match need {
        Need::User => "user".to_owned(),
        Need::Everything(permission) => format!("{permission} everything"),
        Need::Any(keyspace, permission) => format!("{permission} {keyspace}"),
        Need::Keys(keyspace, keys, permission) => format!("{permission} {keyspace}: {keys}"),
    }
}

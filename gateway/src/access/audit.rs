//! The audit log: selects the requests to log and formats their lines. Values, passwords and tokens are never
//! logged. The server process decides where the lines are written.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use quorate_cluster::access::Permission;
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::Need;
use quorate_types::FieldError;
use serde_json::json;
use tokio::time::Instant;
use tonic::Code;

use super::{Asker, Demands};
use crate::gateway::Gateway;
use crate::metrics::code_name;
use crate::request::errors::GatewayError;

/// Maximum number of required permissions listed in one line. A transaction may have thousands.
const TOLD_MAX: usize = 32;

/// A destination for audit log lines.
pub trait AuditSink: fmt::Debug + Send + Sync {
    /// Writes one line, a JSON object. Must not block.
    fn write(&self, line: String);
}

/// The audit level. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audited {
    /// No requests.
    Off,
    /// Requests that need the admin permission: changes to keyspaces, nodes, users and roles.
    Admin,
    /// Also requests that change keys.
    Writes,
    /// Also reads.
    All,
}

impl Audited {
    /// Returns the lowest audit level that logs a request needing this permission.
    fn least(permission: Permission) -> Audited {
        match permission {
            Permission::Read => Audited::All,
            Permission::Write => Audited::Writes,
            Permission::Admin => Audited::Admin,
        }
    }
}

impl FromStr for Audited {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        match text {
            "off" => Ok(Audited::Off),
            "admin" => Ok(Audited::Admin),
            "writes" => Ok(Audited::Writes),
            "all" => Ok(Audited::All),
            _ => {
                let problem = format!("unknown level `{text}`; expected off, admin, writes or all");
                Err(FieldError::new("audit", problem))
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    /// `None` matches all keyspaces.
    keyspace: Option<String>,
    prefix: Bytes,
    audited: Audited,
}

/// Audit levels by keyspace and key prefix. The longest matching prefix wins. By default nothing is audited.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditPolicy {
    rules: Vec<Rule>,
}

impl FromStr for AuditPolicy {
    type Err = FieldError;

    /// Parses a policy such as `admin,orders=writes,orders/pay/=all`.
    fn from_str(text: &str) -> Result<Self, FieldError> {
        let rule = |text: &str| {
            let (place, audited) = text.rsplit_once('=').unwrap_or(("", text));
            let (keyspace, prefix) = place.split_once('/').unwrap_or((place, ""));
            Ok(Rule {
                keyspace: (!keyspace.is_empty()).then(|| keyspace.to_owned()),
                prefix: Bytes::copy_from_slice(prefix.as_bytes()),
                audited: audited.parse()?,
            })
        };
        let rules: Result<Vec<Rule>, FieldError> = text.split(',').map(rule).collect();
        Ok(AuditPolicy { rules: rules? })
    }
}

impl AuditPolicy {
    /// Whether the policy audits nothing.
    pub fn is_off(&self) -> bool {
        self.rules.iter().all(|rule| rule.audited == Audited::Off)
    }

    fn wants(&self, need: &Need<'_>) -> bool {
        let everywhere = |least: Audited| {
            let mut general = self.rules.iter().filter(|rule| rule.keyspace.is_none());
            general.any(|rule| rule.audited >= least)
        };
        match need {
            Need::User => everywhere(Audited::All),
            Need::Everything(permission) => {
                let least = Audited::least(*permission);
                self.rules.iter().any(|rule| rule.audited >= least)
            }
            Need::Any(keyspace, permission) => self.wants_of(keyspace, &Keys::ALL, *permission),
            Need::Keys(keyspace, keys, permission) => self.wants_of(keyspace, keys, *permission),
        }
    }

    fn wants_of(&self, keyspace: &str, keys: &Keys, permission: Permission) -> bool {
        let least = Audited::least(permission);
        let of = |rule: &&Rule| rule.keyspace.as_deref().is_none_or(|of| of == keyspace);
        let rules = self.rules.iter().filter(of);
        let (around, others): (Vec<&Rule>, Vec<&Rule>) =
            rules.partition(|rule| keys.are_within([Keys::Prefix(rule.prefix.clone())].iter()));
        let closest = around
            .into_iter()
            .max_by_key(|rule| (rule.keyspace.is_some(), rule.prefix.len()));
        // Rules for narrower prefixes also apply if the call's keys overlap them.
        let mut inside = others.into_iter().filter(|rule| keys.meets(&rule.prefix));
        closest.is_some_and(|rule| rule.audited >= least)
            || inside.any(|rule| rule.audited >= least)
    }
}

/// A gateway's audit log.
#[derive(Debug)]
pub(crate) struct Audit {
    policy: AuditPolicy,
    sink: Arc<dyn AuditSink>,
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_prefix_counts_and_wider_calls_reach_into_it() {
        let policy: AuditPolicy = "admin,orders=writes,orders/pay/=all,orders/tmp/=off"
            .parse()
            .unwrap();
        let wants = |keyspace: &str, keys, permission| {
            policy.wants(&Need::Keys(keyspace.into(), keys, permission))
        };
        let one = |key: &'static str| Keys::One(key.into());
        for (keyspace, keys, permission, expected) in [
            ("other", one("a"), Permission::Write, false),
            ("other", Keys::ALL, Permission::Admin, true),
            ("orders", one("a"), Permission::Write, true),
            ("orders", one("a"), Permission::Read, false),
            ("orders", one("pay/1"), Permission::Read, true),
            ("orders", one("tmp/1"), Permission::Write, false),
            ("orders", Keys::ALL, Permission::Read, true),
            ("orders", Keys::Prefix("q".into()), Permission::Read, false),
        ] {
            assert_eq!(
                wants(keyspace, keys.clone(), permission),
                expected,
                "{permission} {keyspace}: {keys}"
            );
        }
        assert!(!policy.wants(&Need::User));
        assert!("weekly".parse::<AuditPolicy>().is_err());
        assert!("off".parse::<AuditPolicy>().unwrap().is_off());
    }
}

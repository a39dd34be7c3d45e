//! The audit policy, which selects the requests to log, and the destination of the log. `access::audit`
//! writes the lines.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use quorate_cluster::access::Permission;
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::Requirement;
use quorate_types::FieldError;
use quorate_types::config_keys::{holds_history_value, overlapping_directories};
use quorate_types::limits::KEY_MAX_BYTES;

/// A destination for audit log lines.
pub trait AuditSink: fmt::Debug + Send + Sync {
    /// Writes one line, a JSON object. Must not block.
    fn write(&self, line: String);
}

/// The audit level. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuditLevel {
    /// No requests.
    Off,
    /// Requests that need the admin permission: changes to keyspaces, nodes, users and roles.
    Admin,
    /// Also requests that change keys.
    Writes,
    /// Also reads.
    All,
}

impl AuditLevel {
    /// Returns the lowest audit level that logs a request needing this permission.
    fn required_for(permission: Permission) -> AuditLevel {
        match permission {
            Permission::Read => AuditLevel::All,
            Permission::Write => AuditLevel::Writes,
            Permission::Admin => AuditLevel::Admin,
        }
    }
}

impl FromStr for AuditLevel {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        match text {
            "off" => Ok(AuditLevel::Off),
            "admin" => Ok(AuditLevel::Admin),
            "writes" => Ok(AuditLevel::Writes),
            "all" => Ok(AuditLevel::All),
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
    /// The key prefixes that hold earlier and staged values of the keys under `prefix`.
    histories: Vec<Bytes>,
    audited: AuditLevel,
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
            let (scope, audited) = text.rsplit_once('=').unwrap_or(("", text));
            let (keyspace, prefix) = scope.split_once('/').unwrap_or((scope, ""));
            if prefix.len() > KEY_MAX_BYTES {
                let problem = format!("a prefix is longer than {KEY_MAX_BYTES} bytes");
                return Err(FieldError::new("audit", problem));
            }
            Ok(Rule {
                keyspace: (!keyspace.is_empty()).then(|| keyspace.to_owned()),
                prefix: Bytes::copy_from_slice(prefix.as_bytes()),
                histories: overlapping_directories(prefix),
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
        self.rules.iter().all(|rule| rule.audited == AuditLevel::Off)
    }

    pub(crate) fn should_log(&self, need: &Requirement<'_>) -> bool {
        let everywhere = |min_level: AuditLevel| {
            let mut general = self.rules.iter().filter(|rule| rule.keyspace.is_none());
            general.any(|rule| rule.audited >= min_level)
        };
        match need {
            Requirement::User => everywhere(AuditLevel::All),
            Requirement::Everything(permission) => {
                let min_level = AuditLevel::required_for(*permission);
                self.rules.iter().any(|rule| rule.audited >= min_level)
            }
            Requirement::Any(keyspace, permission) => {
                self.should_log_keys(keyspace, &Keys::ALL, *permission)
            }
            Requirement::Keys(keyspace, keys, permission) => {
                self.should_log_keys(keyspace, keys, *permission)
            }
        }
    }

    fn should_log_keys(&self, keyspace: &str, keys: &Keys, permission: Permission) -> bool {
        let min_level = AuditLevel::required_for(permission);
        let applies =
            |rule: &&Rule| rule.keyspace.as_deref().is_none_or(|applies| applies == keyspace);
        let rules = self.rules.iter().filter(applies);
        let covers_history = |rule: &Rule| {
            rule.audited >= min_level && rule.histories.iter().any(|dir| keys.overlaps_prefix(dir))
        };
        if self.rules.iter().filter(applies).any(covers_history) && !is_bookkeeping(keys) {
            return true;
        }
        let (enclosing, others): (Vec<&Rule>, Vec<&Rule>) =
            rules.partition(|rule| keys.is_covered_by([Keys::Prefix(rule.prefix.clone())].iter()));
        let closest =
            enclosing.into_iter().max_by_key(|rule| (rule.keyspace.is_some(), rule.prefix.len()));
        // Rules for narrower prefixes also apply if the call's keys overlap them.
        let mut overlapping = others.into_iter().filter(|rule| keys.overlaps_prefix(&rule.prefix));
        closest.is_some_and(|rule| rule.audited >= min_level)
            || overlapping.any(|rule| rule.audited >= min_level)
    }
}

/// Whether this is one key of a configuration's directory that holds no value. Instances poll such keys.
fn is_bookkeeping(keys: &Keys) -> bool {
    matches!(keys, Keys::One(key) if !holds_history_value(key))
}

/// A gateway's audit log.
#[derive(Debug)]
pub(crate) struct Audit {
    pub(crate) policy: AuditPolicy,
    pub(crate) sink: Arc<dyn AuditSink>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_prefix_wins_and_overlapping_rules_apply() {
        let policy: AuditPolicy =
            "admin,orders=writes,orders/pay/=all,orders/tmp/=off".parse().unwrap();
        let should_log = |keyspace: &str, keys, permission| {
            policy.should_log(&Requirement::Keys(keyspace.into(), keys, permission))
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
                should_log(keyspace, keys.clone(), permission),
                expected,
                "{permission} {keyspace}: {keys}"
            );
        }
        assert!(!policy.should_log(&Requirement::User));
        assert!("weekly".parse::<AuditPolicy>().is_err());
        let long = format!("orders/{}=all", "/".repeat(KEY_MAX_BYTES + 1));
        assert!(long.parse::<AuditPolicy>().is_err());
        assert!("off".parse::<AuditPolicy>().unwrap().is_off());
    }
}

//! The permissions that each `quorate.v1` request needs, derived from the keys it names.

use bytes::Bytes;
use quorate_cluster::access::Permission::{self, Admin, Read, Write};
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::{AccessError, Requirement};
use quorate_proto::v1::{self, operation, pipeline_request::Request};
use quorate_types::prefix_end;

use super::{PermissionCheck, RequiresPermissions};
use crate::request::secret_marks::affected_prefix;

/// A permission for keys of a keyspace.
fn keys(keyspace: &str, keys: Keys, permission: Permission) -> Requirement<'_> {
    Requirement::Keys(keyspace.into(), keys, permission)
}

/// Returns the intersection of a prefix and an interval, which is how scans and watches combine them.
fn intersect_bounds(prefix: &Bytes, start: &Bytes, end: &Bytes) -> Keys {
    if start.is_empty() && end.is_empty() {
        return Keys::Prefix(prefix.clone());
    }
    let prefix_limit = prefix_end(prefix);
    let end = match (prefix_limit.is_empty(), end.is_empty()) {
        (true, _) => end.clone(),
        (false, true) => prefix_limit,
        (false, false) => prefix_limit.min(end.clone()),
    };
    Keys::Interval(start.clone().max(prefix.clone()), end)
}

impl RequiresPermissions for Request {
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        match self {
            Request::Get(get) => check_need(keys(&get.keyspace, Keys::One(get.key.clone()), Read)),
            Request::Put(v1::PutRequest { keyspace, key, .. })
            | Request::Touch(v1::TouchRequest { keyspace, key, .. }) => {
                check_need(keys(keyspace, Keys::One(key.clone()), Write))
            }
            Request::Delete(delete) => {
                let deleted = if delete.prefix {
                    Keys::Prefix(delete.key.clone())
                } else {
                    Keys::One(delete.key.clone())
                };
                if delete.if_revision != 0 {
                    check_need(keys(&delete.keyspace, deleted.clone(), Read))?;
                }
                check_need(keys(&delete.keyspace, deleted, Write))
            }
            Request::Scan(scan) => {
                for other in &scan.snapshot_with {
                    let read = intersect_bounds(&Bytes::new(), &other.start, &other.end);
                    check_need(keys(&other.keyspace, read, Read))?;
                }
                let read = intersect_bounds(&scan.prefix, &scan.start, &scan.end);
                check_need(keys(&scan.keyspace, read, Read))
            }
            Request::Query(query) => {
                let read = intersect_bounds(&query.prefix, &query.start, &query.end);
                check_need(keys(&query.keyspace, read, Read))
            }
            Request::Aggregate(aggregate) => {
                let read = intersect_bounds(&aggregate.prefix, &aggregate.start, &aggregate.end);
                check_need(keys(&aggregate.keyspace, read, Read))
            }
            Request::Batch(batch) => operations(&batch.keyspace, &batch.operations, check_need),
            // Both return the current value, so they also need read permission.
            Request::CompareAndSet(v1::CompareAndSetRequest { keyspace, key, .. })
            | Request::Update(v1::UpdateRequest { keyspace, key, .. }) => {
                check_need(keys(keyspace, Keys::One(key.clone()), Read))?;
                check_need(keys(keyspace, Keys::One(key.clone()), Write))
            }
            Request::Txn(txn) => {
                for compare in &txn.compare {
                    check_need(keys(&txn.keyspace, Keys::One(compare.key.clone()), Read))?;
                }
                operations(&txn.keyspace, &txn.then, check_need)?;
                operations(&txn.keyspace, &txn.otherwise, check_need)
            }
            Request::History(history) => {
                let key = Keys::One(history.key.clone());
                check_need(keys(&history.keyspace, key, Read))
            }
            Request::AwaitConverged(request) if request.key.is_empty() => {
                check_need(Requirement::Any((&*request.keyspace).into(), Read))
            }
            Request::AwaitConverged(request) => {
                check_need(keys(&request.keyspace, Keys::One(request.key.clone()), Read))
            }
            // A handle names no keys, and only the catalog maps it to a keyspace: see `leases`.
            Request::Outcome(_) => check_need(Requirement::User),
            Request::LeaseGrant(v1::LeaseGrantRequest { keyspace, .. })
            | Request::LeaseKeepAlive(v1::LeaseKeepAliveRequest { keyspace, .. })
            | Request::LeaseRevoke(v1::LeaseRevokeRequest { keyspace, .. }) => {
                check_need(Requirement::Any((&**keyspace).into(), Write))
            }
            Request::LeaseShow(show) if show.all => {
                check_need(keys(&show.keyspace, Keys::ALL, Read))
            }
            Request::LeaseShow(show) => {
                check_need(Requirement::Any((&*show.keyspace).into(), Read))
            }
        }
    }
}

fn operations(
    keyspace: &str,
    list: &[v1::Operation],
    check_need: PermissionCheck<'_>,
) -> Result<(), AccessError> {
    list.iter().try_for_each(|operation| {
        let (key, permission) = match &operation.operation {
            Some(operation::Operation::Put(put)) => (&put.key, Write),
            Some(operation::Operation::Delete(delete)) => (&delete.key, Write),
            Some(operation::Operation::Get(get)) => (&get.key, Read),
            // Validation rejects an empty operation later.
            None => return Ok(()),
        };
        check_need(keys(keyspace, Keys::One(key.clone()), permission))
    })
}

impl RequiresPermissions for v1::WatchRequest {
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        let has_interval =
            [&self.prefix, &self.start, &self.end].into_iter().any(|bound| !bound.is_empty());
        if !self.key.is_empty() {
            check_need(keys(&self.keyspace, Keys::One(self.key.clone()), Read))?;
        }
        if self.key.is_empty() || has_interval {
            let watched = intersect_bounds(&self.prefix, &self.start, &self.end);
            check_need(keys(&self.keyspace, watched, Read))?;
        }
        Ok(())
    }
}

/// Requires a permission on a whole keyspace, or on everything if the name is empty.
fn require_keyspace(
    keyspace: &str,
    permission: Permission,
    check_need: PermissionCheck<'_>,
) -> Result<(), AccessError> {
    check_need(if keyspace.is_empty() {
        Requirement::Everything(permission)
    } else {
        keys(keyspace, Keys::ALL, permission)
    })
}

impl RequiresPermissions for v1::CreateKeyspaceRequest {
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        require_keyspace(&self.name, Admin, check_need)
    }
}

impl RequiresPermissions for v1::AlterKeyspaceRequest {
    /// Changing the schema, quota or secret mark of a prefix needs admin permission only on that prefix.
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        let options = self.options.clone().unwrap_or_default();
        let others =
            v1::KeyspaceOptions { schemas: Vec::new(), quotas: Vec::new(), ..options.clone() };
        let schema_prefixes = options.schemas.iter().map(|schema| affected_prefix(&schema.prefix));
        let mut prefixes =
            schema_prefixes.chain(options.quotas.iter().map(|quota| &*quota.prefix)).peekable();
        let affects_keyspace = others != v1::KeyspaceOptions::default()
            || !self.split.is_empty()
            || self.together.is_some()
            || self.geography.is_some()
            || self.evict_above_bytes.is_some();
        if affects_keyspace || prefixes.peek().is_none() {
            return require_keyspace(&self.name, Admin, check_need);
        }
        prefixes.try_for_each(|prefix| {
            let prefix = Bytes::copy_from_slice(prefix.as_bytes());
            check_need(keys(&self.name, Keys::Prefix(prefix), Admin))
        })
    }
}

impl RequiresPermissions for v1::DropKeyspaceRequest {
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        require_keyspace(&self.name, Admin, check_need)
    }
}

impl RequiresPermissions for v1::LinkStepRequest {
    /// Link writes bypass schemas and can carry any timestamp, so they need admin permission.
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        use v1::link_step_request::Step;
        let permission = match self.step {
            Some(
                Step::Describe(_)
                | Step::List(_)
                | Step::Sum(_)
                | Step::Read(_)
                | Step::Leases(_)
                | Step::Expired(_),
            ) => Read,
            Some(Step::Join(_) | Step::Leave(_) | Step::Write(_)) | None => Admin,
        };
        require_keyspace(&self.keyspace, permission, check_need)
    }
}

impl RequiresPermissions for v1::CreateIndexRequest {
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        require_keyspace(&self.keyspace, Admin, check_need)
    }
}

impl RequiresPermissions for v1::DropIndexRequest {
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        require_keyspace(&self.keyspace, Admin, check_need)
    }
}

impl RequiresPermissions for v1::ListIndexesRequest {
    /// The response reveals keys: those that caused an index to fail.
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        require_keyspace(&self.keyspace, Read, check_need)
    }
}

impl RequiresPermissions for v1::RangesRequest {
    /// The response reveals keys: the range boundaries.
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        require_keyspace(&self.keyspace, Read, check_need)
    }
}

impl RequiresPermissions for v1::RewriteSecretsRequest {
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        require_keyspace(&self.keyspace, Read, check_need)?;
        require_keyspace(&self.keyspace, Write, check_need)
    }
}

impl RequiresPermissions for v1::RepairRequest {
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        require_keyspace(&self.keyspace, Admin, check_need)
    }
}

impl RequiresPermissions for v1::SplitRangeRequest {
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        require_keyspace(&self.keyspace, Admin, check_need)
    }
}

impl RequiresPermissions for v1::MergeRangeRequest {
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        require_keyspace(&self.keyspace, Admin, check_need)
    }
}

impl RequiresPermissions for v1::ExplainRequest {
    fn demand(&self, check_need: PermissionCheck<'_>) -> Result<(), AccessError> {
        check_need(match &self.key {
            Some(key) => keys(&self.keyspace, Keys::One(key.clone()), Read),
            None => Requirement::Any((&*self.keyspace).into(), Read),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts which permissions a message needs, in order.
    fn check(message: &impl RequiresPermissions, expected: &[&str]) {
        let mut needs = Vec::new();
        let result = message.demand(&mut |need| {
            needs.push(match need {
                Requirement::Keys(keyspace, keys, permission) => {
                    format!("{permission} {keyspace}: {keys}")
                }
                Requirement::Any(keyspace, permission) => format!("{permission} {keyspace}: any"),
                Requirement::Everything(permission) => format!("{permission} everything"),
                Requirement::User => "user".to_owned(),
            });
            Ok(())
        });
        assert_eq!((result, needs), (Ok(()), expected.iter().map(ToString::to_string).collect()));
    }

    fn operation(operation: operation::Operation) -> v1::Operation {
        v1::Operation { operation: Some(operation) }
    }

    #[test]
    fn transaction_needs_permission_for_each_key() {
        let get = operation::Get { key: "g".into() };
        let delete = operation::Delete { key: "d".into() };
        let put = operation::Put { key: "p".into(), ..operation::Put::default() };
        let txn = v1::TxnRequest {
            keyspace: "k".to_owned(),
            compare: vec![v1::Compare { key: "c".into(), expect: None }],
            then: vec![operation(operation::Operation::Put(put))],
            otherwise: vec![
                operation(operation::Operation::Get(get)),
                operation(operation::Operation::Delete(delete)),
            ],
            ..v1::TxnRequest::default()
        };
        let needs = ["read k: key `c`", "write k: key `p`", "read k: key `g`", "write k: key `d`"];
        check(&Request::Txn(txn), &needs);
    }

    #[test]
    fn scans_and_deletes_need_permission_for_their_whole_span() {
        let scan = |prefix: &'static str, start: &'static str, end: &'static str| {
            Request::Scan(v1::ScanRequest {
                keyspace: "k".to_owned(),
                prefix: prefix.into(),
                start: start.into(),
                end: end.into(),
                ..v1::ScanRequest::default()
            })
        };
        check(&scan("", "", ""), &["read k: all keys"]);
        check(&scan("a/", "", ""), &["read k: keys with prefix `a/`"]);
        check(&scan("", "a", ""), &["read k: keys from `a` on"]);
        check(&scan("a/", "a/m", ""), &["read k: keys from `a/m` to `a0`"]);
        check(&scan("a/", "", "b"), &["read k: keys from `a/` to `a0`"]);
        let with_other = Request::Scan(v1::ScanRequest {
            keyspace: "k".to_owned(),
            snapshot_with: vec![v1::KeyspaceInterval {
                keyspace: "other".to_owned(),
                ..v1::KeyspaceInterval::default()
            }],
            ..v1::ScanRequest::default()
        });
        check(&with_other, &["read other: all keys", "read k: all keys"]);
        let delete = v1::DeleteRequest {
            keyspace: "k".to_owned(),
            key: "a".into(),
            prefix: true,
            ..v1::DeleteRequest::default()
        };
        check(&Request::Delete(delete.clone()), &["write k: keys with prefix `a`"]);
        let conditional = v1::DeleteRequest { prefix: false, if_revision: 7, ..delete };
        check(&Request::Delete(conditional), &["read k: key `a`", "write k: key `a`"]);
    }

    #[test]
    fn prefix_options_need_admin_only_on_the_prefix() {
        let schema = v1::PrefixSchema { prefix: "app/".to_owned(), schema: String::new() };
        let mut alter = v1::AlterKeyspaceRequest {
            geography: None,
            no_wait: false,
            name: "k".to_owned(),
            options: Some(v1::KeyspaceOptions {
                schemas: vec![schema],
                ..v1::KeyspaceOptions::default()
            }),
            split: String::new(),
            together: None,
            evict_above_bytes: None,
        };
        check(&alter, &["admin k: keys with prefix `app/`"]);
        alter.split = "auto".to_owned();
        check(&alter, &["admin k: all keys"]);
        let all = v1::RangesRequest::default();
        check(&all, &["read everything"]);
    }
}

//! The permissions that each `quorate.v1` request needs, derived from the keys it names.

use bytes::Bytes;
use quorate_cluster::access::Permission::{self, Admin, Read, Write};
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::{Need, Refusal};
use quorate_proto::v1::{self, operation, pipeline_request::Request};
use quorate_types::prefix_end;

use super::{Demand, Demands};

/// A permission for keys of a keyspace.
fn keys(keyspace: &str, keys: Keys, permission: Permission) -> Need<'_> {
    Need::Keys(keyspace.into(), keys, permission)
}

/// Returns the intersection of a prefix and an interval, which is how scans and watches combine them.
fn within(prefix: &Bytes, start: &Bytes, end: &Bytes) -> Keys {
    if start.is_empty() && end.is_empty() {
        return Keys::Prefix(prefix.clone());
    }
    let behind = prefix_end(prefix);
    let end = match (behind.is_empty(), end.is_empty()) {
        (true, _) => end.clone(),
        (false, true) => behind,
        (false, false) => behind.min(end.clone()),
    };
    Keys::Interval(start.clone().max(prefix.clone()), end)
}

impl Demands for Request {
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        match self {
            Request::Get(get) => of(keys(&get.keyspace, Keys::One(get.key.clone()), Read)),
            Request::Put(put) => of(keys(&put.keyspace, Keys::One(put.key.clone()), Write)),
            Request::Delete(delete) => {
                let deleted = if delete.prefix {
                    Keys::Prefix(delete.key.clone())
                } else {
                    Keys::One(delete.key.clone())
                };
                if delete.if_revision != 0 {
                    of(keys(&delete.keyspace, deleted.clone(), Read))?;
                }
                of(keys(&delete.keyspace, deleted, Write))
            }
            Request::Scan(scan) => {
                for other in &scan.snapshot_with {
                    let read = within(&Bytes::new(), &other.start, &other.end);
                    of(keys(&other.keyspace, read, Read))?;
                }
                let read = within(&scan.prefix, &scan.start, &scan.end);
                of(keys(&scan.keyspace, read, Read))
            }
            Request::Query(query) => {
                let read = within(&query.prefix, &query.start, &query.end);
                of(keys(&query.keyspace, read, Read))
            }
            Request::Aggregate(asked) => {
                let read = within(&asked.prefix, &asked.start, &asked.end);
                of(keys(&asked.keyspace, read, Read))
            }
            Request::Batch(batch) => operations(&batch.keyspace, &batch.operations, of),
            // Both return the current value, so they also need read permission.
            Request::CompareAndSet(v1::CompareAndSetRequest { keyspace, key, .. })
            | Request::Update(v1::UpdateRequest { keyspace, key, .. }) => {
                of(keys(keyspace, Keys::One(key.clone()), Read))?;
                of(keys(keyspace, Keys::One(key.clone()), Write))
            }
            Request::Txn(txn) => {
                for compare in &txn.compare {
                    of(keys(&txn.keyspace, Keys::One(compare.key.clone()), Read))?;
                }
                operations(&txn.keyspace, &txn.then, of)?;
                operations(&txn.keyspace, &txn.otherwise, of)
            }
            Request::History(history) => {
                let key = Keys::One(history.key.clone());
                of(keys(&history.keyspace, key, Read))
            }
            Request::AwaitConverged(named) if named.key.is_empty() => {
                of(Need::Any((&*named.keyspace).into(), Read))
            }
            Request::AwaitConverged(named) => {
                of(keys(&named.keyspace, Keys::One(named.key.clone()), Read))
            }
            // A handle names no keys, and only the catalog maps it to a keyspace: see `leases`.
            Request::Outcome(_) => of(Need::User),
            Request::LeaseGrant(v1::LeaseGrantRequest { keyspace, .. })
            | Request::LeaseKeepAlive(v1::LeaseKeepAliveRequest { keyspace, .. })
            | Request::LeaseRevoke(v1::LeaseRevokeRequest { keyspace, .. }) => {
                of(Need::Any((&**keyspace).into(), Write))
            }
            Request::LeaseShow(show) if show.all => of(keys(&show.keyspace, Keys::ALL, Read)),
            Request::LeaseShow(show) => of(Need::Any((&*show.keyspace).into(), Read)),
        }
    }
}

fn operations(keyspace: &str, operations: &[v1::Operation], of: Demand<'_>) -> Result<(), Refusal> {
    operations.iter().try_for_each(|operation| {
        let (key, permission) = match &operation.operation {
            Some(operation::Operation::Put(put)) => (&put.key, Write),
            Some(operation::Operation::Delete(delete)) => (&delete.key, Write),
            Some(operation::Operation::Get(get)) => (&get.key, Read),
            // Validation rejects an empty operation later.
            None => return Ok(()),
        };
        of(keys(keyspace, Keys::One(key.clone()), permission))
    })
}

impl Demands for v1::WatchRequest {
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        let has_interval = [&self.prefix, &self.start, &self.end]
            .into_iter()
            .any(|bound| !bound.is_empty());
        if !self.key.is_empty() {
            of(keys(&self.keyspace, Keys::One(self.key.clone()), Read))?;
        }
        if self.key.is_empty() || has_interval {
            let watched = within(&self.prefix, &self.start, &self.end);
            of(keys(&self.keyspace, watched, Read))?;
        }
        Ok(())
    }
}

/// Requires a permission on a whole keyspace, or on everything if the name is empty.
fn whole(keyspace: &str, permission: Permission, of: Demand<'_>) -> Result<(), Refusal> {
    of(if keyspace.is_empty() {
        Need::Everything(permission)
    } else {
        keys(keyspace, Keys::ALL, permission)
    })
}

impl Demands for v1::CreateKeyspaceRequest {
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        whole(&self.name, Admin, of)
    }
}

impl Demands for v1::AlterKeyspaceRequest {
    /// Changing the schema or quota of a prefix needs admin permission only on that prefix.
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        let options = self.options.clone().unwrap_or_default();
        let others = v1::KeyspaceOptions {
            schemas: Vec::new(),
            quotas: Vec::new(),
            ..options.clone()
        };
        let of_schemas = options.schemas.iter().map(|schema| &schema.prefix);
        let mut prefixes = of_schemas
            .chain(options.quotas.iter().map(|quota| &quota.prefix))
            .peekable();
        let is_whole = others != v1::KeyspaceOptions::default()
            || !self.split.is_empty()
            || self.together.is_some()
            || self.geography.is_some()
            || self.evict_above_bytes.is_some();
        if is_whole || prefixes.peek().is_none() {
            return whole(&self.name, Admin, of);
        }
        prefixes.try_for_each(|prefix| {
            let prefix = Bytes::copy_from_slice(prefix.as_bytes());
            of(keys(&self.name, Keys::Prefix(prefix), Admin))
        })
    }
}

impl Demands for v1::DropKeyspaceRequest {
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        whole(&self.name, Admin, of)
    }
}

impl Demands for v1::LinkStepRequest {
    /// Link writes bypass schemas and can carry any timestamp, so they need admin permission.
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        use v1::link_step_request::Step;
        let permission = match self.step {
            Some(Step::Describe(_) | Step::List(_) | Step::Sum(_) | Step::Read(_)) => Read,
            Some(Step::Join(_) | Step::Leave(_) | Step::Write(_)) | None => Admin,
        };
        whole(&self.keyspace, permission, of)
    }
}

impl Demands for v1::CreateIndexRequest {
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        whole(&self.keyspace, Admin, of)
    }
}

impl Demands for v1::DropIndexRequest {
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        whole(&self.keyspace, Admin, of)
    }
}

impl Demands for v1::ListIndexesRequest {
    /// The response reveals keys: those that caused an index to fail.
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        whole(&self.keyspace, Read, of)
    }
}

impl Demands for v1::RangesRequest {
    /// The response reveals keys: the range boundaries.
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        whole(&self.keyspace, Read, of)
    }
}

impl Demands for v1::RepairRequest {
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        whole(&self.keyspace, Admin, of)
    }
}

impl Demands for v1::SplitRangeRequest {
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        whole(&self.keyspace, Admin, of)
    }
}

impl Demands for v1::MergeRangeRequest {
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        whole(&self.keyspace, Admin, of)
    }
}

impl Demands for v1::ExplainRequest {
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        of(match &self.key {
            Some(key) => keys(&self.keyspace, Keys::One(key.clone()), Read),
            None => Need::Any((&*self.keyspace).into(), Read),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts which permissions a message needs, in order.
    fn check(message: &impl Demands, expected: &[&str]) {
        let mut needs = Vec::new();
        let told = message.demand(&mut |need| {
            needs.push(match need {
                Need::Keys(keyspace, keys, permission) => {
                    format!("{permission} {keyspace}: {keys}")
                }
                Need::Any(keyspace, permission) => format!("{permission} {keyspace}: any"),
                Need::Everything(permission) => format!("{permission} everything"),
                Need::User => "user".to_owned(),
            });
            Ok(())
        });
        assert_eq!(
            (told, needs),
            (Ok(()), expected.iter().map(ToString::to_string).collect())
        );
    }

    fn operation(operation: operation::Operation) -> v1::Operation {
        v1::Operation {
            operation: Some(operation),
        }
    }

    #[test]
    fn a_transaction_needs_what_each_of_its_keys_needs() {
        let get = operation::Get { key: "g".into() };
        let delete = operation::Delete { key: "d".into() };
        let put = operation::Put {
            key: "p".into(),
            ..operation::Put::default()
        };
        let txn = v1::TxnRequest {
            keyspace: "k".to_owned(),
            compare: vec![v1::Compare {
                key: "c".into(),
                expect: None,
            }],
            then: vec![operation(operation::Operation::Put(put))],
            otherwise: vec![
                operation(operation::Operation::Get(get)),
                operation(operation::Operation::Delete(delete)),
            ],
            ..v1::TxnRequest::default()
        };
        let needs = [
            "read k: key `c`",
            "write k: key `p`",
            "read k: key `g`",
            "write k: key `d`",
        ];
        check(&Request::Txn(txn), &needs);
    }

    #[test]
    fn scans_and_deletes_need_all_that_they_reach() {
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
        check(&scan("a/", "", ""), &["read k: keys of prefix `a/`"]);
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
        check(
            &Request::Delete(delete.clone()),
            &["write k: keys of prefix `a`"],
        );
        let conditional = v1::DeleteRequest {
            prefix: false,
            if_revision: 7,
            ..delete
        };
        check(
            &Request::Delete(conditional),
            &["read k: key `a`", "write k: key `a`"],
        );
    }

    #[test]
    fn options_of_a_prefix_need_no_more_than_that_prefix() {
        let schema = v1::PrefixSchema {
            prefix: "app/".to_owned(),
            schema: String::new(),
        };
        let mut alter = v1::AlterKeyspaceRequest {
            geography: None,
            name: "k".to_owned(),
            options: Some(v1::KeyspaceOptions {
                schemas: vec![schema],
                ..v1::KeyspaceOptions::default()
            }),
            split: String::new(),
            together: None,
            evict_above_bytes: None,
        };
        check(&alter, &["admin k: keys of prefix `app/`"]);
        alter.split = "auto".to_owned();
        check(&alter, &["admin k: all keys"]);
        let all = v1::RangesRequest::default();
        check(&all, &["read everything"]);
    }
}

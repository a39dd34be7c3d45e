//! Breaks a request and its response down into accesses of single keys.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::pipeline_request::Request;
use quorate_proto::v1::pipeline_response::Response;
use quorate_proto::v1::{self, operation::Operation, typed_value};

use super::{Access, Action, Guard, ITEMS_MAX, Value};
use crate::application::call::{Call, key_of};

impl Access {
    pub(in crate::application) fn new(action: Action, key: &[u8], values: Vec<Value>) -> Self {
        let key = Bytes::copy_from_slice(key);
        Self {
            key,
            action,
            guard: Guard::None,
            values,
            hidden_values: 0,
            lifetime: None,
            scanned_bytes: None,
        }
    }

    fn put(key: &[u8], value: &[u8], ttl_ms: u64, lease: u64) -> Self {
        // A lease can be revoked at any time.
        let lifetime = (ttl_ms != 0 || lease != 0)
            .then(|| Duration::from_millis(if lease == 0 { ttl_ms } else { 0 }));
        Self { lifetime, ..Self::new(Action::Put, key, vec![Value::new(value)]) }
    }

    /// A read that returned at most one value.
    fn row(key: &[u8], entry: Option<&v1::KeyValue>) -> Self {
        let values = entry.iter().map(|it| Value::new(&it.value)).collect();
        Self {
            hidden_values: entry.map_or(0, |it| it.siblings),
            ..Self::new(Action::Get, key, values)
        }
    }

    fn guarded(self, guard: Guard) -> Self {
        Self { guard, ..self }
    }
}

fn typed(value: &v1::TypedValue) -> Value {
    match &value.value {
        Some(typed_value::Value::Counter(sum)) => Value::new(sum.to_string().as_bytes()),
        other => Value {
            hash: Value::new(format!("{other:?}").as_bytes()).hash,
            ..Value::new(b"(set or map)")
        },
    }
}

fn context_guard(context: Option<&Bytes>) -> Guard {
    context.map_or(Guard::None, |_| Guard::Context)
}

/// The accesses of a call, at least one. `written_keys` returns the keys with a prefix that a scan could have missed.
pub(super) fn of(
    call: &Call,
    response: Option<&Response>,
    written_keys: impl FnOnce(&Bytes) -> BTreeSet<Bytes>,
) -> Vec<Access> {
    let summary =
        |text: String| Access::new(Action::Other, call.key(), vec![Value::new(text.as_bytes())]);
    let other = Access::new(Action::Other, call.key(), Vec::new());
    let single = match (&call.request, response) {
        (Request::Get(get), Some(Response::Get(got))) if get.at_revision == 0 => {
            read(&get.key, got)
        }
        (Request::Put(put), _) => Access::put(&put.key, &put.value, put.ttl_ms, put.lease)
            .guarded(context_guard(put.context.as_ref())),
        (Request::CompareAndSet(cas), _) => {
            Access::put(&cas.key, &cas.value, cas.ttl_ms, cas.lease).guarded(Guard::Condition)
        }
        (Request::Delete(delete), _) => {
            let action = if delete.prefix { Action::DeletePrefix } else { Action::Delete };
            let guard = if delete.if_revision == 0 {
                context_guard(delete.context.as_ref())
            } else {
                Guard::Condition
            };
            Access::new(action, &delete.key, Vec::new()).guarded(guard)
        }
        (Request::Update(update), response) => {
            let result = if let Some(Response::Update(done)) = response {
                done.typed.as_ref()
            } else {
                None
            };
            Access::new(Action::Update, &update.key, result.map(typed).into_iter().collect())
        }
        (Request::Scan(scan), Some(Response::Scan(page))) => {
            let mut accesses = vec![summary(format!("{} key(s)", page.entries.len()))];
            if scan.at_revision == 0 && scan.page_token.is_empty() {
                let scanned = |row| Access { scanned_bytes: Some(scan.prefix.len()), ..row };
                accesses.extend(rows(scan, page, written_keys).into_iter().map(scanned));
            }
            return accesses;
        }
        (Request::Batch(batch), response) => {
            let results =
                if let Some(Response::Batch(done)) = response { &done.results[..] } else { &[] };
            return or_else(operations(&batch.operations, results, Guard::None), other);
        }
        (Request::Txn(txn), response) => {
            return or_else(transaction(txn, response), other);
        }
        _ => other,
    };
    vec![single]
}

fn or_else(accesses: Vec<Access>, fallback: Access) -> Vec<Access> {
    if accesses.is_empty() { vec![fallback] } else { accesses }
}

fn read(key: &[u8], got: &v1::GetResponse) -> Access {
    if let Some(value) = got.typed.as_ref().filter(|_| got.found) {
        return Access::new(Action::Get, key, vec![typed(value)]);
    }
    let entries = got.entry.iter().filter(|_| got.found).chain(&got.siblings).take(ITEMS_MAX);
    let siblings = got.receipt.as_ref().map_or(0, |it| it.siblings);
    let hidden_values = siblings.saturating_sub(got.siblings.len() as u32);
    Access {
        hidden_values,
        ..Access::new(Action::Get, key, entries.map(|it| Value::new(&it.value)).collect())
    }
}

/// The rows of a scan's first page and, if it covers its whole prefix, the known keys that it lacks.
fn rows(
    scan: &v1::ScanRequest,
    page: &v1::ScanResponse,
    written_keys: impl FnOnce(&Bytes) -> BTreeSet<Bytes>,
) -> Vec<Access> {
    let is_whole = [&scan.start, &scan.end, &scan.delimiter, &page.next_page_token]
        .iter()
        .all(|it| it.is_empty());
    let mut absent = if is_whole { written_keys(&scan.prefix) } else { BTreeSet::new() };
    for entry in &page.entries {
        absent.remove(&entry.key);
    }
    let found = page.entries.iter().take(if scan.keys_only { 0 } else { ITEMS_MAX });
    found
        .map(|it| Access::row(&it.key, Some(it)))
        .chain(absent.iter().map(|key| Access::row(key, None)))
        .collect()
}

fn transaction(txn: &v1::TxnRequest, response: Option<&Response>) -> Vec<Access> {
    let guard = if txn.compare.is_empty() { Guard::None } else { Guard::Condition };
    match response {
        Some(Response::Txn(done)) if done.succeeded => operations(&txn.then, &done.results, guard),
        Some(Response::Txn(done)) => {
            let mut accesses = operations(&txn.then, &[], guard);
            accesses.extend(operations(&txn.otherwise, &done.results, Guard::None));
            accesses
        }
        _ => operations(&txn.then, &[], guard),
    }
}

/// The writes in a list, and the reads that have a result.
fn operations(
    list: &[v1::Operation],
    results: &[v1::OperationResult],
    guard: Guard,
) -> Vec<Access> {
    let access = |(index, listed): (usize, &v1::Operation)| {
        let (operation, result) = (listed.operation.as_ref()?, results.get(index));
        if result.is_some_and(|it| it.error.is_some()) {
            return None;
        }
        Some(match operation {
            Operation::Put(put) => {
                Access::put(&put.key, &put.value, put.ttl_ms, put.lease).guarded(guard)
            }
            Operation::Delete(_) => {
                Access::new(Action::Delete, key_of(operation), Vec::new()).guarded(guard)
            }
            Operation::Get(_) => {
                let result = result?;
                Access::row(key_of(operation), result.entry.as_ref().filter(|_| result.found))
            }
        })
    };
    list.iter().take(ITEMS_MAX).enumerate().filter_map(access).collect()
}

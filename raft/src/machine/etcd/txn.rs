//! Evaluates one change to an etcd keyspace: a put, a delete, or a transaction, which may be nested. All
//! compares and validation come first. The operations then run against the store plus their own earlier
//! effects. Nothing is written to the store here.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use quorate_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcd::etcdserverpb::response_op::Response;
use quorate_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse, request_op,
};
use quorate_proto::etcd::mvccpb::KeyValue;
use quorate_proto::internal::Write;
use quorate_proto::internal::etcd_command::Request;
use quorate_storage::engine::EngineError;
use quorate_types::{LeaseId, Revision};

use super::meter::{Meter, response_bytes};
use super::range::{RangeResponseBuilder, Span};
use super::revisions::Revisions;
use super::span_set::SpanSet;
use super::{ChangeError, EtcdRefusal, key_value};
use crate::machine::leases::Leases;
use crate::machine::{ApplyRefusal, Store};

/// The state of a change during evaluation.
pub(super) struct Evaluation<'a> {
    prefix: &'a Bytes,
    revisions: &'a Revisions,
    leases: &'a Leases,
    store: &'a mut dyn Store,
    meter: Meter,
    /// The rows that the change has put and not deleted since.
    written: BTreeMap<Bytes, KeyValue>,
    /// The keys that the change has deleted. `written` overrides them.
    deleted: Vec<Bytes>,
    /// The spans that the change has deleted. The store's rows in them are not read again.
    cleared: SpanSet,
    /// The results of the compares so far, by their encoding.
    compared: BTreeMap<Vec<u8>, bool>,
    /// Whether each executed transaction takes its success branch, in execution order.
    path: std::vec::IntoIter<bool>,
}

/// Why rows are read, which decides whether an exceeded limit stops the read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Decides what is written: stops only if the change is refused.
    Compare,
    /// Only contributes to the response.
    Range,
    /// Not charged: the deletes of a change read each row at most once.
    Delete,
}

impl Purpose {
    /// Charges `meter` with `charge`, and returns whether the read goes on.
    fn spend(self, meter: &mut Meter, charge: impl FnOnce(&mut Meter)) -> ControlFlow<()> {
        if self == Purpose::Delete {
            return ControlFlow::Continue(());
        }
        charge(meter);
        continue_if(!meter.refuses() && (self == Purpose::Compare || !meter.is_exceeded()))
    }
}

fn continue_if(condition: bool) -> ControlFlow<()> {
    if condition { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}

/// A write that attaches a stored key to a lease.
pub(super) fn attachment(key: Bytes, lease: i64) -> Write {
    Write { key, lease: lease.cast_unsigned(), ..Write::default() }
}

impl<'a> Evaluation<'a> {
    pub(super) fn new(
        prefix: &'a Bytes,
        revisions: &'a Revisions,
        leases: &'a Leases,
        meter: Meter,
        store: &'a mut dyn Store,
    ) -> Evaluation<'a> {
        Evaluation {
            prefix,
            revisions,
            leases,
            store,
            meter,
            written: BTreeMap::new(),
            deleted: Vec::new(),
            cleared: SpanSet::default(),
            compared: BTreeMap::new(),
            path: Vec::new().into_iter(),
        }
    }

    /// The limit that the change has exceeded without being refused, if any.
    pub(super) fn exceeded(&self) -> Option<EtcdRefusal> {
        self.meter.exceeded(self.has_changes())
    }

    fn has_changes(&self) -> bool {
        !self.written.is_empty() || !self.deleted.is_empty()
    }

    /// The change's effects by key. `None` is a deletion.
    pub(super) fn into_changes(self) -> BTreeMap<Bytes, Option<KeyValue>> {
        let mut changes: BTreeMap<_, _> = self.deleted.into_iter().map(|key| (key, None)).collect();
        changes.extend(self.written.into_iter().map(|(key, row)| (key, Some(row))));
        changes
    }

    pub(super) fn request(&mut self, request: Request) -> Result<Response, ChangeError> {
        match request {
            Request::Put(put) => {
                self.validate_put(&put)?;
                Ok(Response::ResponsePut(self.put(put)?))
            }
            Request::DeleteRange(delete) => {
                Ok(Response::ResponseDeleteRange(self.delete_range(&delete)?))
            }
            Request::Txn(txn) => {
                let mut path = Vec::new();
                self.find_path(&txn, &mut path)?;
                self.path = path.clone().into_iter();
                self.validate_txn(&txn)?;
                self.path = path.into_iter();
                let mut response = self.txn(txn)?;
                response.header = Some(self.header());
                Ok(Response::ResponseTxn(response))
            }
            Request::Compact(_) => Ok(Response::ResponseTxn(TxnResponse::default())),
        }
    }

    /// The etcd revision at this point in the change.
    fn revision(&self) -> i64 {
        self.revisions.current() + i64::from(self.has_changes())
    }

    fn header(&self) -> ResponseHeader {
        ResponseHeader { revision: self.revision(), ..ResponseHeader::default() }
    }

    /// Evaluates all compares, including nested ones, against the state before the change.
    fn find_path(&mut self, txn: &TxnRequest, path: &mut Vec<bool>) -> Result<(), ChangeError> {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded = succeeded && self.evaluate_compare(compare)?;
        }
        path.push(succeeded);
        for operation in branch(txn, succeeded) {
            if let Some(request_op::Request::RequestTxn(inner)) = &operation.request {
                self.find_path(inner, path)?;
            }
        }
        Ok(())
    }

    fn evaluate_compare(&mut self, compare: &Compare) -> Result<bool, ChangeError> {
        let name = compare.encode_to_vec();
        if let Some(known) = self.compared.get(&name) {
            return Ok(*known);
        }
        let mut all_hold = None;
        let span = Span::from_request(&compare.key, &compare.range_end);
        self.visit_rows(&span, None, Purpose::Compare, &mut |row| {
            continue_if(*all_hold.insert(compare_matches(compare, &row)))
        })?;
        self.meter.check()?;
        let all_hold = all_hold.unwrap_or_else(|| compare_matches_missing(compare));
        self.compared.insert(name, all_hold);
        Ok(all_hold)
    }

    /// Validates every operation on the chosen path.
    fn validate_txn(&mut self, txn: &TxnRequest) -> Result<(), ChangeError> {
        let succeeded = self.path.next().unwrap_or(false);
        for operation in branch(txn, succeeded) {
            match &operation.request {
                Some(request_op::Request::RequestPut(put)) => self.validate_put(put)?,
                Some(request_op::Request::RequestRange(range)) => {
                    self.revisions.for_range_in_txn(range.revision)?;
                }
                Some(request_op::Request::RequestTxn(inner)) => self.validate_txn(inner)?,
                Some(request_op::Request::RequestDeleteRange(_)) | None => {}
            }
        }
        Ok(())
    }

    fn validate_put(&mut self, put: &PutRequest) -> Result<(), ChangeError> {
        // Check the lease first, so that clients get the same error as from etcd if both checks fail.
        self.validate_lease(put)?;
        if (put.ignore_value || put.ignore_lease) && self.get(&put.key)?.is_none() {
            return Err(EtcdRefusal::KeyNotFound.into());
        }
        Ok(())
    }

    fn validate_lease(&self, put: &PutRequest) -> Result<(), EtcdRefusal> {
        if put.lease == 0 {
            return Ok(());
        }
        if self.leases.get(LeaseId(put.lease.cast_unsigned())).is_none() {
            return Err(EtcdRefusal::LeaseNotFound);
        }
        let stored: Bytes = [&self.prefix[..], &put.key[..]].concat().into();
        match self.leases.check_write(&attachment(stored, put.lease)) {
            None => Ok(()),
            Some(ApplyRefusal::LeaseFull) => Err(EtcdRefusal::LeaseFull),
            Some(_) => Err(EtcdRefusal::LeaseNotFound),
        }
    }

    fn txn(&mut self, txn: TxnRequest) -> Result<TxnResponse, ChangeError> {
        let succeeded = self.path.next().unwrap_or(false);
        let operations = if succeeded { txn.success } else { txn.failure };
        let mut responses = Vec::with_capacity(operations.len());
        for operation in operations {
            let response = match operation.request {
                None => None,
                Some(request) => Some(self.operation(request)?),
            };
            responses.push(ResponseOp { response });
        }
        Ok(TxnResponse {
            // etcd gives a nested transaction an empty header.
            header: Some(ResponseHeader::default()),
            succeeded,
            responses,
        })
    }

    fn operation(&mut self, request: request_op::Request) -> Result<Response, ChangeError> {
        Ok(match request {
            request_op::Request::RequestRange(range) => {
                Response::ResponseRange(self.range(&range)?)
            }
            request_op::Request::RequestPut(put) => Response::ResponsePut(self.put(put)?),
            request_op::Request::RequestDeleteRange(delete) => {
                Response::ResponseDeleteRange(self.delete_range(&delete)?)
            }
            request_op::Request::RequestTxn(txn) => Response::ResponseTxn(self.txn(txn)?),
        })
    }

    fn put(&mut self, put: PutRequest) -> Result<PutResponse, ChangeError> {
        let before = self.get(&put.key)?;
        let revision = self.revisions.current() + 1;
        let (created, version) =
            before.as_ref().map_or((revision, 1), |kv| (kv.create_revision, kv.version + 1));
        let kept = before.clone().unwrap_or_default();
        let row = KeyValue {
            key: put.key.clone(),
            create_revision: created,
            mod_revision: revision,
            version,
            value: if put.ignore_value { kept.value } else { put.value },
            lease: if put.ignore_lease { kept.lease } else { put.lease },
        };
        if put.ignore_value {
            self.meter.response.charge(row.value.len());
        }
        self.written.insert(put.key, row);
        let prev_kv =
            before.filter(|row| put.prev_kv && self.meter.response.charge(response_bytes(row)));
        self.meter.check()?;
        Ok(PutResponse { header: Some(self.header()), prev_kv })
    }

    fn delete_range(
        &mut self,
        delete: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, ChangeError> {
        let span = Span::from_request(&delete.key, &delete.range_end);
        let (mut keys, mut prev_kvs) = (Vec::new(), Vec::new());
        let mut meter = self.meter;
        self.visit_rows(&span, None, Purpose::Delete, &mut |row| {
            keys.push(row.key.clone());
            if delete.prev_kv && meter.response.charge(response_bytes(&row)) {
                prev_kvs.push(row);
            }
            continue_if(!meter.refuses())
        })?;
        self.meter = meter;
        self.meter.check()?;
        let deleted = keys.len() as i64;
        for key in keys {
            self.written.remove(&key);
            self.deleted.push(key);
        }
        if !span.is_empty() {
            self.cleared.insert(span);
        }
        Ok(DeleteRangeResponse { header: Some(self.header()), deleted, prev_kvs })
    }

    fn range(&mut self, range: &RangeRequest) -> Result<RangeResponse, ChangeError> {
        let at = self.revisions.for_range_in_txn(range.revision)?;
        let mut builder = RangeResponseBuilder::new(range);
        let span = Span::from_request(&range.key, &range.range_end);
        if !self.meter.is_exceeded() {
            let budget = self.meter.response;
            self.visit_rows(&span, at, Purpose::Range, &mut |row| {
                builder.push(row);
                continue_if(budget.allows(builder.buffered_bytes()))
            })?;
            self.meter.response.charge(builder.buffered_bytes());
        }
        self.meter.check()?;
        Ok(builder.finish(self.revision()))
    }

    fn get(&mut self, key: &Bytes) -> Result<Option<KeyValue>, ChangeError> {
        if let Some(written) = self.written.get(key) {
            return Ok(Some(written.clone()));
        }
        if self.cleared.gaps(&Span::from_request(key, &Bytes::new())).is_empty() {
            return Ok(None);
        }
        let stored = [&self.prefix[..], &key[..]].concat();
        let Some(version) = self.store.get(&stored)? else {
            return Ok(None);
        };
        let row = key_value(key.clone(), version)?;
        self.meter.charge_read(&row);
        self.meter.check()?;
        Ok(Some(row))
    }

    /// Visits the rows of a span in key order, at a log revision or in the current state. Stops early when
    /// `on_row` breaks, or when a limit stops reads of this purpose.
    fn visit_rows(
        &mut self,
        span: &Span,
        at: Option<Revision>,
        purpose: Purpose,
        on_row: &mut dyn FnMut(KeyValue) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        if span.is_empty() {
            return Ok(());
        }
        let gaps = match at {
            Some(_) => vec![span.clone()],
            None => self.cleared.gaps(span),
        };
        let own = self.written.range::<Bytes, _>(&span.start..).map(|(_, row)| row);
        let mut own = own.take_while(|row| at.is_none() && span.contains(&row.key)).peekable();
        let mut visit = |meter: &mut Meter, row: KeyValue| {
            purpose.spend(meter, |meter| meter.charge_read(&row))?;
            on_row(row)
        };
        let meter = &mut self.meter;
        let prefix_bytes = self.prefix.len();
        for gap in gaps {
            if purpose.spend(meter, Meter::charge_scan).is_break() {
                return Ok(());
            }
            // The store is empty before its first change. Until then, garbage collection can raise the floor.
            if at == Some(Revision::ZERO) {
                continue;
            }
            let mut merge = |meter: &mut Meter, row: KeyValue| {
                while let Some(before) = own.next_if(|own| own.key < row.key) {
                    visit(meter, before.clone())?;
                }
                let Some(newer) = own.next_if(|own| own.key == row.key) else {
                    return visit(meter, row);
                };
                purpose.spend(meter, |meter| meter.charge_read(&row))?;
                visit(meter, newer.clone())
            };
            let mut flow = Ok(ControlFlow::Continue(()));
            let (start, end) = gap.stored(self.prefix);
            self.store.scan(&start, &end, at, &mut |stored, version| {
                let key = stored.slice(prefix_bytes.min(stored.len())..);
                flow = key_value(key, version).map(|row| merge(meter, row));
                continue_if(matches!(flow, Ok(ControlFlow::Continue(()))))
            })?;
            if flow?.is_break() {
                return Ok(());
            }
        }
        let _ = own.try_for_each(|row| visit(meter, row.clone()));
        Ok(())
    }
}

fn branch(txn: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Whether a compare holds for a span without keys. A missing key has no value, not even an empty one.
pub fn compare_matches_missing(compare: &Compare) -> bool {
    compare.target != i32::from(CompareTarget::Value)
        && compare_matches(compare, &KeyValue::default())
}

/// Whether a compare holds for one row of its span.
pub fn compare_matches(compare: &Compare, row: &KeyValue) -> bool {
    use std::cmp::Ordering;
    let number = |actual: i64, expected: Option<i64>| actual.cmp(&expected.unwrap_or_default());
    let union = compare.target_union.as_ref();
    // An operand whose type does not match the target counts as zero or empty.
    let ordering = match CompareTarget::try_from(compare.target).unwrap_or_default() {
        CompareTarget::Value => match union {
            Some(TargetUnion::Value(value)) => row.value.cmp(value),
            _ => row.value[..].cmp(&[]),
        },
        CompareTarget::Version => number(
            row.version,
            match union {
                Some(TargetUnion::Version(expected)) => Some(*expected),
                _ => None,
            },
        ),
        CompareTarget::Create => number(
            row.create_revision,
            match union {
                Some(TargetUnion::CreateRevision(expected)) => Some(*expected),
                _ => None,
            },
        ),
        CompareTarget::Mod => number(
            row.mod_revision,
            match union {
                Some(TargetUnion::ModRevision(expected)) => Some(*expected),
                _ => None,
            },
        ),
        CompareTarget::Lease => number(
            row.lease,
            match union {
                Some(TargetUnion::Lease(expected)) => Some(*expected),
                _ => None,
            },
        ),
    };
    match CompareResult::try_from(compare.result).unwrap_or_default() {
        CompareResult::Equal => ordering == Ordering::Equal,
        CompareResult::NotEqual => ordering != Ordering::Equal,
        CompareResult::Greater => ordering == Ordering::Greater,
        CompareResult::Less => ordering == Ordering::Less,
    }
}

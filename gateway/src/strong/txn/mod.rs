//! Transactions: atomically evaluate compares, then run one of two lists of operations. If all keys are in
//! one range, a transaction is one entry of that range's log. Otherwise see `two_phase`.

mod two_phase;

use std::sync::Arc;

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::internal::{Transaction, command};
use quorate_proto::v1;
use quorate_raft::machine::ApplyOutcome;
use quorate_raft::{Group, RaftNode};
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::{Effect, ReadLevel, Revision, boxed_future};

use self::two_phase::{CrossRangeTxn, Part, forwarded_request, parts};
use crate::causality::Causality;
use crate::causality::session::consistency_of;
use crate::request::admission::Admission;
use crate::request::budget::is_omitted;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::unexpected_outcome;
use crate::request::response::entry_bytes;
use crate::request::validate;
use crate::routing::Router;
use crate::routing::attempt::Prefer;
use crate::routing::leader::RouteParams;
use crate::state::attempts::CoordinatedAttempts;
use crate::strong::StrongPath;
use crate::strong::operations::{EncodedOperation, LeaseAttachment, results};
use crate::strong::write::{CommittedWrite, Write};

/// A transaction with encoded keys.
struct EncodedTxn {
    compare: Vec<v1::Compare>,
    then: Vec<EncodedOperation>,
    otherwise: Vec<EncodedOperation>,
}

/// Coordinates transactions within a range and across ranges.
pub(crate) struct Transactions {
    node: RaftNode,
    admission: Admission,
    attempts: Arc<CoordinatedAttempts>,
    router: Arc<Router>,
    causality: Arc<Causality>,
    strong: Arc<StrongPath>,
}

impl Transactions {
    pub(crate) fn new(
        node: RaftNode,
        admission: Admission,
        attempts: Arc<CoordinatedAttempts>,
        router: Arc<Router>,
        causality: Arc<Causality>,
        strong: Arc<StrongPath>,
    ) -> Transactions {
        Transactions { node, admission, attempts, router, causality, strong }
    }

    /// Runs a validated transaction.
    pub(crate) async fn run(
        &self,
        keyspace: &KeyspaceView,
        request: &v1::TxnRequest,
        context: Context,
    ) -> Result<v1::TxnResponse, GatewayError> {
        let consistency = request.consistency.as_ref();
        let session = self.causality.session(keyspace, consistency)?;
        let mut encoded = encode_txn(keyspace, request);
        let ranges = encoded.ranges(keyspace);
        let Some((home, others)) = ranges.split_last() else {
            let problem = "a transaction must contain at least one key";
            return Err(GatewayError::field("then", problem));
        };
        if let Some(forwarded) = context.forwarded.filter(|forwarded| forwarded.range != home.id) {
            return Err(GatewayError::RangeMoved { range: forwarded.range });
        }
        let mut write = Write {
            range: home,
            key: Bytes::new(),
            write_id: self.causality.resolve_write_id(request.request_id.as_ref())?,
            session,
            reads_state: true,
            leases: Vec::new(),
            context,
        };
        let operations = encoded.then.iter_mut().chain(&mut encoded.otherwise);
        self.strong.attach_all(keyspace, &mut write, others.is_empty(), operations).await?;
        if !others.is_empty() {
            let two_phase = self.route_two_phase(keyspace, request, &write, &encoded);
            return Box::pin(two_phase).await;
        }
        let operation = || command::Operation::Transaction(encoded.command(keyspace));
        let respond = |committed: CommittedWrite<'_>| txn_response(keyspace, &encoded, committed);
        self.strong
            .commit_write(&write, operation, respond, || forwarded_request(request, &write))
            .await
    }

    async fn route_two_phase(
        &self,
        keyspace: &KeyspaceView,
        request: &v1::TxnRequest,
        write: &Write<'_>,
        encoded: &EncodedTxn,
    ) -> Result<v1::TxnResponse, GatewayError> {
        let all = parts(keyspace, encoded);
        let Some((home, others)) = all.split_last() else {
            return Err(GatewayError::internal("the transaction has no keys"));
        };
        let txn = &CrossRangeTxn { keyspace, write, encoded, home, others };
        let route = RouteParams {
            range: home.range,
            prefer: Prefer::Leader,
            handle: Some(write.handle()),
            context: &write.context,
        };
        let serve_local = |group: Arc<Group>| async move { self.run_two_phase(&group, txn).await };
        let resend = || forwarded_request(request, write);
        let missing = self.await_session_in_parts(keyspace, write, &all).await?;
        let mut response = self.router.route(&route, serve_local, resend).await?;
        if let Some(receipt) = &mut response.receipt {
            receipt.session_missing = missing;
        }
        self.strong.confirm_leases(write, false).await;
        Ok(response)
    }

    /// Waits until the ranges of a transaction have committed the writes that its session has seen, by reading
    /// a key of each. With `best_available`, describes the missing writes instead of failing.
    #[boxed_future]
    async fn await_session_in_parts(
        &self,
        keyspace: &KeyspaceView,
        write: &Write<'_>,
        parts: &[Part<'_>],
    ) -> Result<String, GatewayError> {
        let mut missing = String::new();
        for part in parts {
            if write.context.forwarded.is_some()
                || write.session.required(part.range.id).dots.is_empty()
            {
                continue;
            }
            let key = part.key.slice(keyspace.options.partitioning.prefix_bytes()..);
            let operation = Some(v1::operation::Operation::Get(v1::operation::Get { key }));
            // Unlike a get, a batch waits for the writes of all keys of the range.
            let request = v1::BatchRequest {
                keyspace: keyspace.name.clone(),
                operations: vec![v1::Operation { operation }],
                consistency: Some(consistency_of(ReadLevel::Linearizable, &write.session)),
                request_id: None,
            };
            let receipt =
                self.strong.batch_on_current_ranges(request, write.context).await?.receipt;
            if missing.is_empty() {
                missing = receipt.unwrap_or_default().session_missing;
            }
        }
        Ok(missing)
    }
}

impl EncodedTxn {
    /// The ranges of all keys, in key order.
    fn ranges<'a>(&self, keyspace: &'a KeyspaceView) -> Vec<&'a RangeView> {
        let compared = self.compare.iter().map(|compare| &compare.key);
        let operated = self.then.iter().chain(&self.otherwise).map(|operation| &operation.key);
        let ranges = compared.chain(operated).map(|key| keyspace.route_encoded(key));
        let mut ranges: Vec<&RangeView> = ranges.collect();
        ranges.sort_unstable_by_key(|range| &range.interval.start);
        ranges.dedup_by_key(|range| range.id);
        ranges
    }

    fn command(&self, keyspace: &KeyspaceView) -> Transaction {
        let list = |operations: &[EncodedOperation]| {
            operations.iter().map(|operation| operation.command(keyspace)).collect()
        };
        Transaction {
            compare: self.compare.clone(),
            then: list(&self.then),
            otherwise: list(&self.otherwise),
        }
    }
}

fn encode_txn(keyspace: &KeyspaceView, request: &v1::TxnRequest) -> EncodedTxn {
    let prepare = |operation: &v1::Operation| {
        let (_, key) = keyspace.route(&validate::operation_key(operation));
        EncodedOperation { key, operation: operation.clone(), attach: LeaseAttachment::default() }
    };
    let compare = request.compare.iter().map(|compare| {
        let (_, key) = keyspace.route(&compare.key);
        v1::Compare { key, expect: compare.expect.clone() }
    });
    EncodedTxn {
        compare: compare.collect(),
        then: request.then.iter().map(prepare).collect(),
        otherwise: request.otherwise.iter().map(prepare).collect(),
    }
}

fn txn_response(
    keyspace: &KeyspaceView,
    encoded: &EncodedTxn,
    committed: CommittedWrite<'_>,
) -> Result<v1::TxnResponse, GatewayError> {
    let succeeded = match &committed.proposed.applied.outcome {
        ApplyOutcome::Transacted { succeeded, .. }
        | ApplyOutcome::Deduplicated { succeeded, .. } => *succeeded,
        ApplyOutcome::Written { .. }
        | ApplyOutcome::Compared { .. }
        | ApplyOutcome::Updated { .. }
        | ApplyOutcome::Renewed(_)
        | ApplyOutcome::Etcd(_)
        | ApplyOutcome::Refused(_)
        | ApplyOutcome::Nothing => return Err(unexpected_outcome(&committed.proposed)),
    };
    let executed = if succeeded { &encoded.then } else { &encoded.otherwise };
    let revision = Revision(committed.receipt.revision);
    let outcome = committed.proposed.applied.outcome;
    let response = v1::TxnResponse {
        succeeded,
        results: results(outcome, revision, executed, committed.group, keyspace.options.conflict)?,
        revision: revision.0,
        receipt: Some(committed.receipt),
    };
    check_complete(response, executed)
}

/// The response to a decided transaction, if it has the results of all operations that `executed`.
///
/// # Errors
///
/// `RESPONSE_TOO_LARGE`, with effect `applied` if these operations write.
fn check_complete(
    response: v1::TxnResponse,
    executed: &[EncodedOperation],
) -> Result<v1::TxnResponse, GatewayError> {
    let entries = response.results.iter().flat_map(|result| &result.entry);
    let bytes: usize = entries.map(entry_bytes).sum();
    if bytes <= RESPONSE_MAX_BYTES && !response.results.iter().any(is_omitted) {
        return Ok(response);
    }
    let (effect, advice) = if executed.iter().any(EncodedOperation::is_write) {
        let list = if response.succeeded { "then" } else { "otherwise" };
        let advice = format!(
            "the writes of `{list}` were applied at revision {}; read the keys in smaller requests",
            response.revision
        );
        (Effect::Applied, advice.into())
    } else {
        (Effect::None, "read fewer keys per request".into())
    };
    Err(GatewayError::ResponseTooLarge {
        advice,
        effect,
        transaction: Some((Revision(response.revision), response.succeeded)),
    })
}

//! Transactions: atomically evaluate compares, then run one of two lists of operations. If all keys are in
//! one range, a transaction is one entry of that range's log. Otherwise see `across`.

mod across;
pub(crate) mod step;

use std::sync::Arc;

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_cluster::splits::MIXED_SPLITS_VERSION;
use quorate_cluster::version::{RESERVED_ROOM_VERSION, TRANSACTIONS_VERSION};
use quorate_proto::internal::{Transaction, command};
use quorate_proto::v1;
use quorate_raft::Group;
use quorate_raft::machine::ApplyOutcome;
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::{Effect, Mode, Operation, Revision, boxed_future};

use self::across::{Across, parts, resend};
use crate::gateway::Gateway;
use crate::request::budget::is_omitted;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::unexpected_outcome;
use crate::request::key::keyspace;
use crate::request::response::entry_bytes;
use crate::request::validate;
use crate::routing::attempt::Prefer;
use crate::routing::leader::Errand;
use crate::strong::operations::{Attach, Prepared, results, take_puts};
use crate::strong::write::{Committed, Write};

/// A transaction with encoded keys.
struct Ready {
    compare: Vec<v1::Compare>,
    then: Vec<Prepared>,
    otherwise: Vec<Prepared>,
}

impl Gateway {
    /// Runs a transaction.
    ///
    /// # Errors
    ///
    /// `RANGES_SPANNED` if the keys span ranges and not all nodes support that; else see [`GatewayError`]. A
    /// failed compare is not an error.
    #[boxed_future]
    pub(crate) async fn txn(
        &self,
        request: v1::TxnRequest,
        context: Context,
    ) -> Result<v1::TxnResponse, GatewayError> {
        let catalog = self.node().catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        validate::transaction(&request, &keyspace.options)?;
        for (list, operations) in [("then", &request.then), ("otherwise", &request.otherwise)] {
            take_puts(list, operations, &keyspace.options)?;
        }
        self.schemas()
            .check(&keyspace.options, context.deadline, |checker| {
                checker.operations("then", &request.then)?;
                checker.operations("otherwise", &request.otherwise)
            })
            .await?;
        let consistency = request.consistency.as_ref();
        let context = Self::write_context(keyspace, Operation::Transaction, consistency, context)?;
        let session = self.session(keyspace, consistency)?;
        let mut ready = ready(keyspace, &request);
        let ranges = ready.ranges(keyspace);
        let Some((home, others)) = ranges.split_last() else {
            let problem = "a transaction must contain at least one key";
            return Err(GatewayError::field("then", problem));
        };
        if let Some(sent) = context.forwarded.filter(|sent| sent.range != home.id) {
            return Err(GatewayError::RangeMoved { range: sent.range });
        }
        if !others.is_empty() && !self.has_transactions_over_ranges(keyspace) {
            let ranges = ranges.iter().map(|range| range.id).collect();
            return Err(GatewayError::RangesSpanned { ranges });
        }
        let mut write = Write {
            range: home,
            key: Bytes::new(),
            name: self.name_of(request.request_id.as_ref())?,
            session,
            looks: true,
            leases: Vec::new(),
            context,
        };
        let operations = ready.then.iter_mut().chain(&mut ready.otherwise);
        self.attach_all(keyspace, &mut write, others.is_empty(), operations)
            .await?;
        if !others.is_empty() {
            let across = self.across(keyspace, &request, &write, &ready);
            return Box::pin(across).await;
        }
        let operation = || command::Operation::Transaction(ready.command(keyspace));
        let answer = |committed: Committed<'_>| transacted(&ready, committed);
        self.decide(&write, operation, answer, || resend(&request, &write))
            .await
    }

    /// Whether keys of a transaction may lie in several ranges of a keyspace.
    fn has_transactions_over_ranges(&self, keyspace: &KeyspaceView) -> bool {
        let options = &keyspace.options;
        let needed = match options.mode {
            Mode::Eventual => return false,
            _ if options.quota_bytes.is_some() => RESERVED_ROOM_VERSION,
            Mode::Strong => TRANSACTIONS_VERSION,
            Mode::Mixed => MIXED_SPLITS_VERSION,
        };
        self.node().catalog().cluster_version() >= needed
    }

    async fn across(
        &self,
        keyspace: &KeyspaceView,
        request: &v1::TxnRequest,
        write: &Write<'_>,
        ready: &Ready,
    ) -> Result<v1::TxnResponse, GatewayError> {
        let all = parts(keyspace, ready);
        let Some((home, others)) = all.split_last() else {
            return Err(GatewayError::internal("the transaction has no keys"));
        };
        let across = &Across {
            keyspace,
            write,
            ready,
            home,
            others,
        };
        let errand = Errand {
            range: home.range,
            prefer: Prefer::Leader,
            handle: Some(write.handle()),
            context: &write.context,
        };
        let here = |group: Arc<Group>| async move { self.transact_across(&group, across).await };
        self.route(&errand, here, || resend(request, write)).await
    }
}

impl Ready {
    /// The ranges of all keys, in key order.
    fn ranges<'a>(&self, keyspace: &'a KeyspaceView) -> Vec<&'a RangeView> {
        let compared = self.compare.iter().map(|compare| &compare.key);
        let operated = self.then.iter().chain(&self.otherwise).map(|one| &one.key);
        let ranges = compared
            .chain(operated)
            .map(|key| keyspace.route_encoded(key));
        let mut ranges: Vec<&RangeView> = ranges.collect();
        ranges.sort_unstable_by_key(|range| &range.interval.start);
        ranges.dedup_by_key(|range| range.id);
        ranges
    }

    fn command(&self, keyspace: &KeyspaceView) -> Transaction {
        let list = |operations: &[Prepared]| {
            operations
                .iter()
                .map(|operation| operation.command(keyspace))
                .collect()
        };
        Transaction {
            compare: self.compare.clone(),
            then: list(&self.then),
            otherwise: list(&self.otherwise),
        }
    }
}

fn ready(keyspace: &KeyspaceView, request: &v1::TxnRequest) -> Ready {
    let prepare = |operation: &v1::Operation| {
        let (_, key) = keyspace.route(&validate::operation_key(operation));
        Prepared {
            key,
            operation: operation.clone(),
            attach: Attach::default(),
        }
    };
    let compare = request.compare.iter().map(|compare| {
        let (_, key) = keyspace.route(&compare.key);
        v1::Compare {
            key,
            expect: compare.expect.clone(),
        }
    });
    Ready {
        compare: compare.collect(),
        then: request.then.iter().map(prepare).collect(),
        otherwise: request.otherwise.iter().map(prepare).collect(),
    }
}

fn transacted(ready: &Ready, committed: Committed<'_>) -> Result<v1::TxnResponse, GatewayError> {
    let succeeded = match &committed.proposed.applied.outcome {
        ApplyOutcome::Transacted { succeeded, .. } | ApplyOutcome::Remembered { succeeded, .. } => {
            *succeeded
        }
        ApplyOutcome::Written { .. }
        | ApplyOutcome::Compared { .. }
        | ApplyOutcome::Renewed(_)
        | ApplyOutcome::Etcd(_)
        | ApplyOutcome::Refused(_)
        | ApplyOutcome::Nothing => return Err(unexpected_outcome(&committed.proposed)),
    };
    let ran = if succeeded {
        &ready.then
    } else {
        &ready.otherwise
    };
    let revision = Revision(committed.receipt.revision);
    let outcome = committed.proposed.applied.outcome;
    let response = v1::TxnResponse {
        succeeded,
        results: results(outcome, revision, ran, committed.group)?,
        revision: revision.0,
        receipt: Some(committed.receipt),
    };
    complete(response, ran)
}

/// The response to a decided transaction, if it has the results of all operations that `ran`.
///
/// # Errors
///
/// `RESPONSE_TOO_LARGE`, with effect `applied` if these operations write.
fn complete(response: v1::TxnResponse, ran: &[Prepared]) -> Result<v1::TxnResponse, GatewayError> {
    let entries = response.results.iter().flat_map(|result| &result.entry);
    let bytes: usize = entries.map(entry_bytes).sum();
    if bytes <= RESPONSE_MAX_BYTES && !response.results.iter().any(is_omitted) {
        return Ok(response);
    }
    let (effect, advice) = if ran.iter().any(Prepared::is_write) {
        let list = if response.succeeded {
            "then"
        } else {
            "otherwise"
        };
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

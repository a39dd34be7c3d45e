//! `quorate range recover`: shows the ranges that have no majority, asks, and continues them.

use std::collections::BTreeSet;

use clap::Args;
use quorate_proto::v1::{CrossRangeTransaction, LostRange};
use quorate_types::Timestamp;
use serde_json::{Map, Value, json};

use super::node::map_rejection;
use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::value_json::put_bytes;

/// The number of ranges that one request recovers. Each takes a pass over the catalog.
const RANGES_PER_REQUEST: usize = 64;

const WARNING: &str = "Writes that only the missing nodes have will be lost, even if they were acknowledged. Make sure \
                       that those nodes are stopped or have lost their data: if they are only cut off, they keep \
                       accepting writes. The watches, sessions and links of the affected keyspaces end.";

const OLD_COPY_WARNING: &str = "A node that was restored from a snapshot has the last replica of a range. All writes to \
                                that range since the snapshot will be lost. The node deletes its other outdated \
                                replicas, and copies them from other nodes.";

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate range recover
  quorate range recover 2 --yes

Use this only if the missing nodes will not return with their data. The command shows what may be
lost and which transactions may be kept in part, and changes nothing until you confirm it. Each
range then continues from the replica with the longest log, and gets its other replicas back in the
background. Other ranges serve throughout.")]
pub(in crate::cli) struct RecoverArgs {
    /// Range IDs, as shown by `quorate ranges` [default: all ranges without a majority]
    ranges: Vec<u64>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub(super) async fn run(args: RecoverArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let admin = client.admin();
    let lost = admin.recover_ranges(&args.ranges, false).await.map_err(map_rejection)?;
    if !output.is_json() {
        for range in &lost {
            output.line(describe(range))?;
            describe_transactions(range).try_for_each(|line| output.line(line))?;
        }
        output.flush()?;
    }
    let ids: Vec<u64> = lost.iter().filter(|it| it.survivor != 0).map(|it| it.range).collect();
    let mut recovered = Vec::new();
    if !ids.is_empty() {
        output.notice(WARNING);
        if lost.iter().any(|it| it.is_old_copy) {
            output.notice(OLD_COPY_WARNING);
        }
        if args.confirm.require(&output, &format!("Recover {} range(s)?", ids.len()))? {
            for batch in ids.chunks(RANGES_PER_REQUEST) {
                admin.recover_ranges(batch, true).await.map_err(map_rejection)?;
                recovered.extend_from_slice(batch);
            }
        }
    }
    if output.is_json() {
        let as_json = |it: &LostRange| {
            json!({
                "range": it.range,
                "keyspace": it.keyspace,
                "missing": it.missing,
                "survivor": (it.survivor != 0).then_some(it.survivor),
                "revision": it.revision,
                "is_old_copy": it.is_old_copy,
                "partial_transactions": Vec::from_iter(it.partial_transactions.iter().map(transaction_json)),
                "transactions_unknown_through": Some(it.transactions_unknown_through).filter(|it| *it > 0),
                "unique_indexes": it.unique_indexes,
                "recovered": recovered.contains(&it.range),
            })
        };
        output.json(&json!({"ranges": Vec::from_iter(lost.iter().map(as_json))}))?;
    } else if lost.is_empty() {
        output.line("no range needs recovery")?;
    } else if !recovered.is_empty() {
        let ranges = lost.iter().filter(|it| recovered.contains(&it.range));
        let indexes =
            ranges.flat_map(|it| it.unique_indexes.iter().map(move |index| (&it.keyspace, index)));
        for (keyspace, index) in BTreeSet::from_iter(indexes) {
            output.line(format_args!(
                "unique index {index} is checked for duplicates again; `quorate index list --keyspace {keyspace}` \
                 shows the result"
            ))?;
        }
        output.line(format_args!(
            "recovered {} range(s); `quorate advise` shows the next steps",
            recovered.len()
        ))?;
    }
    let printed = output.flush();
    if recovered.len() < ids.len() {
        return Err(CliError::refused(
            Exit::Condition,
            "nothing was changed",
            "add --yes to recover these ranges",
        ));
    }
    if ids.len() < lost.len() {
        let hint = "restore their keyspaces from a backup, or see `quorate salvage --help`";
        return Err(CliError::refused(Exit::DataLoss, "some ranges have no replica left", hint));
    }
    printed
}

fn describe(lost: &LostRange) -> String {
    let missing = Vec::from_iter(lost.missing.iter().map(u64::to_string)).join(", ");
    let outlook = match (lost.survivor, lost.revision) {
        (0, _) => "no replica is left".to_owned(),
        (node, _) if lost.is_old_copy => format!("only the outdated copy on node {node} is left"),
        (node, 0) => format!("node {node} has a replica, and any write may be lost"),
        (node, revision) => {
            let time = Timestamp(revision).to_rfc3339();
            format!("node {node} has the committed writes up to {time} (revision {revision})")
        }
    };
    format!(
        "range {} of keyspace {} has no majority without node {missing}: {outlook}",
        lost.range, lost.keyspace
    )
}

/// One line for each transaction that a range's recovery may keep in part, and one for those that are unknown.
fn describe_transactions(lost: &LostRange) -> impl Iterator<Item = String> {
    let named = lost.partial_transactions.iter().map(|CrossRangeTransaction { revision, keys }| {
        let keys = Vec::from_iter(keys.iter().map(|key| format!("`{}`", key.escape_ascii())));
        format!(
            "  may be kept in part: the transaction at revision {revision}, with {}",
            keys.join(", ")
        )
    });
    let unknown = Some(lost.transactions_unknown_through).filter(|it| *it > 0).map(|revision| {
        format!(
            "  may be kept in part: any transaction with other ranges up to {} (revision {revision}), which they no \
             longer remember",
            Timestamp(revision).to_rfc3339()
        )
    });
    unknown.into_iter().chain(named)
}

fn transaction_json(transaction: &CrossRangeTransaction) -> Value {
    let keys = transaction.keys.iter().map(|key| {
        let mut object = Map::new();
        put_bytes(&mut object, "key", key);
        object
    });
    json!({"revision": transaction.revision, "keys": Vec::from_iter(keys)})
}

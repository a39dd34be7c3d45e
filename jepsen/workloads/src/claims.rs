//! Checks that a receipt reports a requested level, and enough replicas for that level.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::observer::Exchange;
use quorate_client::{Request, level_from_wire};
use quorate_proto::v1;
use quorate_types::{Copies, KeyspaceOptions, Level, Mode};

/// Describes the first claim of `receipt` that contradicts the request or the keyspace.
pub(super) fn check(
    exchange: &Exchange<'_>,
    receipt: &v1::Receipt,
    keyspace: &KeyspaceOptions,
) -> Result<(), String> {
    let delivered = receipt.level.as_ref().and_then(level_from_wire);
    let delivered = delivered.ok_or("no level is reported")?;
    let rung = receipt.rung as usize;
    if rung >= exchange.rungs.len().max(1) {
        return Err(format!("the request has no rung {rung}"));
    }
    let default = (keyspace.mode != Mode::Eventual).then_some(Level::Linearizable);
    let requested = exchange.rungs.get(rung).map_or(default, level_from_wire);
    if let Some(requested) = requested.filter(|requested| *requested != delivered) {
        return Err(format!(
            "{requested} was requested, but {delivered} was delivered"
        ));
    }
    if rung > 0 && receipt.failed.is_empty() {
        return Err(format!(
            "rung {rung} was used, but no earlier failure is reported"
        ));
    }
    if let Level::Bounded(age) = delivered {
        // A scan or query may name an older revision.
        let unstated = (!matches!(exchange.request, Request::Get(_))).then_some(0);
        let staleness_ms = receipt
            .staleness_ms
            .or(unstated)
            .ok_or("no staleness is reported")?;
        if Duration::from_millis(staleness_ms) > age {
            return Err(format!(
                "a staleness of {staleness_ms} ms exceeds {delivered}"
            ));
        }
    }
    check_copies(receipt, delivered, usize::from(keyspace.replication))
}

fn check_copies(receipt: &v1::Receipt, level: Level, replication: usize) -> Result<(), String> {
    let Level::Eventual { copies, strict, .. } = level else {
        // At other levels a receipt lists the serving node and the leader, not the whole quorum.
        return Ok(());
    };
    let needed = match copies {
        Copies::One | Copies::Local | Copies::LocalQuorum => 1,
        Copies::Quorum => replication / 2 + 1,
        Copies::All => replication,
        Copies::Count(count) => usize::from(count),
    };
    let (replicas, stand_ins) = (&receipt.replicas, &receipt.stand_ins);
    let counted: BTreeSet<_> = replicas
        .iter()
        .chain(stand_ins.iter().filter(|_| !strict))
        .collect();
    if counted.len() < needed {
        return Err(format!(
            "{level} needs {needed} copies, but has replicas {replicas:?} and stand-ins {stand_ins:?}"
        ));
    }
    Ok(())
}

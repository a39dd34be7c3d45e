//! Checks that a receipt reports a requested level, and enough replicas for that level.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::{Request, level_from_wire};
use quorate_proto::v1;
use quorate_types::{Copies, Level};

/// Checks a receipt against its request's `rungs`, and the keyspace's `default` level and `replication`.
///
/// # Errors
///
/// The first false claim.
pub fn check(
    request: &Request,
    rungs: &[v1::Rung],
    receipt: &v1::Receipt,
    default: Option<Level>,
    replication: usize,
) -> Result<(), String> {
    let delivered = receipt.level.as_ref().and_then(level_from_wire);
    let delivered = delivered.ok_or("no level is reported")?;
    let (rung, failures) = (receipt.rung as usize, receipt.failed.len());
    if rung >= rungs.len().max(1) {
        return Err(format!("the request has no rung {rung}"));
    }
    let requested = rungs.get(rung).map_or(default, level_from_wire);
    if let Some(requested) = requested.filter(|requested| *requested != delivered) {
        return Err(format!("{requested} was requested, but {delivered} was delivered"));
    }
    if failures != rung {
        return Err(format!("rung {rung} was used after {failures} failures"));
    }
    if let Level::Bounded(age) = delivered {
        // A request that names a revision, which may be older than any bound, need not get a staleness.
        let needs_staleness = match request {
            Request::Get(get) => get.at_revision == 0,
            Request::Scan(scan) => scan.at_revision == 0,
            Request::Query(query) => query.at_revision == 0,
            _ => false,
        };
        let staleness_ms = receipt.staleness_ms.or((!needs_staleness).then_some(0));
        let staleness_ms = staleness_ms.ok_or("no staleness is reported")?;
        if Duration::from_millis(staleness_ms) > age {
            return Err(format!("a staleness of {staleness_ms} ms exceeds {delivered}"));
        }
    }
    let has_session = request.consistency().is_some_and(|it| !it.session_token.is_empty());
    if has_session && receipt.session_token.is_empty() {
        return Err("the session's token is missing".to_owned());
    }
    check_copies(receipt, delivered, replication)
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
    let counted: BTreeSet<_> =
        replicas.iter().chain(stand_ins.iter().filter(|_| !strict)).collect();
    if counted.len() < needed {
        return Err(format!(
            "{level} needs {needed} copies, but has replicas {replicas:?} and stand-ins {stand_ins:?}"
        ));
    }
    Ok(())
}

//! What Quorate promises and claims about its availability: liveness rules, `explain` and readiness.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{Client, level_from_wire};
use quorate_jepsen::liveness::Service;
use quorate_types::{Copies, Ladder, Level};

use super::http::Http;
use super::probe::{OperationKind, Probe};
use super::target::Claim;
use crate::workload::KEYSPACE;

const READINESS_TIMEOUT: Duration = Duration::from_secs(2);

/// The liveness rule of a level, in a range with `replicas` replicas in one region.
pub(super) fn service(operation: OperationKind, level: Level, replicas: usize) -> Service {
    let count = |copies| match copies {
        Copies::One | Copies::Local => 1,
        Copies::Quorum | Copies::LocalQuorum => replicas / 2 + 1,
        Copies::All => replicas,
        Copies::Count(count) => usize::from(count),
    };
    match (level, operation) {
        (Level::Linearizable, OperationKind::Read) => Service::LinearizableRead,
        (Level::Linearizable, OperationKind::Write) => Service::LinearizableWrite,
        (Level::Bounded(_), _) => Service::BoundedRead,
        (Level::Session | Level::Stale, _) => Service::StaleRead,
        (Level::Eventual { copies, .. }, OperationKind::Read) => {
            Service::EventualRead { copies: count(copies) }
        }
        (Level::Eventual { copies, strict, .. }, OperationKind::Write) => {
            Service::EventualWrite { copies: count(copies), strict }
        }
    }
}

/// The claims of a node's `explain`, by probe. A failed request counts against the linearizable levels.
pub(super) async fn explain(
    client: &Client,
    probes: &[Probe],
    ladders: &[Ladder],
) -> BTreeMap<usize, Claim> {
    let response = match client.admin().explain(KEYSPACE, None).await {
        Ok(response) => response,
        Err(error) => {
            let probes = (0..probes.len()).filter(|probe| probes[*probe].level == "linearizable");
            return probes.map(|probe| (probe, Err(error.to_string()))).collect();
        }
    };
    let claims = response.levels.into_iter().filter_map(|outlook| {
        let ladder = Ladder::from(level_from_wire(outlook.level.as_ref()?)?);
        let is_write = outlook.operation == "put";
        let probe = (0..probes.len()).find(|&probe| {
            ladders[probe] == ladder && (probes[probe].act == OperationKind::Write) == is_write
        })?;
        Some((probe, if outlook.servable { Ok(()) } else { Err(outlook.problem) }))
    });
    claims.collect()
}

/// The claim of a readiness probe.
pub(super) async fn readiness(node: &Http, path: &str) -> Claim {
    match tokio::time::timeout(READINESS_TIMEOUT, node.get(path)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(error.to_string().trim_end().to_owned()),
        Err(_) => Err("no response in time".to_owned()),
    }
}

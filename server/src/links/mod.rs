//! Links: replication of a keyspace between two independent clusters.
//!
//! One of the two clusters runs a link, on the leader of its meta range. It follows watches for changes, and
//! compares both sides (`compare`) to find those that the watches missed. A strong keyspace is replicated to
//! a read-only copy (`copy`). Other keyspaces are replicated in both directions (`bidirectional`), and
//! `pairs` decides which changes each side applies. `actors` assigns the dots of those changes, and `origins`
//! identifies the amounts of counters. `leases` carries leases to a copy. `side` sends steps to either
//! cluster, `steps` serves them, `state` holds the durable state, and `admin` has the operator commands.
//! `leased_copies` removes the values whose lease is in the other cluster when a bidirectional link ends.
//! `recoveries` reacts to the loss of writes. `retention` has the clusters keep the evidence of deletes, `relink`
//! joins keyspaces that were linked before, and `secrets` passes on secret marks.

mod actors;
mod admin;
mod amendments;
mod bidirectional;
mod compare;
mod copy;
mod leased_copies;
mod leases;
mod origins;
mod pairs;
mod recoveries;
mod relink;
mod retention;
mod secrets;
mod side;
mod state;
mod steps;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use quorate_client::ClientError;
use quorate_cluster::version::{ClusterVersion, OLDEST_VERSION};
use quorate_gateway::request::context::Context;
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::response::OperationResponse;
use quorate_gateway::{Gateway, WeakGateway};
use quorate_proto::v1::link::Kind;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::{RangeId, chain};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

pub(crate) use self::admin::{alter_link, create_link, drop_link, list_links};
use self::leased_copies::{clean_up, cleanups};
use self::recoveries::{INCARNATION_CHANGED, StopAlarm, handle_recovery};
use self::relink::Loser;
pub(crate) use self::secrets::check_marks_of_copy;
use self::secrets::exchange_marks;
use self::side::{Side, describe};
use self::state::LinkState;
pub(crate) use self::steps::link_step;

/// The target of this module's log events. Operators' log filters name it, so it must not change.
const LOG_TARGET: &str = "quorate_gateway::links";
/// The interval between checks of which links this node should run.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before a failed link restarts.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The timeout of one step in either cluster.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// An error that interrupts a link. The link restarts from its saved progress.
#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error(transparent)]
    Local(#[from] GatewayError),
    #[error("request to the other cluster failed")]
    Remote(#[from] ClientError),
    /// A keyspace, which the field names, has lost the writes that the link has replicated.
    #[error("{0} {INCARNATION_CHANGED}")]
    HistoryEnded(&'static str),
    #[error(
        "the other cluster is at cluster version {0}, and links require {OLDEST_VERSION}; upgrade its nodes, then \
         run `quorate upgrade finish` there"
    )]
    Outdated(ClusterVersion),
    #[error("failed to change the secret mark of `{prefix}` in {cluster} cluster: {cause}")]
    Mark { prefix: String, cluster: &'static str, cause: String },
    #[error("{0}")]
    Other(String),
}

/// A task for the link with this ID.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    /// Also has the link's endpoints, so that the task is replaced when they change.
    Replication(u64, Vec<String>),
    Cleanup(u64),
}

/// Runs the links whenever this node leads the meta range, until the gateway stops.
pub(crate) async fn run(gateway: WeakGateway) {
    let Some(mut catalogs) = gateway.upgrade().map(|it| it.node().watch_catalog()) else {
        return;
    };
    let (mut tasks, mut workers) = (JoinSet::new(), BTreeMap::<Job, AbortHandle>::new());
    loop {
        if workers.is_empty()
            && catalogs
                .wait_for(|it| it.links().next().is_some() || cleanups(it).next().is_some())
                .await
                .is_err()
        {
            return;
        }
        let Some(gateway) = gateway.upgrade().filter(|it| !it.is_stopping()) else {
            return;
        };
        let catalog = gateway.node().catalog();
        let is_leader = gateway.node().group(RangeId::META).is_some_and(|it| it.is_leader());
        let wanted = || catalog.links().filter(|link| is_leader && link.kind() != Kind::Joined);
        let scheduled = || cleanups(&catalog).filter(|_| is_leader);
        workers.retain(|job, task| {
            let stays = !task.is_finished()
                && match job {
                    Job::Replication(id, endpoints) => {
                        wanted().any(|link| link.id == *id && link.endpoints == *endpoints)
                    }
                    Job::Cleanup(id) => scheduled().any(|(link_id, _)| link_id == *id),
                };
            if !stays {
                task.abort();
            }
            stays
        });
        for link in wanted() {
            let begin = || tasks.spawn(run_link(gateway.clone(), link.clone()));
            workers.entry(Job::Replication(link.id, link.endpoints.clone())).or_insert_with(begin);
        }
        for (id, keyspace) in scheduled() {
            let begin = || tasks.spawn(clean_up(gateway.clone(), id, keyspace.clone()));
            workers.entry(Job::Cleanup(id)).or_insert_with(begin);
        }
        while tasks.try_join_next().is_some() {}
        drop(gateway);
        quorate_timers::next_round(POLL_INTERVAL).await;
    }
}

/// Runs one link until the task is aborted. After a failure, it records the error and retries.
async fn run_link(gateway: Gateway, link: v1::Link) {
    let _lag = state::LagMetricGuard(link.name.clone());
    let alarm = StopAlarm { gateway: &gateway, link: &link };
    loop {
        match LinkState::take_over(&gateway, &link).await {
            Ok(mut state) => {
                let Err(error) = replicate(&gateway, &link, &mut state, &alarm).await;
                let problem = chain(&error);
                alarm.record(&error);
                if state.progress.problem.is_empty() {
                    tracing::warn!(
                        target: LOG_TARGET, link = link.name,
                        problem,
                        "link failed; retrying"
                    );
                }
                state.progress.problem = problem;
                // If saving fails because another node took over, that node reports the link's status.
                let _ = state.save().await;
            }
            Err(error) => {
                tracing::debug!(target: LOG_TARGET, link = link.name, %error, "failed to take over link")
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn replicate(
    gateway: &Gateway,
    link: &v1::Link,
    state: &mut LinkState,
    alarm: &StopAlarm<'_>,
) -> Result<Infallible, LinkError> {
    let sides = [Side::local(gateway, link), Side::remote(gateway, link)?];
    handle_recovery(link, state).await?;
    let described = describe(&sides).await?;
    exchange_marks(&sides, state).await?;
    alarm.clear();
    match link.kind() {
        Kind::Copy => copy::replicate(&sides, state).await,
        Kind::BothWays | Kind::Joined | Kind::Unspecified => {
            bidirectional::replicate(&sides, &described, Loser::of(link), state).await
        }
    }
}

/// Executes a request that a link itself issues.
async fn execute_for_link<T: OperationResponse>(
    gateway: &Gateway,
    request: Request,
    deadline: Instant,
) -> Result<T, GatewayError> {
    let context = Context::new(Instant::now(), deadline);
    let response = Box::pin(gateway.boxed().execute_through_splits(request, context)).await?;
    T::unpack(response).ok_or_else(|| GatewayError::internal("unexpected response type"))
}

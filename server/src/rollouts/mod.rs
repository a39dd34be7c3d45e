//! Runs staged configuration rollouts. The leader of a range drives the rollouts whose staged keys it holds,
//! as a client of its own node. `discovery` finds them; the protocol is in `quorate_client::config`.

mod discovery;
mod host;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_client::config::{DriverState, RolloutDriver};
use quorate_gateway::access::Principal;
use quorate_gateway::{Gateway, WeakGateway};
use quorate_proto::v1::link::Kind;
use quorate_types::chain;
use tokio::task::{AbortHandle, JoinSet};

use self::discovery::{Discovery, StagedPrefix};
use self::host::Host;

const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
const TICK_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of rollouts that a node drives at a time. Others wait.
const DRIVERS_MAX: usize = 256;

/// Drives rollouts until the gateway stops.
pub(crate) async fn run(gateway: WeakGateway) {
    let Some(mut stop) = gateway.upgrade().map(|it| it.watch_stop()) else {
        return;
    };
    let (mut discovery, mut pending) = (Discovery::default(), Vec::new());
    for outcome in ["completed", "rolled_back", "aborted"] {
        host::count(outcome, 0);
    }
    let (mut tasks, mut drivers) = (JoinSet::new(), BTreeMap::<StagedPrefix, AbortHandle>::new());
    while tokio::time::timeout(DISCOVERY_INTERVAL, stop.wait_for(|stop| *stop)).await.is_err() {
        let Some(gateway) = gateway.upgrade() else {
            return;
        };
        pending.extend(discovery.poll(&gateway).await);
        while let Some(ended) = tasks.try_join_next() {
            let again: Option<StagedPrefix> = ended.unwrap_or_default();
            pending.extend(again);
        }
        let mut queued = BTreeSet::new();
        pending.retain(|staged| queued.insert(staged.clone()));
        drivers.retain(|_, task| !task.is_finished());
        // A prefix that has a driver stays pending, because that driver may be about to finish.
        pending.retain(|staged| {
            let must_wait = drivers.len() >= DRIVERS_MAX || drivers.contains_key(staged);
            if !must_wait {
                drivers.insert(staged.clone(), tasks.spawn(drive(gateway.clone(), staged.clone())));
            }
            must_wait
        });
    }
}

/// Drives one prefix until its staged keys are deleted, or this node no longer leads their range.
/// Returns a prefix that must be queued again: a mirror, which would otherwise keep its source waiting.
async fn drive(gateway: Gateway, staged: StagedPrefix) -> Option<StagedPrefix> {
    let StagedPrefix { keyspace, prefix, range } = staged.clone();
    let host = Host::new(gateway.clone(), staged.clone());
    let config = host.connect(Principal::PROCESS).ok()?.config(prefix.as_str()).ok()?;
    let mut driver = RolloutDriver::new(config, Box::new(host));
    let mut was_failing = false;
    while discovery::led_group(&gateway, range).is_some() {
        let catalog = gateway.node().catalog();
        let link = catalog.keyspace(&keyspace).and_then(|view| view.link.as_ref());
        let veto = match link.map(|link| link.kind()) {
            None => None,
            // The source cluster drives it, until this copy is promoted.
            Some(Kind::Copy) => return None,
            // Compares do not span clusters, so one could complete a rollout that the other rolls back.
            Some(Kind::BothWays | Kind::Joined | Kind::Unspecified) => {
                Some("a keyspace with a two-way link does not support staged rollouts")
            }
        };
        let result = driver.tick(veto).await;
        match &result {
            Ok(DriverState::Done) => return None,
            Ok(DriverState::Mirroring) => return Some(staged),
            Err(error) if !was_failing => {
                tracing::warn!(keyspace, %prefix, error = chain(error), "failed to advance a rollout; retrying");
            }
            Ok(DriverState::Busy) | Err(_) => {}
        }
        was_failing = result.is_err();
        tokio::time::sleep(if was_failing { RETRY_DELAY } else { TICK_INTERVAL }).await;
    }
    None
}

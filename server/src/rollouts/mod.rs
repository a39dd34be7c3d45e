//! Runs staged configuration rollouts. The leader of a range drives the rollouts whose staged keys it holds,
//! as a client of its own node. `discovery` finds them; the protocol is in `quorate_client::config`.

mod discovery;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response};
use futures::future::BoxFuture;
use quorate_client::config::RolloutDriver;
use quorate_client::{Client, ClientError, ClientOptions, InProcess};
use quorate_gateway::access::Principal;
use quorate_gateway::request::handler::Handler;
use quorate_gateway::{Gateway, WeakGateway};
use quorate_proto::v1::link::Kind;
use quorate_types::chain;
use tokio::task::{AbortHandle, JoinSet};
use tonic::body::Body;
use tonic::codegen::Service;

use self::discovery::{Discovery, StagedPrefix};
use crate::grpc::native_services;

const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
const TICK_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout of a request. The final step can be a transaction of 20 MiB.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of rollouts that a node drives at a time. Others wait.
const DRIVERS_MAX: usize = 256;

/// Drives rollouts until the gateway stops.
pub(crate) async fn run(gateway: WeakGateway) {
    let Some(mut stop) = gateway.upgrade().map(|it| it.watch_stop()) else {
        return;
    };
    let (mut discovery, mut pending) = (Discovery::default(), BTreeSet::new());
    let (mut tasks, mut drivers) = (JoinSet::new(), BTreeMap::<StagedPrefix, AbortHandle>::new());
    while tokio::time::timeout(DISCOVERY_INTERVAL, stop.wait_for(|stop| *stop))
        .await
        .is_err()
    {
        let Some(gateway) = gateway.upgrade() else {
            return;
        };
        pending.extend(discovery.poll(&gateway).await);
        while tasks.try_join_next().is_some() {}
        drivers.retain(|_, task| !task.is_finished());
        // A prefix that has a driver stays pending, because that driver may be about to finish.
        pending.retain(|staged| {
            let must_wait = drivers.len() >= DRIVERS_MAX || drivers.contains_key(staged);
            if !must_wait {
                drivers.insert(
                    staged.clone(),
                    tasks.spawn(drive(gateway.clone(), staged.clone())),
                );
            }
            must_wait
        });
    }
}

/// Drives one prefix until its staged keys are deleted, or this node no longer leads their range.
async fn drive(gateway: Gateway, staged: StagedPrefix) {
    let StagedPrefix {
        keyspace,
        prefix,
        range,
    } = staged;
    let (handler, name) = (native_services(&gateway).into_handler(), keyspace.clone());
    let connect = move |principal| local_client(handler.clone(), &name, principal);
    let Ok(Ok(config)) = connect(Principal::PROCESS).map(|client| client.config(prefix.as_str()))
    else {
        return;
    };
    let mut driver = RolloutDriver::new(
        config,
        Box::new(move |user| connect(Principal::delegated(user))),
    );
    let mut was_failing = false;
    while discovery::led_group(&gateway, range).is_some() {
        let catalog = gateway.node().catalog();
        let link = catalog
            .keyspace(&keyspace)
            .and_then(|view| view.link.as_ref());
        let veto = match link.map(|link| link.kind()) {
            None => None,
            // The source cluster drives it, until this copy is promoted.
            Some(Kind::Copy) => return,
            // Compares do not span clusters, so one could complete a rollout that the other rolls back.
            Some(Kind::BothWays | Kind::Joined | Kind::Unspecified) => {
                Some("a keyspace with a two-way link does not support staged rollouts")
            }
        };
        let result = driver.tick(veto).await;
        match &result {
            Ok(false) => return,
            Err(error) if !was_failing => {
                tracing::warn!(keyspace, %prefix, error = chain(error), "failed to advance a rollout; retrying");
            }
            Ok(true) | Err(_) => {}
        }
        was_failing = result.is_err();
        tokio::time::sleep(if was_failing {
            RETRY_DELAY
        } else {
            TICK_INTERVAL
        })
        .await;
    }
}

fn local_client(
    handler: Handler,
    keyspace: &str,
    principal: Principal,
) -> Result<Client, ClientError> {
    let options = ClientOptions {
        keyspace: keyspace.to_owned(),
        timeout: REQUEST_TIMEOUT,
        ..ClientOptions::default()
    };
    Client::in_process(options, Arc::new(LocalServices { handler, principal }))
}

/// Calls this node's services as a principal. The services authorize each request for keys.
#[derive(Debug)]
struct LocalServices {
    handler: Handler,
    principal: Principal,
}

impl InProcess for LocalServices {
    fn call(&self, mut call: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        call.extensions_mut().insert(self.principal.clone());
        let response = self.handler.clone().call(call);
        Box::pin(async move {
            response
                .await
                .unwrap_or_else(|never: Infallible| match never {})
        })
    }
}

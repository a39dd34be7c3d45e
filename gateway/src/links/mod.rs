//! Links between clusters that share no catalog.
//!
//! One of the two clusters works a link, on the node that leads its catalog. It follows watches for what
//! changes, and compares both sides (`compare`) for what they did not tell. A strong keyspace becomes a copy
//! to read (`copy`); others go both ways (`both_ways`), where `pairs` decides what a side has to take.
//! `side` asks either cluster for a step, `steps` serves it, `memory` is what outlives the node, and `admin`
//! what operators call.

mod admin;
mod both_ways;
mod compare;
mod copy;
mod memory;
mod pairs;
mod side;
mod steps;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use quorate_client::ClientError;
use quorate_proto::v1::link::Kind;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::{RangeId, chain};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use self::memory::Memory;
use self::side::Side;
use crate::gateway::{Gateway, WeakGateway};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace_of;
use crate::request::response::Answer;

/// Between two looks whether this node is to work the links.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// Before a link that has failed begins again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// What one step of either cluster may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a link does not go on now. It begins again where its memory says.
#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error(transparent)]
    Here(#[from] GatewayError),
    #[error("the other cluster")]
    There(#[from] ClientError),
    #[error("{0}")]
    Other(String),
}

/// Works the links while this node leads the catalog, for as long as the gateway is there.
pub(crate) async fn watch(gateway: WeakGateway) {
    let Some(mut catalogs) = gateway.upgrade().map(|it| it.node().watch_catalog()) else {
        return;
    };
    let (mut tasks, mut working) = (JoinSet::new(), BTreeMap::<u64, AbortHandle>::new());
    loop {
        if working.is_empty()
            && catalogs
                .wait_for(|it| it.links().next().is_some())
                .await
                .is_err()
        {
            return;
        }
        let Some(gateway) = gateway.upgrade().filter(|it| !it.is_stopping()) else {
            return;
        };
        let catalog = gateway.node().catalog();
        let leads = gateway
            .node()
            .group(RangeId::META)
            .is_some_and(|it| it.is_leader());
        let wanted = || {
            catalog
                .links()
                .filter(|link| leads && link.kind() != Kind::Joined)
        };
        working.retain(|id, task| {
            let stays = wanted().any(|link| link.id == *id) && !task.is_finished();
            if !stays {
                task.abort();
            }
            stays
        });
        for link in wanted() {
            let begin = || tasks.spawn(work(gateway.clone(), link.clone()));
            working.entry(link.id).or_insert_with(begin);
        }
        while tasks.try_join_next().is_some() {}
        drop(gateway);
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Works one link until the task is ended, and notes why it fails.
async fn work(gateway: Gateway, link: v1::Link) {
    let _lag = memory::LagShown(link.name.clone());
    loop {
        match Memory::take_over(&gateway, &link).await {
            Ok(mut memory) => {
                let Err(error) = carry(&gateway, &link, &mut memory).await;
                let problem = chain(&error);
                if memory.progress.problem.is_empty() {
                    tracing::warn!(
                        link = link.name,
                        problem,
                        "a link has stopped, and tries again"
                    );
                }
                memory.progress.problem = problem;
                // Whoever has it now says how it goes.
                let _ = memory.save().await;
            }
            Err(error) => tracing::debug!(link = link.name, %error, "a link is not taken over"),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn carry(
    gateway: &Gateway,
    link: &v1::Link,
    memory: &mut Memory,
) -> Result<Infallible, LinkError> {
    let sides = [Side::here(gateway, link), Side::there(gateway, link)?];
    match link.kind() {
        Kind::Copy => copy::carry(&sides, memory).await,
        Kind::BothWays | Kind::Joined | Kind::Unspecified => both_ways::carry(&sides, memory).await,
    }
}

impl Gateway {
    /// Keeps clients from writing to a copy.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, with the command that makes it take writes.
    pub(crate) fn may_change(
        &self,
        request: &Request,
        context: &Context,
    ) -> Result<(), GatewayError> {
        // Leases from before the link are renewed and ended as ever.
        let is_of_lease = matches!(
            request,
            Request::LeaseKeepAlive(_) | Request::LeaseRevoke(_)
        );
        if context.forwarded.is_some() || is_of_lease || !request.is_write() {
            return Ok(());
        }
        let catalog = self.node().catalog();
        let keyspace = keyspace_of(request).and_then(|name| catalog.keyspace(name));
        match keyspace.and_then(|keyspace| keyspace.copied_by()) {
            None => Ok(()),
            Some(v1::Link {
                name,
                keyspace,
                endpoints,
                ..
            }) => Err(GatewayError::field(
                "keyspace",
                format!(
                    "`{keyspace}` is a copy to read: write at {}, or, if that cluster is gone, `quorate link promote {name}`",
                    endpoints.join(",")
                ),
            )),
        }
    }

    /// Serves a request of a link's own.
    async fn for_link<T: Answer>(
        &self,
        request: Request,
        deadline: Instant,
    ) -> Result<T, GatewayError> {
        let context = Context::new(Instant::now(), deadline);
        let response = Box::pin(self.execute_through_splits(request, context)).await?;
        T::unpack(response).ok_or_else(|| GatewayError::internal("an answer of another kind"))
    }
}

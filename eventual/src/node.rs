//! One node's part of the eventual store: the handle that other crates use. It connects the components, starts
//! their background tasks, and passes each call to the component that serves it.

mod maintenance;
pub(crate) mod peer_requests;
mod range_changes;
pub(crate) mod report;
mod requests;
mod restore;

use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use quorate_types::NodeId;
use quorate_types::causal::Actor;
use tokio::task::AbortHandle;
use tracing_mutex::parkinglot::Mutex;

use crate::anti_entropy::hinted_handoff::HintedHandoff;
use crate::anti_entropy::repair::Repairer;
use crate::anti_entropy::retire_incarnations::DotCloser;
use crate::anti_entropy::{hinted_handoff, takeover};
use crate::attempts::Attempts;
use crate::coordinator::read::Reader;
use crate::coordinator::staleness::replication_stats::ReplicationStats;
use crate::coordinator::write::Writer;
use crate::coordinator::write::replicator::Replicator;
use crate::dependencies::EventualDependencies;
use crate::error::EventualError;
use crate::host::Host;
use crate::mixed::absorb::Absorber;
use crate::mixed::fence::Fences;
use crate::mixed::{RaftLogs, absorb};
use crate::options::EventualOptions;
use crate::registry::{Replicas, copying};
use crate::retries::{Retries, untagged_retries};
use crate::succession::Succession;
use crate::transport::Transport;
use crate::{anti_entropy, succession};

/// A node's part of the eventual path. Cheap to clone.
#[derive(Clone)]
pub struct EventualNode {
    parts: Arc<Components>,
}

quorate_types::send_and_sync!(EventualNode: parts);

/// The components of a node. Each holds only some of those before it. Their tasks hold them weakly.
struct Components {
    host: Arc<Host>,
    transport: Arc<Transport>,
    retries: Arc<Retries>,
    replicas: Arc<Replicas>,
    logs: Arc<RaftLogs>,
    fences: Arc<Fences>,
    absorber: Arc<Absorber>,
    reader: Arc<Reader>,
    replicator: Arc<Replicator>,
    writer: Arc<Writer>,
    handoff: Arc<HintedHandoff>,
    repairer: Arc<Repairer>,
    closer: Arc<DotCloser>,
    succession: Arc<Succession>,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Components {
    /// Connects the components.
    fn connect(host: Host) -> Result<Components, EventualError> {
        let host = Arc::new(host);
        let transport = Arc::new(Transport::new(host.clone()));
        let attempts =
            Arc::new(Attempts::open(&host.log, host.committed_state.clone(), host.options.memory)?);
        let retries = Arc::new(Retries::new(host.clone(), attempts.clone()));
        let replicas = Arc::new(Replicas::new(host.clone(), attempts.clone()));
        let logs = Arc::new(RaftLogs::new(host.clone(), transport.clone(), attempts));
        let stats = Arc::new(ReplicationStats::default());
        let reader =
            Arc::new(Reader::new(retries.clone(), replicas.clone(), logs.clone(), stats.clone()));
        let replicator = Arc::new(Replicator::new(host.clone(), transport.clone(), stats.clone()));
        let repairer = Arc::new(Repairer::new(replicas.clone(), logs.clone(), stats.clone()));
        let closer = Arc::new(DotCloser::new(repairer.clone()));
        let handoff = HintedHandoff::new(host.clone(), transport.clone(), replicas.clone(), stats);
        Ok(Components {
            fences: Arc::new(Fences::new(replicas.clone(), logs.clone())),
            absorber: Arc::new(Absorber::new(host.clone(), replicas.clone(), logs.clone())),
            writer: Arc::new(Writer::new(reader.clone(), replicator.clone())),
            handoff: Arc::new(handoff),
            succession: Arc::new(Succession::new(repairer.clone(), closer.clone())),
            host,
            transport,
            retries,
            replicas,
            logs,
            reader,
            replicator,
            repairer,
            closer,
            tasks: Mutex::default(),
        })
    }
}

impl Drop for Components {
    fn drop(&mut self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }
}

/// A handle that does not keep the `EventualNode` alive.
#[derive(Clone)]
pub struct WeakEventualNode(Weak<Components>);

impl WeakEventualNode {
    /// Returns the node, unless it has been dropped.
    pub fn upgrade(&self) -> Option<EventualNode> {
        self.0.upgrade().map(|parts| EventualNode { parts })
    }
}

impl std::fmt::Debug for EventualNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EventualNode").field("actor", &self.actor()).finish_non_exhaustive()
    }
}

impl EventualNode {
    /// Opens this node's replicas and starts its background tasks.
    ///
    /// # Errors
    /// [`EventualError`] if the WAL or the engine cannot be read.
    pub fn start(
        node: NodeId,
        dependencies: EventualDependencies,
        options: EventualOptions,
    ) -> BoxFuture<'static, Result<EventualNode, EventualError>> {
        // Boxed, so that it is compiled here, once and optimized.
        Box::pin(Self::open(node, dependencies, options))
    }

    async fn open(
        node: NodeId,
        dependencies: EventualDependencies,
        options: EventualOptions,
    ) -> Result<EventualNode, EventualError> {
        let host = Host::open(node, dependencies, options).await?;
        untagged_retries::remove(&host.log).await?;
        let parts = Components::connect(host)?;
        parts.replicas.open_stored_replicas()?;
        let node = EventualNode { parts: Arc::new(parts) };
        node.start_tasks();
        Ok(node)
    }

    fn start_tasks(&self) {
        let parts = &self.parts;
        let mut tasks = parts.tasks.lock();
        tasks.push(maintenance::start(self));
        tasks.push(succession::start(&parts.succession));
        tasks.push(copying::start(&parts.replicas));
        tasks.push(absorb::start(&parts.absorber));
        if parts.host.options.hinted_handoff {
            tasks.push(hinted_handoff::start(&parts.handoff));
        }
        if parts.host.options.repair {
            tasks.push(anti_entropy::start(&parts.repairer, &parts.closer));
            tasks.push(takeover::start(&parts.repairer));
        }
    }

    /// Returns a handle that does not keep the node alive.
    pub fn downgrade(&self) -> WeakEventualNode {
        WeakEventualNode(Arc::downgrade(&self.parts))
    }

    /// Stops the background tasks. The WAL and the engine are closed by their owner.
    pub fn stop(&self) {
        for task in self.parts.tasks.lock().drain(..) {
            task.abort();
        }
    }

    /// The actor that issues this incarnation's dots.
    pub fn actor(&self) -> Actor {
        self.parts.host.actor()
    }
}

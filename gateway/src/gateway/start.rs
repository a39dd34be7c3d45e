//! Connects the components of a node's gateway, lowest first, and starts its background tasks.

use std::sync::Arc;

use quorate_eventual::EventualNode;
use quorate_raft::{ForwardHandler, RaftNode};

use super::Shared;
use crate::access::Authorizer;
use crate::background::eviction::Evictor;
use crate::background::indexes::IndexBuilder;
use crate::background::{
    clock_check, eviction, foreign_leases, idle_ranges, indexes, transactions,
};
use crate::cache_scan::CacheScanner;
use crate::causality::Causality;
use crate::documents::Documents;
use crate::eventual::EventualPath;
use crate::gateway::{Gateway, GatewayOptions};
use crate::health::NodeHealth;
use crate::keyring::Keyring;
use crate::lifecycle::Lifecycle;
use crate::metrics::Meters;
use crate::operations::Operations;
use crate::query::Queries;
use crate::request::admission::Admission;
use crate::request::opaque::ClusterTag;
use crate::request::request_ids::RequestIds;
use crate::request::schema::Schemas;
use crate::routing::Router;
use crate::scan::Scanner;
use crate::secrets::Secrets;
use crate::state::attempts::CoordinatedAttempts;
use crate::state::recent_latencies::RecentLatencies;
use crate::state::slow_requests::SlowRequests;
use crate::strong::StrongPath;
use crate::strong::linearizable_snapshot::LinearizableSnapshots;
use crate::strong::read_point::ReadPoints;
use crate::strong::txn::Transactions;
use crate::watch::Watches;
use crate::watch::limits::WatchLimits;

impl Gateway {
    /// Creates a node's gateway, and registers `peer_handler` for the requests that other gateways forward.
    /// Requires a tokio runtime.
    pub fn new(
        node: RaftNode,
        eventual_store: EventualNode,
        options: GatewayOptions,
        peer_handler: impl FnOnce(&Gateway) -> Arc<dyn ForwardHandler>,
    ) -> Gateway {
        let keyring = Arc::new(Keyring::new(node.clone()));
        let slow_requests = SlowRequests::new(node.clone(), options.limits.slow_request_threshold);
        let cluster = ClusterTag::from_id(node.cluster().as_bytes());
        let request_ids = RequestIds::new(options.client);
        let admission = Admission::new(options.limits);
        admission.gate().report_to(eventual_store.saturation());
        let meters = Meters::new();
        let attempts = Arc::new(CoordinatedAttempts::default());
        let latencies = RecentLatencies::default();
        let schemas = Arc::new(Schemas::new(node.memory_limit()));

        let lifecycle = Arc::new(Lifecycle::new(node.clone()));
        let router = Arc::new(Router::new(node.clone(), eventual_store.clone()));
        let health = NodeHealth {
            node: node.clone(),
            eventual_store: eventual_store.clone(),
            lifecycle: lifecycle.clone(),
            router: router.clone(),
        };
        let causality = Arc::new(Causality::new(
            node.clone(),
            eventual_store.clone(),
            cluster,
            request_ids,
            router.clone(),
        ));
        let cache_scanner = Arc::new(CacheScanner::new(node.clone(), eventual_store.clone()));
        let read_points =
            Arc::new(ReadPoints::new(node.clone(), router.clone(), causality.clone()));
        let strong = Arc::new(StrongPath {
            node: node.clone(),
            eventual_store: eventual_store.clone(),
            cluster,
            admission: admission.clone(),
            attempts: attempts.clone(),
            lifecycle: lifecycle.clone(),
            router: router.clone(),
            causality: causality.clone(),
            cache_scanner: cache_scanner.clone(),
            read_points: read_points.clone(),
        });
        let snapshots = Arc::new(LinearizableSnapshots::new(node.clone(), strong.clone()));
        let transactions = Arc::new(Transactions::new(
            node.clone(),
            admission.clone(),
            attempts.clone(),
            router.clone(),
            causality.clone(),
            strong.clone(),
        ));
        let eventual = Arc::new(EventualPath::new(
            node.clone(),
            eventual_store.clone(),
            router.clone(),
            causality.clone(),
        ));
        let scanner = Arc::new(Scanner::new(
            node.clone(),
            router.clone(),
            causality.clone(),
            strong.clone(),
            snapshots.clone(),
            eventual.clone(),
        ));
        let queries = Arc::new(Queries {
            node: node.clone(),
            eventual_store: eventual_store.clone(),
            cluster,
            router: router.clone(),
            causality: causality.clone(),
            strong: strong.clone(),
            eventual: eventual.clone(),
            scanner: scanner.clone(),
        });
        let operations = Arc::new(Operations {
            node: node.clone(),
            cluster,
            admission: admission.clone(),
            schemas: schemas.clone(),
            router: router.clone(),
            causality: causality.clone(),
            read_points: read_points.clone(),
            strong: strong.clone(),
            transactions: transactions.clone(),
            eventual: eventual.clone(),
            scanner: scanner.clone(),
            queries: queries.clone(),
        });
        let secrets = Arc::new(Secrets::new(node.clone(), schemas.clone(), keyring.clone()));
        let documents =
            Documents::new(node.clone(), schemas.clone(), secrets.clone(), operations.clone());
        let authorizer = Arc::new(Authorizer::new(node.clone()));
        let index_builder =
            Arc::new(IndexBuilder::new(node.clone(), strong.clone(), operations.clone()));
        let evictor = Arc::new(Evictor::new(node.clone(), cache_scanner.clone(), strong.clone()));
        let watches = Arc::new(Watches {
            node: node.clone(),
            eventual_store: eventual_store.clone(),
            admission: admission.clone(),
            lifecycle: lifecycle.clone(),
            router: router.clone(),
            causality: causality.clone(),
            read_points: read_points.clone(),
            secrets: secrets.clone(),
            authorizer: authorizer.clone(),
            limits: WatchLimits::new(node.memory_limit()),
        });
        let shared = Arc::new(Shared {
            node,
            eventual_store,
            admission,
            schemas,
            keyring,
            latencies,
            meters,
            slow_requests,
            lifecycle,
            router,
            health,
            causality,
            read_points,
            strong,
            eventual,
            operations,
            secrets,
            documents,
            authorizer,
            index_builder,
            watches,
            _evictor: evictor,
        });

        let gateway = Gateway { shared };
        let handler = peer_handler(&gateway);
        gateway.node().set_forward_handler(handler);
        let shared = &gateway.shared;
        shared.node.set_quota_checker(Arc::<StrongPath>::downgrade(&shared.strong));
        tokio::spawn(clock_check::run(Arc::downgrade(&shared.lifecycle)));
        tokio::spawn(foreign_leases::run(Arc::downgrade(&shared.strong)));
        tokio::spawn(transactions::run(Arc::downgrade(&shared.strong)));
        tokio::spawn(idle_ranges::run(Arc::downgrade(&shared.router)));
        tokio::spawn(indexes::run(Arc::downgrade(&shared.index_builder)));
        tokio::spawn(eviction::run(Arc::downgrade(&shared._evictor)));
        gateway
    }
}

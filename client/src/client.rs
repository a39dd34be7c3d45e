//! The client: its connections, write identity and keyspace, and how it learns routes.
//!
//! Operations are in `reads`, `writes`, `scans` and `admin`; the retry loop is in `attempts`.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_proto::v1;
use quorate_types::{ClientId, NodeId, RangeId, Revision, validate_keyspace_name};

use crate::admin::Admin;
use crate::auth_channel::{InProcess, Transport};
use crate::bearer::Bearer;
use crate::endpoints::Endpoints;
use crate::environment;
use crate::error::ClientError;
use crate::leader_cache::Routes;
use crate::limits::ATTEMPT_TIMEOUT;
use crate::observer::Observer;
use crate::options::{ClientOptions, TlsOptions};
use crate::pipeline::{Pipeline, PipelineStreams};
use crate::request::{self, Request, Response};
use crate::request_ids::Identity;
use crate::session::Session;

/// A connection to a Quorate cluster, bound to one keyspace. Cheap to clone: clones share
/// connections and the client ID that deduplicates writes.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) identity: Arc<Identity>,
    pub(crate) observer: Option<Arc<dyn Observer>>,
    pub(crate) keyspace: Arc<str>,
    /// If set, requests use pipeline streams instead of unary calls.
    pub(crate) streams: Option<Arc<PipelineStreams>>,
}

/// The stores that may serve a request. A ladder may include both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TargetStores {
    pub(crate) eventual: bool,
    pub(crate) strong: bool,
}

fn is_eventual(rung: &v1::Rung) -> bool {
    rung.level() == v1::Level::Eventual
}

/// State shared by all clones of a client.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) endpoints: Endpoints,
    pub(crate) routes: Routes,
    pub(crate) timeout: Duration,
    pub(crate) attempt_timeout: Duration,
    pub(crate) retries: bool,
}

impl Client {
    /// Creates a client. Connections are opened on first use, so this succeeds even if no server is
    /// up. Must be called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// [`ClientError::Invalid`]: an option is not valid.
    pub fn connect(options: ClientOptions) -> Result<Self, ClientError> {
        Self::open(options, None)
    }

    /// Like [`connect`](Self::connect), but uses TLS for all endpoints that do not start with
    /// `http://`.
    ///
    /// # Errors
    ///
    /// [`ClientError::Invalid`]: an option is not valid, or the certificates cannot be used.
    pub fn connect_with_tls(options: ClientOptions, tls: TlsOptions) -> Result<Self, ClientError> {
        Self::open(options, Some(&tls))
    }

    fn open(options: ClientOptions, tls: Option<&TlsOptions>) -> Result<Self, ClientError> {
        options.validate()?;
        let endpoints = Endpoints::prepare(&options, tls)?;
        Ok(Self::from_endpoints(options, endpoints))
    }

    /// Creates a client for services in this process, as the console uses. Ignores
    /// `options.endpoints`.
    ///
    /// # Errors
    ///
    /// [`ClientError::Invalid`]: an option is not valid.
    #[doc(hidden)]
    pub fn in_process(
        options: ClientOptions,
        services: Arc<dyn InProcess>,
    ) -> Result<Self, ClientError> {
        options.validate()?;
        Ok(Self::from_endpoints(
            options,
            Endpoints::from_transport(Transport::Process(services)),
        ))
    }

    fn from_endpoints(options: ClientOptions, endpoints: Endpoints) -> Self {
        let identity = match options.client_id {
            Some(client_id) => Identity::fixed(client_id, options.first_sequence),
            None => Identity::new(environment::random_client_id(), options.first_sequence),
        };
        Self {
            shared: Arc::new(Shared {
                endpoints,
                routes: Routes::default(),
                timeout: options.timeout,
                attempt_timeout: options.attempt_timeout,
                retries: options.retries,
            }),
            identity: Arc::new(identity),
            observer: None,
            keyspace: options.keyspace.into(),
            streams: None,
        }
    }

    /// Returns a client that authenticates with an access token or a login session. The token takes
    /// precedence over the certificate's user. It is sent as is, so use TLS.
    ///
    /// # Errors
    ///
    /// [`ClientError::Invalid`]: the token is malformed.
    pub fn with_access_token(&self, token: &str) -> Result<Self, ClientError> {
        Ok(self.with_bearer(&Bearer::new(token)?))
    }

    /// Like [`with_access_token`](Self::with_access_token), with the token in a file. Requests use a new token
    /// within a second of the file's replacement.
    ///
    /// # Errors
    ///
    /// [`ClientError::Invalid`]: the file cannot be read, or the token is malformed.
    pub fn with_access_token_file(&self, path: impl AsRef<Path>) -> Result<Self, ClientError> {
        Ok(self.with_bearer(&Bearer::from_file(path.as_ref())?))
    }

    fn with_bearer(&self, bearer: &Bearer) -> Self {
        let shared = &self.shared;
        Self {
            shared: Arc::new(Shared {
                endpoints: shared.endpoints.with_bearer(bearer),
                routes: Routes::default(),
                timeout: shared.timeout,
                attempt_timeout: shared.attempt_timeout,
                retries: shared.retries,
            }),
            identity: Arc::new(self.identity.fork()),
            observer: self.observer.clone(),
            keyspace: self.keyspace.clone(),
            streams: None,
        }
    }

    /// Returns a clone of this client that uses another keyspace.
    ///
    /// # Errors
    ///
    /// [`ClientError::Invalid`]: `name` is not a valid keyspace name.
    pub fn keyspace(&self, name: &str) -> Result<Self, ClientError> {
        validate_keyspace_name(name)?;
        Ok(Self {
            keyspace: name.into(),
            ..self.clone()
        })
    }

    /// The keyspace that requests go to.
    pub fn keyspace_name(&self) -> &str {
        &self.keyspace
    }

    /// The client ID that writes currently carry. The client switches to a new ID when its writes
    /// in flight span more than [`SEQUENCE_SPREAD_MAX`] sequence numbers, or when it detects that
    /// another process uses the same ID.
    ///
    /// [`SEQUENCE_SPREAD_MAX`]: crate::limits::SEQUENCE_SPREAD_MAX
    pub fn client_id(&self) -> ClientId {
        self.identity.client()
    }

    /// The endpoints as configured.
    pub fn endpoints(&self) -> Vec<String> {
        self.shared.endpoints.addresses()
    }

    /// The default timeout of a request.
    pub fn timeout(&self) -> Duration {
        self.shared.timeout
    }

    /// Returns the administration API: keyspaces, nodes, ranges.
    pub fn admin(&self) -> Admin {
        Admin::new(self.clone())
    }

    /// Returns a client that multiplexes requests over one bidirectional stream per endpoint. Each
    /// pipeline has its own streams and client ID.
    pub fn pipeline(&self) -> Pipeline {
        let streams = PipelineStreams::new(self.shared.endpoints.len());
        Pipeline::new(Self {
            identity: Arc::new(self.identity.fork()),
            streams: Some(Arc::new(streams)),
            ..self.clone()
        })
    }

    /// Starts a session, whose reads see at least its own earlier reads and writes.
    pub fn session(&self) -> Session {
        Session::new(self.clone())
    }

    /// The request's target range, if the routing cache knows it.
    pub(crate) fn range_for(&self, request: &Request) -> Option<RangeId> {
        let (keyspace, key) = request::routing(request)?;
        self.shared.routes.range_of(keyspace, key)
    }

    /// Which stores may serve the request, as far as is known.
    pub(crate) fn target_stores(&self, request: &Request) -> TargetStores {
        let rungs = request::rungs(request);
        let is_eventual_by_default =
            || request::keyspace_name(request).is_some_and(|it| self.shared.routes.is_eventual(it));
        TargetStores {
            eventual: match rungs {
                [] => matches!(request, Request::Update(_)) || is_eventual_by_default(),
                rungs => rungs.iter().any(is_eventual),
            },
            strong: match rungs {
                [] => !is_eventual_by_default(),
                rungs => !rungs.iter().all(is_eventual),
            },
        }
    }

    /// Updates the routing cache and the endpoint's health from a response.
    pub(crate) fn update_routes(
        &self,
        request: &Request,
        response: &Response,
        expected: Option<RangeId>,
        index: usize,
    ) {
        let shared = &self.shared;
        shared.endpoints.mark_healthy(index);
        let Some(receipt) = request::receipt_of(response) else {
            return;
        };
        self.identity.observe(Revision(receipt.revision));
        let range = RangeId(receipt.range);
        let eventual = receipt.level.as_ref().is_some_and(is_eventual);
        if let (true, Some(keyspace)) = (
            request::rungs(request).is_empty(),
            request::keyspace_name(request),
        ) {
            shared.routes.record_default_store(keyspace, eventual);
        }
        // A node that serves an eventual request is not necessarily the leader.
        if receipt.role() == v1::Role::Leader && range.0 != 0 && !eventual {
            shared.routes.record_leader(range, NodeId(receipt.node));
        }
        if expected == Some(range) {
            return;
        }
        // A transaction has several keys, and it is not known here which of them the range holds.
        let identifies_range = range.0 != 0 && !matches!(request, Request::Txn(_));
        match (expected, request::routing(request)) {
            (_, Some((keyspace, key)))
                if identifies_range && shared.routes.record_key(keyspace, key, range) => {}
            (Some(_), Some((keyspace, _))) if identifies_range => {
                shared.routes.forget_keyspace(keyspace);
            }
            (None, Some(_)) if shared.routes.is_refresh_due(shared.endpoints.now_millis()) => {
                self.spawn_route_refresh(request);
            }
            _ => {}
        }
    }

    /// Refreshes the routes of the request's keyspace, unless that was tried recently.
    pub(crate) fn refresh_routes_in_background(&self, request: &Request) {
        let shared = &self.shared;
        if shared.routes.claim_refresh(shared.endpoints.now_millis()) {
            self.spawn_route_refresh(request);
        }
    }

    fn spawn_route_refresh(&self, request: &Request) {
        if let Some((keyspace, _)) = request::routing(request) {
            let refresh = refresh_routes(Arc::downgrade(&self.shared), keyspace.to_owned());
            tokio::spawn(refresh);
        }
    }
}

/// Fetches each endpoint's node ID and the keyspace's ranges. Failures are ignored: requests work
/// without routes, and the refresh is repeated later.
async fn refresh_routes(shared: Weak<Shared>, keyspace: String) {
    let Some(shared) = shared.upgrade() else {
        return;
    };
    let node_ids = shared.endpoints.unidentified().into_iter().map(|index| {
        let mut admin = shared.endpoints.get(index).admin();
        async move {
            let status = admin.status(v1::StatusRequest {});
            let response = tokio::time::timeout(ATTEMPT_TIMEOUT, status)
                .await
                .ok()?
                .ok()?;
            Some((index, NodeId(response.into_inner().answered_by)))
        }
    });
    for (index, node) in futures::future::join_all(node_ids)
        .await
        .into_iter()
        .flatten()
    {
        shared.endpoints.set_node_id(index, node);
    }
    let index = shared
        .endpoints
        .pick(None, crate::endpoints::Visited::default());
    let mut admin = shared.endpoints.get(index).admin();
    let list = admin.list_keyspaces(v1::ListKeyspacesRequest { name: keyspace });
    if let Ok(Ok(response)) = tokio::time::timeout(ATTEMPT_TIMEOUT, list).await {
        for keyspace in &response.into_inner().keyspaces {
            shared.routes.record_keyspace(keyspace);
        }
    }
}

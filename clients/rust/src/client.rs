//! The client: its connections, write identity and keyspace, and how it learns routes.
//!
//! Operations are in `reads`, `writes`, `scans` and `admin`; the retry loop is in `attempts`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1;
use quorate_types::{ClientId, RangeId, Revision, validate_keyspace_name};

use crate::admin::Admin;
use crate::auth_channel::{InProcess, Transport};
use crate::bearer::Bearer;
use crate::connections::Generation;
use crate::endpoints::{Endpoints, Visited};
use crate::environment;
use crate::error::ClientError;
use crate::leader_cache::Routes;
use crate::observer::Observer;
use crate::options::{ClientOptions, TlsOptions};
use crate::pipeline::{Pipeline, PipelineStreams};
use crate::probe_rounds::is_degraded;
use crate::request::{self, Request, Response};
use crate::request_ids::Identity;
use crate::route_refresh::{refresh_keyspace, refresh_leaders, refresh_locations};
use crate::routing::{Preference, RangeRoute, Target, View};
use crate::session::Session;
use crate::siblings::SingleValues;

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

quorate_types::send_and_sync!(Client: shared, identity, observer, keyspace, streams);

/// Where an attempt was sent, and why.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Destination {
    pub(crate) index: usize,
    pub(crate) generation: Generation,
    pub(crate) preference: Preference,
    pub(crate) home: usize,
    /// The range's route at that time.
    route: RangeRoute,
}

fn is_eventual(rung: &v1::Rung) -> bool {
    rung.level() == v1::Level::Eventual
}

/// State shared by all clones of a client.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) endpoints: Endpoints,
    pub(crate) routes: Routes,
    pub(crate) single_values: SingleValues,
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
        Ok(Self::from_endpoints(options, Endpoints::from_transport(Transport::Process(services))))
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
                single_values: SingleValues::new(),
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
                single_values: SingleValues::new(),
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
        Ok(Self { keyspace: name.into(), ..self.clone() })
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

    fn is_eventual_by_default(&self, request: &Request) -> bool {
        request.keyspace().is_some_and(|it| self.shared.routes.is_eventual(it))
    }

    /// Whether the eventual store may serve the request, as far as is known.
    pub(crate) fn may_be_eventual(&self, request: &Request) -> bool {
        match request::rungs(request) {
            [] => matches!(request, Request::Update(_)) || self.is_eventual_by_default(request),
            rungs => rungs.iter().any(is_eventual),
        }
    }

    /// Picks the endpoint of a request's next attempt.
    pub(crate) fn destination(
        &self,
        request: &Request,
        range: Option<RangeId>,
        visited: Visited,
    ) -> Destination {
        let (shared, rungs) = (&self.shared, request::rungs(request));
        let endpoints = &shared.endpoints;
        let is_default = rungs.first().is_none_or(|it| it.level == 0);
        let preference = Preference::new(rungs, is_default && self.is_eventual_by_default(request));
        let is_anywhere = preference.target == Target::Leader && !preference.is_local;
        let home = match preference.is_eventual() {
            true => endpoints.pick_sticky(visited),
            false if is_anywhere => 0,
            false => endpoints.pick_sticky(Visited::default()),
        };
        let route = range.map(|it| shared.routes.route(it)).unwrap_or_default();
        let locations = endpoints.locations();
        let view = View { locations: &locations, home, preference };
        // Without retries, a route to a replica that has failed would cause an error.
        let routed = route
            .endpoint(view)
            .filter(|index| (shared.retries || is_anywhere) && !visited.has(*index));
        let index = match routed {
            Some(_) => endpoints.pick(routed, visited),
            None if preference.is_eventual() => home,
            None if preference.is_local => endpoints.pick(Some(home), visited),
            None => match endpoints.pick(None, visited) {
                next if view.allows(next) || locations[home].is_none() => next,
                next if visited.has(home) => next,
                _ => home,
            },
        };
        let index =
            self.bypass_cut_off(index, |detour| !visited.has(detour) && view.allows_detour(detour));
        let generation = endpoints.get(index).connections.generation();
        Destination { index, generation, preference, home, route }
    }

    /// Updates the routing cache and the endpoint's health from a response.
    pub(crate) fn update_routes(
        &self,
        request: &Request,
        response: &Response,
        expected: Option<RangeId>,
        sent: Destination,
    ) {
        let shared = &self.shared;
        shared.endpoints.mark_healthy(sent.index);
        let Some(receipt) = response.receipt() else {
            return;
        };
        if is_degraded(receipt) {
            self.start_probe_round(request, receipt, sent);
        }
        self.identity.observe(Revision(receipt.revision));
        let range = RangeId(receipt.range);
        let eventual = receipt.level.as_ref().is_some_and(is_eventual);
        if let (true, Some(keyspace)) = (request::rungs(request).is_empty(), request.keyspace()) {
            shared.routes.record_default_store(keyspace, eventual);
        }
        if range.0 != 0 {
            self.learn_route(request, receipt, expected, sent);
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

    /// Records the node that served a range, and fetches what later requests need to reach it directly.
    fn learn_route(
        &self,
        request: &Request,
        receipt: &v1::Receipt,
        expected: Option<RangeId>,
        sent: Destination,
    ) {
        let (endpoints, routes) = (&self.shared.endpoints, &self.shared.routes);
        let range = RangeId(receipt.range);
        let keyspace = request::routing(request).map(|(keyspace, _)| keyspace);
        let locations = endpoints.locations();
        let mut view = View { locations: &locations, home: sent.home, preference: sent.preference };
        // A request that was not routed by this range must not replace its replica.
        if expected != Some(range) {
            view.preference.target = Target::Leader;
        }
        routes.update(range, |route| route.learn(sent.route, receipt, view));
        // Another region received the request, so the endpoint is a load balancer or has a new node.
        let has_moved = receipt.distance_us == 0
            && matches!(&locations[sent.index], Some(it) if it.region != receipt.region);
        let lacks_locations = locations.iter().any(Option::is_none);
        drop(locations);
        if has_moved {
            endpoints.set_location(sent.index, None);
        }
        let Some(keyspace) = keyspace.filter(|_| expected.is_some() && endpoints.len() > 1) else {
            return;
        };
        let now = || Duration::from_millis(endpoints.now_millis());
        if lacks_locations && routes.location_refresh.lock().record_miss(now()) {
            tokio::spawn(refresh_locations(Arc::downgrade(&self.shared)));
        }
        if sent.preference.target == Target::Majority
            && routes.is_leader_refresh_due(keyspace, now())
        {
            let shared = Arc::downgrade(&self.shared);
            tokio::spawn(refresh_leaders(shared, keyspace.to_owned(), sent.index));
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
            let refresh = refresh_keyspace(Arc::downgrade(&self.shared), keyspace.to_owned());
            tokio::spawn(refresh);
        }
    }
}

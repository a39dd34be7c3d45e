//! A client's endpoints: which one to try next, and which to avoid after a failure.
//!
//! Requests are sent by `attempts`, over `connections`; `routing` finds the node that serves a range.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard};
use quorate_proto::v1::access_client::AccessClient;
use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::backup_client::BackupClient;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::lease_client::LeaseClient;
use quorate_proto::v1::watch_client::WatchClient;
use quorate_types::FieldError;
use quorate_types::limits::MESSAGE_MAX_BYTES;
use tokio::time::Instant;

use crate::auth_channel::{AuthChannel, Transport};
use crate::bearer::Bearer;
use crate::connections::{Connections, tls_connector};
use crate::detours::Detours;
use crate::limits::ENDPOINT_REST;
use crate::liveness::LatestProbe;
use crate::options::{ClientOptions, TlsOptions};
use crate::retry_budget::RetryBudget;
use crate::routing::Location;

/// All endpoints of a client.
#[derive(Debug)]
pub(crate) struct Endpoints {
    all: Vec<Endpoint>,
    next_index: AtomicUsize,
    /// The home endpoint, which receives eventual requests without a route.
    sticky_index: AtomicUsize,
    /// The node at each address, if known.
    locations: RwLock<Vec<Option<Location>>>,
    pub(crate) detours: Detours,
    pub(crate) budget: RetryBudget,
    /// Times are stored as milliseconds since this instant.
    created_at: Instant,
}

/// One configured node address.
#[derive(Debug)]
pub(crate) struct Endpoint {
    address: String,
    pub(crate) connections: Arc<Connections>,
    pub(crate) latest_probe: LatestProbe,
    bearer: Option<Bearer>,
    /// The endpoint is avoided until this time if others are healthy. 0 if it is healthy.
    avoid_until_millis: AtomicU64,
    /// When it last responded; 0: never.
    responded_at_millis: AtomicU64,
}

/// The endpoints that a request has tried, one bit each.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Visited(u64);

impl Visited {
    pub(crate) fn add(&mut self, index: usize) {
        self.0 |= 1 << index;
    }

    pub(crate) fn has(self, index: usize) -> bool {
        self.0 & (1 << index) != 0
    }

    /// Whether there are endpoints among `count` that were not visited.
    pub(crate) fn has_unvisited(self, count: usize) -> bool {
        (0..count).any(|index| !self.has(index))
    }
}

impl Endpoints {
    /// Prepares the connections without opening them. Requires a tokio runtime.
    ///
    /// # Errors
    ///
    /// An address is invalid, or the certificates cannot be used.
    pub(crate) fn prepare(
        options: &ClientOptions,
        tls: Option<&TlsOptions>,
    ) -> Result<Self, FieldError> {
        let tls_connector = tls.map(tls_connector).transpose()?;
        let count = options.connections_per_endpoint;
        let open = |address: &String| {
            let connections = Connections::prepare(address, tls_connector.as_ref(), count)?;
            Ok(Endpoint::new(address, connections, None))
        };
        let all = options.endpoints.iter().map(open);
        Ok(Self::from_list(all.collect::<Result<_, FieldError>>()?))
    }

    /// The same endpoints and connections, sending a token with each call.
    pub(crate) fn with_bearer(&self, bearer: &Bearer) -> Self {
        Self::from_list(self.all.iter().map(|it| it.with_bearer(bearer)).collect())
    }

    /// A single endpoint without an address.
    pub(crate) fn from_transport(transport: Transport) -> Self {
        Self::from_list(vec![Endpoint::new("this node", Connections::fixed(transport), None)])
    }

    fn from_list(all: Vec<Endpoint>) -> Self {
        Self {
            locations: RwLock::new(vec![None; all.len()]),
            budget: RetryBudget::new(all.len()),
            all,
            next_index: AtomicUsize::new(0),
            sticky_index: AtomicUsize::new(0),
            detours: Detours::default(),
            created_at: Instant::now(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn get(&self, index: usize) -> &Endpoint {
        &self.all[index]
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        let address = |endpoint: &Endpoint| endpoint.address.clone();
        self.all.iter().map(address).collect()
    }

    /// Picks the next endpoint: the preferred one if it is healthy and untried. Otherwise uses
    /// round robin, starting with healthy, untried endpoints and falling back to any.
    pub(crate) fn pick(&self, preferred: Option<usize>, visited: Visited) -> usize {
        let now = self.now_millis();
        let is_usable = |index: usize| !visited.has(index) && !self.all[index].is_avoided_at(now);
        if let Some(index) = preferred
            && is_usable(index)
        {
            return index;
        }
        let first = self.next_index.fetch_add(1, Ordering::Relaxed) % self.all.len();
        let round_robin = || (0..self.all.len()).map(|step| (first + step) % self.all.len());
        round_robin()
            .find(|index| is_usable(*index))
            .or_else(|| round_robin().find(|index| !visited.has(*index)))
            .or_else(|| round_robin().find(|index| !self.all[*index].is_avoided_at(now)))
            .unwrap_or(first)
    }

    /// Picks the home endpoint. It stays the same while it is healthy, so that
    /// this client's writes see its earlier writes. Starts with the first configured endpoint.
    pub(crate) fn pick_sticky(&self, visited: Visited) -> usize {
        let now = self.now_millis();
        let first = self.sticky_index.load(Ordering::Relaxed);
        let is_usable =
            |index: &usize| !visited.has(*index) && !self.all[*index].is_avoided_at(now);
        let mut round_robin = (0..self.all.len()).map(|step| (first + step) % self.all.len());
        let Some(index) = round_robin.find(is_usable) else {
            return self.pick(None, visited);
        };
        if index != first {
            self.sticky_index.store(index, Ordering::Relaxed);
        }
        index
    }

    /// Avoids the endpoint for a while, and forgets its node ID: another node may take over the
    /// address.
    pub(crate) fn mark_unhealthy(&self, index: usize) {
        let avoid_millis = millis(ENDPOINT_REST);
        let endpoint = &self.all[index];
        let until = self.now_millis().saturating_add(avoid_millis);
        endpoint.avoid_until_millis.store(until, Ordering::Relaxed);
        endpoint.responded_at_millis.store(0, Ordering::Relaxed);
        self.set_location(index, None);
        self.detours.drop_detour(index);
    }

    /// Marks the endpoint as healthy after a response.
    pub(crate) fn mark_healthy(&self, index: usize) {
        self.record_response(index);
        let endpoint = &self.all[index];
        if endpoint.avoid_until_millis.load(Ordering::Relaxed) != 0 {
            endpoint.avoid_until_millis.store(0, Ordering::Relaxed);
        }
    }

    /// Records that the endpoint's process is running.
    pub(crate) fn record_response(&self, index: usize) {
        let now = self.now_millis();
        self.all[index].responded_at_millis.store(now, Ordering::Relaxed);
        self.budget.record_response(index, now);
    }

    /// Whether the endpoint has responded to any request within `period` before now.
    pub(crate) fn responded_within(&self, index: usize, period: Duration) -> bool {
        self.silence(index) < period
    }

    /// The time since the endpoint's last response; the maximum if it has failed since, or never responded.
    pub(crate) fn silence(&self, index: usize) -> Duration {
        match self.all[index].responded_at_millis.load(Ordering::Relaxed) {
            0 => Duration::MAX,
            at => Duration::from_millis(self.now_millis().saturating_sub(at)),
        }
    }

    /// Healthy endpoints whose node ID is unknown.
    pub(crate) fn unidentified(&self) -> Vec<usize> {
        let now = self.now_millis();
        let locations = self.locations();
        let is_unidentified =
            |index: &usize| locations[*index].is_none() && !self.all[*index].is_avoided_at(now);
        (0..self.all.len()).filter(is_unidentified).collect()
    }

    /// An endpoint that has identified itself since it last failed.
    pub(crate) fn pick_identified(&self) -> Option<usize> {
        let first = self.next_index.load(Ordering::Relaxed);
        let locations = self.locations();
        let mut round_robin = (0..self.all.len()).map(|step| (first + step) % self.all.len());
        round_robin.find(|index| locations[*index].is_some())
    }

    /// Records or forgets the endpoint's node.
    pub(crate) fn set_location(&self, index: usize, location: Option<Location>) {
        self.locations.write()[index] = location;
    }

    /// The node of each endpoint.
    pub(crate) fn locations(&self) -> RwLockReadGuard<'_, Vec<Option<Location>>> {
        self.locations.read()
    }

    /// Milliseconds since this client was created; never 0, which means "none".
    pub(crate) fn now_millis(&self) -> u64 {
        millis(self.created_at.elapsed()).saturating_add(1)
    }
}

impl Endpoint {
    /// The same connections, with another token.
    fn with_bearer(&self, bearer: &Bearer) -> Self {
        Self::new(&self.address, self.connections.clone(), Some(bearer.clone()))
    }

    fn new(address: &str, connections: Arc<Connections>, bearer: Option<Bearer>) -> Self {
        Self {
            address: address.to_owned(),
            connections,
            latest_probe: LatestProbe::default(),
            bearer,
            avoid_until_millis: AtomicU64::new(0),
            responded_at_millis: AtomicU64::new(0),
        }
    }

    fn is_avoided_at(&self, now_millis: u64) -> bool {
        self.avoid_until_millis.load(Ordering::Relaxed) > now_millis
    }

    /// The key-value service, over the next of this endpoint's connections.
    pub(crate) fn kv(&self) -> KvClient<AuthChannel> {
        KvClient::new(self.channel())
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES)
    }

    /// The admin service, over the next of this endpoint's connections.
    pub(crate) fn admin(&self) -> AdminClient<AuthChannel> {
        AdminClient::new(self.channel())
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES)
    }

    /// Users and roles, over the next of this endpoint's connections.
    pub(crate) fn access(&self) -> AccessClient<AuthChannel> {
        AccessClient::new(self.channel())
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES)
    }

    /// Backups and restores, over the next of this endpoint's connections.
    pub(crate) fn backup(&self) -> BackupClient<AuthChannel> {
        BackupClient::new(self.channel())
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES)
    }

    /// Watches, over the next of this endpoint's connections.
    pub(crate) fn watch(&self) -> WatchClient<AuthChannel> {
        WatchClient::new(self.channel())
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES)
    }

    /// Leases, over the next of this endpoint's connections.
    pub(crate) fn lease(&self) -> LeaseClient<AuthChannel> {
        LeaseClient::new(self.channel())
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES)
    }

    /// The next of this endpoint's connections.
    pub(crate) fn channel(&self) -> AuthChannel {
        self.channel_over(self.connections.next())
    }

    /// A channel that sends this endpoint's token over `transport`.
    pub(crate) fn channel_over(&self, transport: Transport) -> AuthChannel {
        AuthChannel { channel: transport, bearer: self.bearer.clone() }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn three() -> Endpoints {
        let options = ClientOptions {
            endpoints: ["a:1", "b:2", "http://c:3"].map(str::to_owned).into(),
            ..ClientOptions::default()
        };
        Endpoints::prepare(&options, None).unwrap()
    }

    #[tokio::test]
    async fn endpoints_are_picked_round_robin() {
        let endpoints = three();
        let picks: Vec<_> = (0..4).map(|_| endpoints.pick(None, Visited::default())).collect();
        assert_eq!(picks, [0, 1, 2, 0]);
    }

    #[tokio::test]
    async fn preferred_endpoint_is_picked_while_healthy_and_untried() {
        let endpoints = three();
        for _ in 0..3 {
            assert_eq!(endpoints.pick(Some(2), Visited::default()), 2);
        }
        let mut visited = Visited::default();
        visited.add(2);
        assert_ne!(endpoints.pick(Some(2), visited), 2);
        endpoints.mark_unhealthy(2);
        assert_ne!(endpoints.pick(Some(2), Visited::default()), 2);
    }

    #[tokio::test]
    async fn unhealthy_endpoint_is_picked_last_until_it_recovers() {
        let endpoints = three();
        endpoints.mark_unhealthy(0);
        endpoints.mark_unhealthy(1);
        assert_eq!(endpoints.pick(None, Visited::default()), 2);
        let mut visited = Visited::default();
        visited.add(2);
        assert!(visited.has_unvisited(3));
        assert_ne!(endpoints.pick(None, visited), 2, "avoided endpoints come before visited ones");
        endpoints.mark_healthy(0);
        assert_eq!(endpoints.pick(None, visited), 0);
        visited.add(0);
        visited.add(1);
        assert!(!visited.has_unvisited(3));
    }

    #[tokio::test]
    async fn sticky_endpoint_is_kept_until_it_fails() {
        let endpoints = three();
        let pick = || endpoints.pick_sticky(Visited::default());
        assert_eq!([pick(), pick()], [0, 0]);
        endpoints.mark_unhealthy(0);
        assert_eq!([pick(), pick()], [1, 1]);
        endpoints.mark_healthy(0);
        assert_eq!(pick(), 1, "the sticky endpoint changes only after a failure");
        let mut visited = Visited::default();
        visited.add(1);
        assert_eq!(endpoints.pick_sticky(visited), 2);
    }
}

//! Finds a node that serves a ladder's first rung, after an endpoint has fallen back to a later one.
//!
//! A round reads one key at that rung from the suspect endpoint, from new connections to its address, and
//! from the other endpoints. The client moves only if the suspect fails and another succeeds. Otherwise it
//! stays, and keeps seeing its own writes. `detours` records the result.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_proto::v1;
use quorate_proto::v1::kv_client::KvClient;
use quorate_types::limits::MESSAGE_MAX_BYTES;
use tonic::Code;

use crate::auth_channel::AuthChannel;
use crate::client::{Client, Destination, Shared};
use crate::connections::ConnectionSet;
use crate::endpoints::Endpoints;
use crate::limits::{ATTEMPT_GRACE, PROBE_CONNECTIONS, RESPONSE_FRESHNESS, RUNG_PROBE_TIMEOUT};
use crate::request::{self, Request};
use crate::route_refresh::refresh_locations;
use crate::routing::View;

/// The gRPC metadata that marks a probe, so that a proxy can tell it from the program's own reads.
pub const PROBE_HEADER: &str = "quorate-probe";
/// Probed for a request that has no key. Valid in every keyspace.
const ANY_KEY: &[u8] = b"0";

/// Whether the node failed to serve the request as a node in the majority would.
pub(crate) fn is_degraded(receipt: &v1::Receipt) -> bool {
    receipt.rung > 0 || matches!(receipt.fallback.as_str(), "primaries" | "leader")
}

/// A read of one key at the first rung of a ladder.
#[derive(Clone, Debug)]
pub(crate) struct RungProbe {
    get: v1::GetRequest,
    budget: Duration,
}

/// How a probe ended.
enum Verdict {
    /// The rung was served. Contains the region of the node that received the probe, if it is known.
    Served(Option<String>),
    /// The user may not read the key, so nothing is known about the node.
    Denied,
    Failed,
}

/// The region of the node that received the request, if the receipt shows it.
fn receiving_region(receipt: &v1::Receipt) -> Option<String> {
    (receipt.distance_us == 0).then(|| receipt.region.clone())
}

impl RungProbe {
    fn new(request: &Request) -> Self {
        let first = request::rungs(request).first().copied().unwrap_or_default();
        let budget = match first.budget_ms {
            0 => RUNG_PROBE_TIMEOUT,
            budget_ms => RUNG_PROBE_TIMEOUT.min(Duration::from_millis(budget_ms.into())),
        };
        let budget_ms = budget.as_millis() as u32;
        let rung = v1::Rung { budget_ms, strict: false, ack: v1::Ack::Disk.into(), ..first };
        let key = Some(request::first_key(request)).filter(|key| !key.is_empty());
        let get = v1::GetRequest {
            keyspace: request.keyspace().unwrap_or_default().to_owned(),
            key: Bytes::copy_from_slice(key.unwrap_or(ANY_KEY)),
            consistency: Some(v1::Consistency {
                rungs: vec![rung],
                no_session: true,
                ..v1::Consistency::default()
            }),
            at_revision: 0,
            with_lease: false,
        };
        Self { get, budget }
    }

    /// Sends the probe once. `is_connected` is false if the connection may have to be opened first.
    async fn send(&self, channel: AuthChannel, is_connected: bool) -> Verdict {
        let timeout = if is_connected { self.budget } else { self.budget + RUNG_PROBE_TIMEOUT };
        let mut call = tonic::Request::new(self.get.clone());
        call.set_timeout(timeout);
        call.metadata_mut().insert(PROBE_HEADER, 1.into());
        let mut kv = KvClient::new(channel).max_decoding_message_size(MESSAGE_MAX_BYTES);
        match tokio::time::timeout(timeout + ATTEMPT_GRACE, kv.get(call)).await {
            Ok(Ok(response)) => match response.into_inner().receipt {
                Some(receipt) if !is_degraded(&receipt) => {
                    Verdict::Served(receiving_region(&receipt))
                }
                Some(_) | None => Verdict::Failed,
            },
            Ok(Err(status)) if status.code() == Code::PermissionDenied => Verdict::Denied,
            Ok(Err(_)) | Err(_) => Verdict::Failed,
        }
    }
}

/// An alternative to the suspect endpoint.
enum Candidate {
    Endpoint(usize),
    /// New connections to the suspect's address.
    Connections(ConnectionSet),
}

/// One probe round. It does not keep its client alive.
struct Round {
    shared: Weak<Shared>,
    probe: RungProbe,
    /// The attempt that fell back.
    suspect: Destination,
    /// The region that a new connection must stay in, for a ladder with a local level.
    region: Option<String>,
}

impl Client {
    /// Starts a round after a degraded response, if one is due and the client has an alternative.
    #[cold]
    pub(crate) fn start_probe_round(
        &self,
        request: &Request,
        receipt: &v1::Receipt,
        suspect: Destination,
    ) {
        let endpoints = &self.shared.endpoints;
        let has_alternative = endpoints.len() > 1 || endpoints.get(0).connections.is_replaceable();
        // A probe has no session. Without retries, a detour that has failed would cause an error.
        let first_level = request::rungs(request).first().map(v1::Rung::level);
        if !has_alternative || !self.shared.retries || first_level == Some(v1::Level::Session) {
            return;
        }
        endpoints.detours.start_round(|| {
            let (shared, probe) = (Arc::downgrade(&self.shared), RungProbe::new(request));
            let region = receiving_region(receipt).filter(|_| suspect.preference.is_local);
            Round { shared, probe, suspect, region }.run()
        });
    }
}

impl Round {
    async fn run(self) {
        let has_several = self.shared.upgrade().is_some_and(|it| it.endpoints.len() > 1);
        if self.suspect.preference.is_local && has_several {
            refresh_locations(self.shared.clone()).await;
        }
        let Some(winner) = self.find_winner().await else {
            return;
        };
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        let (endpoints, index) = (&shared.endpoints, self.suspect.index);
        match winner {
            Candidate::Endpoint(winner) if winner == index => endpoints.detours.restore(index),
            Candidate::Endpoint(winner) => endpoints.detours.divert(index, winner, self.probe),
            Candidate::Connections(set) => {
                endpoints.get(index).connections.adopt(set);
                endpoints.set_location(index, None);
                endpoints.detours.restore(index);
            }
        }
    }

    /// Returns the suspect if its probe succeeds, or else the first candidate that succeeded.
    async fn find_winner(&self) -> Option<Candidate> {
        let (own, mut others) = {
            let endpoints = &self.shared.upgrade()?.endpoints;
            let candidates = self.candidates(endpoints).into_iter();
            let others: FuturesUnordered<_> =
                candidates.map(|it| self.test(endpoints, it)).collect();
            (self.probe.send(endpoints.get(self.suspect.index).channel(), true), others)
        };
        let first_success = async move {
            loop {
                if let Some(candidate) = others.next().await? {
                    return Some(candidate);
                }
            }
        };
        let suspect = Some(Candidate::Endpoint(self.suspect.index));
        match select(Box::pin(own), Box::pin(first_success)).await {
            Either::Left((Verdict::Served(_), _)) => suspect,
            Either::Left((_, first_success)) => first_success.await,
            Either::Right((winner, own)) => match own.await {
                Verdict::Served(_) => suspect,
                Verdict::Denied | Verdict::Failed => winner,
            },
        }
    }

    fn candidates(&self, endpoints: &Endpoints) -> Vec<Candidate> {
        let Destination { index, home, preference, .. } = self.suspect;
        let view = View { locations: &endpoints.locations(), home, preference };
        let others = (0..endpoints.len()).filter(|it| *it != index && view.allows_detour(*it));
        let count = if endpoints.len() == 1 { PROBE_CONNECTIONS } else { 1 };
        let sets = (0..count).filter_map(|_| endpoints.get(index).connections.dial());
        others.map(Candidate::Endpoint).chain(sets.map(Candidate::Connections)).collect()
    }

    /// Probes the candidate, and returns it if it succeeds.
    fn test<'a>(
        &'a self,
        endpoints: &Endpoints,
        candidate: Candidate,
    ) -> impl Future<Output = Option<Candidate>> + use<'a> {
        let (channel, is_connected, required_region) = match &candidate {
            Candidate::Endpoint(index) => {
                let is_connected = endpoints.responded_within(*index, RESPONSE_FRESHNESS);
                (endpoints.get(*index).channel(), is_connected, None)
            }
            Candidate::Connections(set) => {
                let channel = endpoints.get(self.suspect.index).channel_over(set.first());
                (channel, false, self.region.as_ref())
            }
        };
        async move {
            let has_succeeded = match self.probe.send(channel, is_connected).await {
                Verdict::Served(Some(region)) => required_region.is_none_or(|it| *it == region),
                // A user who may only write moves on, and finds out with the next write.
                Verdict::Served(None) | Verdict::Denied => true,
                Verdict::Failed => false,
            };
            has_succeeded.then_some(candidate)
        }
    }
}

/// Probes an endpoint that is cut off, and ends its detour if it succeeds.
pub(crate) async fn probe_cut_off(shared: Weak<Shared>, index: usize, probe: RungProbe) {
    let Some(channel) = shared.upgrade().map(|it| it.endpoints.get(index).channel()) else {
        return;
    };
    if let Verdict::Served(_) = probe.send(channel, false).await
        && let Some(shared) = shared.upgrade()
    {
        shared.endpoints.detours.restore(index);
    }
}

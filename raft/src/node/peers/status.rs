//! Requests status reports from peers, and describes peers in reports and metrics.

use std::time::Duration;

use quorate_cluster::transport::NODE;
use quorate_proto::internal as wire;
use quorate_proto::v1::PeerView;
use quorate_types::NodeId;

use crate::node::peers::Peers;

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Status timeout for a node that is unreachable.
const STATUS_TIMEOUT_UNREACHABLE: Duration = Duration::from_millis(500);
/// Status timeout with hashes, which require scans. Such a request also ends when its node is disconnected.
const STATUS_HASH_TIMEOUT: Duration = Duration::from_secs(120);

/// The gauges that have a series for each peer.
const PEER_GAUGES: [&str; 4] = [
    "quorate_peer_phi",
    "quorate_peer_reachable",
    "quorate_peer_round_trip_seconds",
    "quorate_peer_steady",
];

impl Peers {
    /// A peer's report, or `None` if it does not respond.
    pub(crate) async fn request_status(
        &self,
        node: NodeId,
        request: wire::StatusRequest,
    ) -> Option<wire::StatusResponse> {
        let is_long = request.hash || request.slice.is_some();
        let timeout = if is_long {
            STATUS_HASH_TIMEOUT
        } else if self.is_connected_to(node) {
            self.scaled_timeout(STATUS_TIMEOUT)
        } else {
            // Do not let an unreachable node delay the other reports.
            STATUS_TIMEOUT_UNREACHABLE
        };
        tokio::select! {
            biased;
            response = self.calls.request(node, NODE, request, timeout) => response.ok(),
            () = self.await_disconnection(node), if is_long => None,
        }
    }

    pub(crate) fn views(&self) -> Vec<PeerView> {
        let view = |peer: NodeId| {
            let view = self.liveness(peer);
            PeerView {
                node: peer.0,
                phi: view.phi,
                reachable: view.reachable,
                steady: view.steady,
                returns: u32::try_from(view.recoveries).unwrap_or(u32::MAX),
            }
        };
        self.ids().into_iter().map(view).collect()
    }

    /// Updates the gauges of the peers that are expected to run, and lists them in `gauged`. The exporter
    /// cannot delete a series, so those of other peers become NaN, which matches no alert.
    pub(crate) fn update_gauges(&self, gauged: &mut Vec<NodeId>) {
        let view = self.catalog.current();
        let mut peers = self.ids();
        peers.retain(|peer| self.is_connected_to(*peer) || !view.is_drained(*peer));
        for gone in gauged.iter().filter(|peer| !peers.contains(peer)) {
            for name in PEER_GAUGES {
                metrics::gauge!(name, "peer" => gone.to_string()).set(f64::NAN);
            }
        }
        gauged.clone_from(&peers);
        for peer in peers {
            let liveness = self.liveness(peer);
            let set = |name: &'static str, value: f64| {
                metrics::gauge!(name, "peer" => peer.to_string()).set(value);
            };
            set("quorate_peer_phi", liveness.phi);
            if let Some(round_trip) = self.round_trip(peer) {
                set("quorate_peer_round_trip_seconds", round_trip.as_secs_f64());
            }
            set("quorate_peer_reachable", f64::from(u8::from(liveness.reachable)));
            set("quorate_peer_steady", f64::from(u8::from(liveness.steady)));
        }
    }
}

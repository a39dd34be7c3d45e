//! The responding side of Merkle tree repair. `repair` describes the protocol.

use quorate_proto::internal::{
    ClockMerge, Joined, KeyState as WireState, TreeKeyHashes, TreeKeys, TreeLeafSums, TreeLeaves,
    TreeRoot, TreeSums, eventual_response::Response, tree_key_hashes,
};
use quorate_types::NodeId;
use quorate_types::batches::Batch;
use quorate_types::causal::Clock;

use crate::anti_entropy::repair::{
    BRANCHES_MAX, KEYS_MAX, LEAVES_MAX, PeerClock, Repairer, sum_bytes,
};
use crate::error::{EventualError, unexpected};
use crate::replica::Replica;
use crate::replica::log_entry::Step;
use crate::replica::tree::{LEAVES, encode_sums, hash_of};
use crate::replica::trim_pause::{Comparison, ComparisonEvent};

impl Repairer {
    /// Serves the first request of a comparison. `has_left`: the range has moved away from this node.
    pub(crate) async fn handle_root(
        &self,
        from: NodeId,
        replica: &Replica,
        root: &TreeRoot,
        has_left: bool,
    ) -> Result<Response, EventualError> {
        let index = replica.index();
        let response = serve_root(replica, root, Comparison::By(from), has_left)?;
        let equal = matches!(&response, Response::TreeSums(sums) if sums.equal);
        self.history.record_comparison((replica.range, from), equal.then_some(index));
        respond_after_sync(replica, response).await
    }

    /// Serves the last request of a comparison.
    pub(crate) async fn handle_clock_merge(
        &self,
        from: NodeId,
        replica: &Replica,
        merge: ClockMerge,
    ) -> Result<Response, EventualError> {
        let range = replica.range;
        let clock = Clock::decode(&merge.clock)?;
        self.replicas.check_clock(replica, &clock)?;
        tracing::debug!(%from, %range, "repair finished");
        let peer = PeerClock {
            clock: Some(merge.clock),
            committed: merge.committed,
            comparison: Comparison::By(from),
            epoch: merge.epoch,
            peer_state: None,
        };
        let merged = self.merge_clock(replica, peer).await;
        replica.record_comparison(Comparison::By(from), ComparisonEvent::Ended);
        merged?;
        self.history.record_completed((range, from));
        let (_, committed) = self.host.committed_state.applied_and_durable(range);
        Ok(Response::Joined(Joined { primary: true, committed, ..Joined::default() }))
    }
}

fn check_tree_built(replica: &Replica) -> Result<(), EventualError> {
    if replica.is_tree_built() {
        return Ok(());
    }
    Err(EventualError::Filling(replica.range))
}

/// Responds that the replicas are equal, or else with the sums of the branches.
///
/// `left`: the range has moved away from this node.
///
/// # Errors
/// [`EventualError`] until the tree is fully built.
fn serve_root(
    replica: &Replica,
    root: &TreeRoot,
    comparison: Comparison,
    left: bool,
) -> Result<Response, EventualError> {
    check_tree_built(replica)?;
    let filled = replica.is_filled();
    // Must come before reading the clock and the sums.
    let epoch = replica.record_comparison(comparison, ComparisonEvent::Began);
    let clock = replica.base();
    let (ours, branches) = replica.with_tree(|tree| (tree.root(), tree.branches()));
    let clock_hash = sum_bytes(hash_of(&clock));
    let equal = root.root == sum_bytes(ours) && root.clock_hash == clock_hash;
    let mut sums = TreeSums { equal, filled, left, ..TreeSums::default() };
    if equal {
        replica.record_comparison(comparison, ComparisonEvent::Ended);
    } else {
        (sums.branches, sums.clock, sums.epoch) = (encode_sums(&branches).into(), clock, epoch);
    }
    Ok(Response::TreeSums(sums))
}

/// Responds with the leaf sums of the requested branches.
pub(crate) fn serve_leaves(
    replica: &Replica,
    leaves: &TreeLeaves,
) -> Result<Response, EventualError> {
    check_tree_built(replica)?;
    let requested = leaves.branches.iter().take(BRANCHES_MAX);
    let sums = requested.map(|branch| {
        let branch = usize::try_from(*branch).unwrap_or(LEAVES);
        encode_sums(&replica.with_tree(|tree| tree.leaves(branch))).into()
    });
    Ok(Response::TreeLeafSums(TreeLeafSums { branches: sums.collect() }))
}

/// Responds with the key hashes of the requested leaves.
pub(crate) fn serve_keys(replica: &Replica, request: &TreeKeys) -> Result<Response, EventualError> {
    let mut response = TreeKeyHashes::default();
    let mut after = &request.after[..];
    for leaf in request.leaves.iter().take(LEAVES_MAX) {
        let leaf = u16::try_from(*leaf).map_err(|_| unexpected())?;
        let capacity = Batch::Repair.size(KEYS_MAX).saturating_sub(response.keys.len());
        if capacity == 0 {
            break;
        }
        let (keys, more) = replica.leaf_keys(leaf, after, capacity)?;
        let count_before = response.keys.len();
        response.keys.extend(
            keys.into_iter().map(|(key, hash)| tree_key_hashes::Key { key, hash: sum_bytes(hash) }),
        );
        if more {
            if response.keys.len() == count_before {
                // All keys of the page were removed meanwhile, so there is no key to resume from.
                return Err(EventualError::Peer("tree leaf changed too fast".to_owned()));
            }
            response.begun = true;
            break;
        }
        response.leaves_done += 1;
        after = &[];
    }
    Ok(Response::TreeKeyHashes(response))
}

/// Joins a peer's states of some keys and, if requested, returns the resulting local states.
pub(crate) async fn handle_join(
    replica: &Replica,
    join: quorate_proto::internal::Join,
) -> Result<Response, EventualError> {
    let (mut states, mut bytes) = (Vec::new(), 0);
    for WireState { key, state } in join.states {
        if join.answer_max_bytes > 0 && bytes >= join.answer_max_bytes {
            break;
        }
        if !state.is_empty() {
            let key = key.clone();
            replica.submit_step(&Step::Join { key, state })?;
        }
        if join.answer_states {
            let state = replica.key_state(&key)?.encode();
            bytes += (key.len() + state.len()) as u64;
            states.push(WireState { key, state });
        }
    }
    respond_after_sync(replica, joined_response(states)).await
}

fn joined_response(states: Vec<WireState>) -> Response {
    Response::Joined(Joined { primary: true, states, ..Joined::default() })
}

/// Responds to a repair request only once the compared state is on disk. Otherwise a power failure could lose
/// writes that only this node's memory held, while the peer's clock comes to cover them and so marks them as
/// dead.
pub(crate) async fn respond_after_sync(
    replica: &Replica,
    response: Response,
) -> Result<Response, EventualError> {
    replica.sync_all().wait().await?;
    Ok(response)
}

//! Identifies the cluster that a part of a counter, set or map came from.
//!
//! A replicated part carries its [`Origin`]: a label of the source keyspace and its dot there. That lets a
//! new link between the same keyspaces recognize the part. A restore or a third cluster gives the part
//! another identity, so a link would add the same amount to a counter again. Such links are refused.

use quorate_proto::v1;
use quorate_proto::v1::link_step_request::{List, Read, Step};
use quorate_proto::v1::link_step_response::Row;
use quorate_types::causal::{Actor, KeyState, Origin};
use quorate_types::stable_hash;

use super::LinkError;
use super::bidirectional::decode_state;
use super::side::{Descriptions, Side, Sides};

/// Maximum number of keys in a sample, and of empty pages that are listed to find them.
const SAMPLE_KEYS_MAX: usize = 256;
const SAMPLE_PAGES_MAX: usize = 64;

/// The labels of the two keyspaces of a link.
#[derive(Clone, Copy, Debug)]
pub(super) struct Labels {
    /// The labels that new origins get.
    pub(super) current: [u64; 2],
    /// The labels of origins that were stored before cluster version 9.
    pub(super) incarnations: [u64; 2],
}

impl Labels {
    /// The first release numbered incarnations from 1 in every cluster, so such a number is qualified with
    /// the cluster's ID.
    pub(super) fn new(described: &Descriptions) -> Labels {
        let label = |it: &v1::LinkStepResponse| {
            if u32::try_from(it.incarnation).is_ok() {
                let parts = [it.cluster_id, it.incarnation].map(u64::to_be_bytes);
                return stable_hash(parts.as_flattened());
            }
            it.incarnation
        };
        Labels {
            current: described.each_ref().map(label),
            incarnations: described.each_ref().map(|it| it.incarnation),
        }
    }

    /// Whether an origin names the keyspace of `side`.
    pub(super) fn is_from(&self, side: usize, origin: &Origin) -> bool {
        let [local, remote] = self.incarnations;
        origin.keyspace == self.current[side]
            || origin.keyspace == self.incarnations[side] && local != remote
    }
}

/// Whether two keyspaces may hold the same amounts under different identities. It is decided from their
/// descriptions and their first keys.
pub(super) async fn may_share_amounts(
    sides: &Sides,
    described: &Descriptions,
) -> Result<bool, LinkError> {
    let Some(local) = sample(&sides[0]).await? else {
        return Ok(false);
    };
    let Some(remote) = sample(&sides[1]).await? else {
        return Ok(false);
    };
    // A recovery changes the label of a keyspace, so the copies of its amounts are no longer recognized.
    if described.iter().any(|it| it.is_recovered) {
        return Ok(true);
    }
    let labels = Labels::new(described);
    let mut is_ambiguous = described.iter().any(|it| it.is_restored);
    for (side, states) in [local, remote].iter().enumerate() {
        for (dot, value) in states.iter().flat_map(KeyState::live) {
            match Origin::split_payload(&value.payload).0 {
                _ if dot.actor == Actor::RESTORE => is_ambiguous = true,
                // These very keyspaces were linked before, so their common amounts have known origins.
                Some(origin) if labels.is_from(1 - side, &origin) => return Ok(false),
                Some(_) => is_ambiguous = true,
                None => {}
            }
        }
    }
    Ok(is_ambiguous)
}

/// Reads the first keys of a keyspace. Returns `None` if it is known to be empty.
async fn sample(side: &Side) -> Result<Option<Vec<KeyState>>, LinkError> {
    let Some(rows) = first_rows(side).await? else { return Ok(None) };
    let positions = rows.into_iter().take(SAMPLE_KEYS_MAX).map(|row| row.position).collect();
    let keys = side.step(Step::Read(Read { positions, accepts_amendments: true })).await?.keys;
    keys.iter().map(decode_state).collect::<Result<_, _>>().map(Some)
}

/// Lists the first keys of a keyspace. Returns `None` if it is known to be empty.
pub(super) async fn first_rows(side: &Side) -> Result<Option<Vec<Row>>, LinkError> {
    let mut list = List::default();
    for _ in 0..SAMPLE_PAGES_MAX {
        let page = side.step(Step::List(list.clone())).await?;
        if !page.rows.is_empty() {
            return Ok(Some(page.rows));
        }
        if page.resume.is_empty() {
            return Ok(None);
        }
        list.start = page.resume;
    }
    Ok(Some(Vec::new()))
}

//! Moves the replicas of a new keyspace to where those of its original are.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_availability::LayoutRange;
use quorate_client::Admin;
use quorate_proto::v1::RangeStatus;

use crate::error::LabError;
use crate::workload::KEYSPACE;

/// Maximum time for all moves. The replicas are empty.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn nodes_of(range: &RangeStatus) -> BTreeSet<u64> {
    range.replicas.iter().map(|replica| replica.node).collect()
}

/// Gives each range the primaries of one of `originals`, and returns those in the order of the ranges.
///
/// # Errors
///
/// [`LabError::NotReady`] if the moves take too long.
pub(super) async fn place_like(
    admin: &Admin,
    originals: &[LayoutRange],
) -> Result<Vec<LayoutRange>, LabError> {
    let begin = Instant::now();
    let mut ranges = admin.ranges(KEYSPACE, false).await.map_err(LabError::Prepare)?;
    let assigned = assign(&Vec::from_iter(ranges.iter().map(nodes_of)), originals);
    let mut problem = String::new();
    loop {
        let mut misplaced = 0;
        for (range, original) in ranges.iter().zip(&assigned) {
            let wanted = BTreeSet::from_iter(original.primaries.iter().map(|node| node.0));
            let current = nodes_of(range);
            misplaced += usize::from(current != wanted);
            // A range has one more replica while it moves.
            if current.len() == wanted.len()
                && let Some((from, to)) =
                    current.difference(&wanted).zip(wanted.difference(&current)).next()
                && let Err(error) = admin.move_range(range.id, *from, *to).await
            {
                problem = format!(": {error}");
            }
        }
        if misplaced == 0 {
            return Ok(assigned);
        }
        if begin.elapsed() > PLACEMENT_TIMEOUT {
            return Err(LabError::NotReady {
                waited_seconds: PLACEMENT_TIMEOUT.as_secs(),
                problem: format!("{misplaced} ranges are not placed like their originals{problem}"),
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        ranges = admin.ranges(KEYSPACE, false).await.map_err(LabError::Prepare)?;
    }
}

/// Pairs each of `ranges` with an original, the closest pairs first, so that few replicas move.
fn assign(ranges: &[BTreeSet<u64>], originals: &[LayoutRange]) -> Vec<LayoutRange> {
    let pairs = (0..ranges.len()).flat_map(|range| (0..originals.len()).map(move |it| (range, it)));
    let mut pairs = Vec::from_iter(pairs);
    pairs.sort_by_cached_key(|&(range, original)| {
        let primaries = originals[original].primaries.iter();
        Reverse(primaries.filter(|node| ranges[range].contains(&node.0)).count())
    });
    let mut assigned = vec![None; ranges.len()];
    for (range, original) in pairs {
        if assigned[range].is_none() && !assigned.contains(&Some(original)) {
            assigned[range] = Some(original);
        }
    }
    assigned.into_iter().flatten().map(|original| originals[original].clone()).collect()
}

//! Finds the keys that differ between two clusters, page by page.
//!
//! Each cluster reads its own keys. An equal page costs one checksum on the wire. For an unequal page, the
//! other cluster also sends a checksum per block, and then the key hashes of the blocks that differ.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::try_join_all;
use quorate_proto::v1::link_step_request::{List, Step, Sum};
use quorate_proto::v1::link_step_response::Row;

use super::LinkError;
use super::side::Sides;

/// The number of keys per block.
const BLOCK_KEYS: usize = 16;

/// The result of comparing one page.
pub(super) struct PageDiff {
    /// The positions that exist on only one side or have different hashes.
    pub(super) differing: Vec<Bytes>,
    /// This cluster's rows in the page.
    pub(super) local_rows: Vec<Row>,
    /// The start of the next page. Empty if this page is the last.
    pub(super) end: Bytes,
    /// The other cluster's time, in microseconds since the epoch.
    pub(super) now: u64,
}

fn checksum(rows: &[Row]) -> u64 {
    rows.iter().fold(0, |checksum, row| checksum.wrapping_add(row.hash))
}

/// Compares the page that begins at `start`.
pub(super) async fn page([local, remote]: &Sides, start: &Bytes) -> Result<PageDiff, LinkError> {
    let list =
        |start: &Bytes, end: &Bytes| Step::List(List { start: start.clone(), end: end.clone() });
    let sums = |ends: Vec<Bytes>| Step::Sum(Sum { start: start.clone(), ends });
    let local_rows = local.step(list(start, &Bytes::new())).await?;
    let mut diff = PageDiff {
        differing: Vec::new(),
        local_rows: local_rows.rows,
        end: local_rows.resume,
        now: 0,
    };
    let mut spans = vec![(start.clone(), diff.end.clone())];
    if diff.local_rows.len() > BLOCK_KEYS {
        let whole = remote.step(sums(vec![diff.end.clone()])).await?;
        diff.now = whole.now;
        if whole.sums == [checksum(&diff.local_rows)] {
            return Ok(diff);
        }
        let firsts = diff.local_rows.iter().step_by(BLOCK_KEYS).skip(1);
        let mut ends: Vec<Bytes> = firsts.map(|row| row.position.clone()).collect();
        ends.push(diff.end.clone());
        let remote_result = remote.step(sums(ends.clone())).await?.sums;
        spans = differing_spans(start, &ends, &diff.local_rows, &remote_result);
    }
    let lists: Vec<_> = spans.iter().map(|(start, end)| remote.step(list(start, end))).collect();
    for ((start, end), remote_result) in spans.iter().zip(try_join_all(lists).await?) {
        // If the other cluster has more keys in this span than fit in a page, this page ends where they stop.
        let is_truncated = !remote_result.resume.is_empty();
        let end = if is_truncated { &remote_result.resume } else { end };
        let is_before = |row: &Row| end.is_empty() || row.position < *end;
        let local_rows =
            diff.local_rows.iter().filter(|row| row.position >= *start && is_before(row));
        diff.differing.extend(differing(local_rows, &remote_result.rows));
        diff.now = diff.now.max(remote_result.now);
        if is_truncated {
            diff.local_rows.retain(is_before);
            diff.end = end.clone();
            break;
        }
    }
    Ok(diff)
}

/// Returns the spans of the blocks whose checksums differ or are missing. Adjacent blocks are merged.
fn differing_spans(
    start: &Bytes,
    ends: &[Bytes],
    local_rows: &[Row],
    remote_result: &[u64],
) -> Vec<(Bytes, Bytes)> {
    let mut spans: Vec<(Bytes, Bytes)> = Vec::new();
    let starts = [start].into_iter().chain(ends);
    for (at, (block, (start, end))) in
        local_rows.chunks(BLOCK_KEYS).zip(starts.zip(ends)).enumerate()
    {
        match spans.last_mut() {
            _ if remote_result.get(at) == Some(&checksum(block)) => {}
            Some(last) if last.1 == *start => last.1 = end.clone(),
            Some(_) | None => spans.push((start.clone(), end.clone())),
        }
    }
    spans
}

/// Returns the positions that are missing from one list or have different hashes in the two.
pub(super) fn differing<'a>(one: impl Iterator<Item = &'a Row>, other: &'a [Row]) -> Vec<Bytes> {
    let mut left: BTreeMap<&Bytes, u64> = one.map(|row| (&row.position, row.hash)).collect();
    for row in other {
        if left.insert(&row.position, row.hash) == Some(row.hash) {
            left.remove(&row.position);
        }
    }
    left.into_keys().cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_blocks_that_differ_are_listed() {
        let at = |number: usize| Bytes::from(format!("{number:03}"));
        let local_rows: Vec<Row> =
            (0..5 * BLOCK_KEYS).map(|number| Row { position: at(number), hash: 1 }).collect();
        let ends = [at(16), at(32), at(48), at(64), Bytes::new()];
        // The checksum of the last block is missing.
        let spans = differing_spans(&Bytes::new(), &ends, &local_rows, &[16, 15, 17, 16]);
        assert_eq!(spans, [(at(16), at(48)), (at(64), Bytes::new())]);
        let remote_result =
            [(1, 1), (2, 7), (90, 1)].map(|(number, hash)| Row { position: at(number), hash });
        assert_eq!(differing(local_rows[..3].iter(), &remote_result), [at(0), at(2), at(90)]);
    }
}

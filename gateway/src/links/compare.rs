//! Finds the keys in which two clusters differ, page by page.
//!
//! Each cluster reads its own keys. What travels is one sum for a page that is equal; for one that is not, a
//! sum for each block of it, and the hashes of the blocks that differ.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::try_join_all;
use quorate_proto::v1::link_step_request::{List, Step, Sum};
use quorate_proto::v1::link_step_response::Row;

use super::LinkError;
use super::side::Sides;

/// Keys of one block.
const BLOCK_KEYS: usize = 16;

/// What one page has come to.
pub(super) struct Compared {
    /// Positions that one side alone has, or each with another hash.
    pub(super) differing: Vec<Bytes>,
    /// What this cluster has in the page.
    pub(super) own: Vec<Row>,
    /// Where the next page begins; empty: this was the last.
    pub(super) end: Bytes,
    /// The other cluster's clock.
    pub(super) now: u64,
}

fn sum(rows: &[Row]) -> u64 {
    rows.iter().fold(0, |sum, row| sum.wrapping_add(row.hash))
}

/// Compares one page, from a position on.
pub(super) async fn page([here, there]: &Sides, start: &Bytes) -> Result<Compared, LinkError> {
    let list = |start: &Bytes, end: &Bytes| {
        Step::List(List {
            start: start.clone(),
            end: end.clone(),
        })
    };
    let sums = |ends: Vec<Bytes>| {
        Step::Sum(Sum {
            start: start.clone(),
            ends,
        })
    };
    let own = here.step(list(start, &Bytes::new())).await?;
    let mut compared = Compared {
        differing: Vec::new(),
        own: own.rows,
        end: own.resume,
        now: 0,
    };
    let mut spans = vec![(start.clone(), compared.end.clone())];
    if compared.own.len() > BLOCK_KEYS {
        let whole = there.step(sums(vec![compared.end.clone()])).await?;
        compared.now = whole.now;
        if whole.sums == [sum(&compared.own)] {
            return Ok(compared);
        }
        let firsts = compared.own.iter().step_by(BLOCK_KEYS).skip(1);
        let mut ends: Vec<Bytes> = firsts.map(|row| row.position.clone()).collect();
        ends.push(compared.end.clone());
        let theirs = there.step(sums(ends.clone())).await?.sums;
        spans = differing_spans(start, &ends, &compared.own, &theirs);
    }
    let lists: Vec<_> = spans
        .iter()
        .map(|(start, end)| there.step(list(start, end)))
        .collect();
    for ((start, end), theirs) in spans.iter().zip(try_join_all(lists).await?) {
        // The other cluster has more there than one page holds: this one ends with that.
        let is_cut = !theirs.resume.is_empty();
        let end = if is_cut { &theirs.resume } else { end };
        let is_before = |row: &Row| end.is_empty() || row.position < *end;
        let own = compared
            .own
            .iter()
            .filter(|row| row.position >= *start && is_before(row));
        compared.differing.extend(differing(own, &theirs.rows));
        compared.now = compared.now.max(theirs.now);
        if is_cut {
            compared.own.retain(is_before);
            compared.end = end.clone();
            break;
        }
    }
    Ok(compared)
}

/// The blocks whose sums differ or are not known, neighbours as one.
fn differing_spans(
    start: &Bytes,
    ends: &[Bytes],
    own: &[Row],
    theirs: &[u64],
) -> Vec<(Bytes, Bytes)> {
    let mut spans: Vec<(Bytes, Bytes)> = Vec::new();
    let starts = [start].into_iter().chain(ends);
    for (at, (block, (start, end))) in own.chunks(BLOCK_KEYS).zip(starts.zip(ends)).enumerate() {
        match spans.last_mut() {
            _ if theirs.get(at) == Some(&sum(block)) => {}
            Some(last) if last.1 == *start => last.1 = end.clone(),
            Some(_) | None => spans.push((start.clone(), end.clone())),
        }
    }
    spans
}

/// The positions of which two lists do not have the same hash.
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
        let own: Vec<Row> = (0..5 * BLOCK_KEYS)
            .map(|number| Row {
                position: at(number),
                hash: 1,
            })
            .collect();
        let ends = [at(16), at(32), at(48), at(64), Bytes::new()];
        // The last sum was not told.
        let spans = differing_spans(&Bytes::new(), &ends, &own, &[16, 15, 17, 16]);
        assert_eq!(spans, [(at(16), at(48)), (at(64), Bytes::new())]);
        let theirs = [(1, 1), (2, 7), (90, 1)].map(|(number, hash)| Row {
            position: at(number),
            hash,
        });
        assert_eq!(differing(own[..3].iter(), &theirs), [at(0), at(2), at(90)]);
    }
}

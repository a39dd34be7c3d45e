//! Orders the rows of an index query by all bytes of their terms.
//!
//! An index stores only the start of a long term, so its entries with the same start, a *run*, are in key order. A page
//! takes rows of a run only after it has read the whole run, and keeps no more of them than it can return. Each page that
//! starts within a run reads that run again.

use bytes::Bytes;
use quorate_proto::query::term_from_wire;
use quorate_proto::v1;
use quorate_types::Revision;
use quorate_types::limits::TERM_STORED_MAX_BYTES;
use quorate_types::query::IndexPlace;

use super::range_rows::{Lookup, term_bytes};
use crate::query::Queries;
use crate::request::budget::{PageBudget, field_bytes};
use crate::request::errors::GatewayError;
use crate::request::response::entry_bytes;
use crate::scan::merge_receipts;
use crate::strong::range_page::{PageLimit, Scan};

/// The length of a stored term that may be truncated, with its type.
const RUN_BYTES: usize = TERM_STORED_MAX_BYTES + 1;
/// In a page token, precedes the rest of a long term. A zero there marks the end of the run.
const WITHIN_RUN: u8 = 1;

/// A row, and its position by its whole term.
struct Row {
    position: IndexPlace,
    entry: v1::KeyValue,
    term: v1::Term,
}

/// The position for a page token that resumes at a row.
fn to_token(IndexPlace { term, key }: IndexPlace) -> IndexPlace {
    match term.split_at_checked(RUN_BYTES) {
        Some((run, rest @ [_, ..])) => {
            IndexPlace { term: [run, &[WITHIN_RUN], rest].concat().into(), key }
        }
        Some(_) | None => IndexPlace { term, key },
    }
}

/// The first position that a page may return, and the position in the index from which it reads.
fn from_token(token: &IndexPlace) -> (IndexPlace, IndexPlace) {
    let run_start = || IndexPlace { term: token.term.slice(..RUN_BYTES), key: Bytes::new() };
    match token.term.split_at_checked(RUN_BYTES) {
        Some((_, [])) => (token.clone(), run_start()),
        Some((run, [WITHIN_RUN, rest @ ..])) => {
            (IndexPlace { term: [run, rest].concat().into(), key: token.key.clone() }, run_start())
        }
        Some(_) | None => (IndexPlace::default(), token.clone()),
    }
}

/// Drops the sorted rows that do not fit in a page. Returns the position of the first.
fn drop_beyond_page(rows: &mut Vec<Row>, mut remaining: PageLimit) -> Option<IndexPlace> {
    let mut budget = PageBudget::default();
    let beyond = rows.iter().position(|Row { entry, term, .. }| {
        let fits =
            !remaining.is_exhausted() && budget.charge(field_bytes(entry) + field_bytes(term));
        remaining.subtract_row(entry_bytes(entry) + term_bytes(term));
        !fits
    })?;
    rows.drain(beyond..).next().map(|row| row.position)
}

impl Queries {
    /// Reads a page of an index query from the position in a token, and returns the position for the next token.
    ///
    /// # Errors
    ///
    /// Those of reading a range.
    pub(crate) async fn ordered_rows(
        &self,
        scan: &Scan<'_>,
        lookup: &Lookup<'_>,
        (from, mut at): (&IndexPlace, Option<Revision>),
        limit: PageLimit,
    ) -> Result<(v1::QueryResponse, Option<IndexPlace>), GatewayError> {
        if lookup.has_one_term() {
            return self.merge_range_rows(scan, lookup, (from, at), limit).await;
        }
        let (first, start) = from_token(from);
        let (mut rows, mut receipts) = (Vec::<Row>::new(), Vec::new());
        let (mut position, mut dropped) = (start.clone(), None::<IndexPlace>);
        let next = loop {
            let (page, next) = self.merge_range_rows(scan, lookup, (&position, at), limit).await?;
            at = Some(Revision(page.at_revision)).filter(|at| !at.is_none());
            receipts.extend(page.receipt);
            for (entry, term) in page.entries.into_iter().zip(page.terms) {
                let encoded = term_from_wire(Some(term.clone()))?.map(|it| it.encode());
                let position =
                    IndexPlace { term: encoded.unwrap_or_default(), key: entry.key.clone() };
                if position >= first && dropped.as_ref().is_none_or(|it| position < *it) {
                    rows.push(Row { position, entry, term });
                }
            }
            rows.sort_by(|left, right| left.position.cmp(&right.position));
            dropped = drop_beyond_page(&mut rows, limit).or(dropped);
            let Some(open) = next.clone().filter(|it| it.term.len() == RUN_BYTES) else {
                break dropped.map(to_token).or(next);
            };
            let run_start = IndexPlace { term: open.term.clone(), key: Bytes::new() };
            let complete = rows.partition_point(|row| row.position < run_start);
            if complete > 0 || rows.is_empty() && open.term != start.term {
                rows.truncate(complete);
                break Some(dropped.filter(|it| *it < run_start).map_or(run_start, to_token));
            }
            position = open;
        };
        let (entries, terms): (Vec<_>, _) =
            rows.into_iter().map(|row| (row.entry, row.term)).unzip();
        let mut receipt = merge_receipts(scan, receipts);
        receipt.siblings = entries.iter().map(|row| row.siblings).sum();
        let (receipt, at_revision) = (Some(receipt), at.unwrap_or_default().0);
        Ok((v1::QueryResponse { entries, terms, receipt, at_revision, ..Default::default() }, next))
    }
}

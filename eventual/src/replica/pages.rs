//! Scans of a `mixed` range's view: the committed state joined with the overlay rows, key by key.
//!
//! Rows are read first, because a row that is trimmed meanwhile is in the committed state, which is read
//! afterwards. A key in neither page is judged by the log's base from before its keys were read; the
//! overlay's clock says nothing about keys without a row.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_storage::engine::{IndexPage, IndexRequest, ScanRequest};
use quorate_types::KeyInterval;
use quorate_types::causal::{Dots, KeyState};

use super::Replica;
use crate::error::EventualError;
use crate::replica::queries::{KeyRead, page_request};
use crate::replica::rows::RowKeys;

/// A page of keys with their states in the view.
#[derive(Default)]
pub(crate) struct ViewPage {
    pub(crate) states: Vec<(Bytes, KeyState)>,
    /// The dots known for every key that is not in the page.
    pub(crate) base: Dots,
    pub(crate) resume: Option<Bytes>,
    /// Whether any of the keys has an overlay row.
    pub(crate) tentative: bool,
}

impl Replica {
    /// A page of the view's entries in an index, by encoded keys.
    pub(crate) fn entries(&self, request: &IndexRequest) -> Result<IndexPage, EventualError> {
        self.check_filled()?;
        let (start, end) = self.rows.records_between(&request.keys.start, &request.keys.end);
        let mut row_request = request.clone();
        row_request.from.key = self.rows.record(&request.from.key);
        row_request.keys = KeyInterval::new(start.clone(), end.clone());
        let mut page = self.table.index_page(&row_request)?;
        for entry in &mut page.entries {
            entry.key = RowKeys::key_of(&entry.key);
        }
        // The resume position may lie among the rows of other ranges, whose order differs from key order.
        if let Some(resume) = &mut page.resume {
            if resume.key >= end {
                resume.term = [&resume.term[..], &[0]].concat().into();
            }
            resume.key = if (&start..&end).contains(&&resume.key) {
                RowKeys::key_of(&resume.key)
            } else {
                request.keys.start.clone()
            };
        }
        let committed = self.committed_state.iter();
        let committed = committed.map(|state| state.entries(self.range, request));
        let committed = committed.collect::<Result<Vec<_>, _>>()?;
        Ok(IndexPage::merge(committed.into_iter().chain([page])))
    }

    /// The view of these sorted keys, until their values reach `bytes_max`.
    pub(crate) fn view_of_keys(
        &self,
        keys: &[Bytes],
        bytes_max: usize,
    ) -> Result<ViewPage, EventualError> {
        let (mut page, mut bytes) = (ViewPage::default(), 0);
        for key in keys {
            if bytes >= bytes_max {
                page.resume = Some(key.clone());
                break;
            }
            let KeyRead { state, has_row, .. } = self.fetch_with_missing(key, &Dots::new())?;
            bytes += state.live().map(|(_, it)| it.payload.len()).sum::<usize>();
            page.tentative |= self.has_log() && has_row;
            page.states.push((key.clone(), state));
        }
        Ok(page)
    }

    /// A page of the view, in ascending or descending key order.
    pub(crate) fn scan_view(
        &self,
        (start, end, reverse): (&Bytes, &Bytes, bool),
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<ViewPage, EventualError> {
        let Some(committed_state) = self.committed_state.as_ref() else {
            return self.scan((start, end, reverse), rows_max, bytes_max);
        };
        self.check_filled()?;
        let request = |keys| ScanRequest { reverse, ..page_request(keys, rows_max, bytes_max) };
        let rows = self.table.scan(&request(self.rows.records_between(start, end)))?;
        let committed = request((start.clone(), end.clone()));
        let committed = committed_state.keys(self.range, &committed)?.unwrap_or_default();
        let row_keys: BTreeSet<Bytes> =
            rows.rows.iter().map(|(row, _)| RowKeys::key_of(row)).collect();
        let resumes = [committed.resume, rows.resume.map(|row| RowKeys::key_of(&row))];
        let resumes = resumes.into_iter().flatten();
        let resume = if reverse { resumes.max() } else { resumes.min() };
        let within = |key: &Bytes| {
            let bound = resume.as_ref();
            bound.is_none_or(|bound| if reverse { key >= bound } else { key < bound })
        };
        let tentative = row_keys.iter().any(&within);
        let mut keys = row_keys;
        keys.extend(committed.keys);
        keys.retain(|key| within(key));
        let states = keys.into_iter().map(|key| {
            let state = self.key_state(&key)?;
            Ok((key, state))
        });
        let mut states = states.collect::<Result<Vec<_>, EventualError>>()?;
        if reverse {
            states.reverse();
        }
        Ok(ViewPage { states, base: committed.base, resume, tentative })
    }
}

//! Pages of a scan in the eventual store, and their receipts.

use bytes::Bytes;
use quorate_cluster::catalog::RangeView;
use quorate_eventual::ScanResult;
use quorate_proto::v1;
use quorate_types::Copies;
use quorate_types::causal::KeyState;

use super::fallback_name;
use crate::causality::row::without_contents;
use crate::causality::row_lease::RowLeases;
use crate::causality::session::describe_missing;
use crate::eventual::EventualPath;
use crate::request::consistency;
use crate::request::errors::GatewayError;
use crate::request::key::KeyRef;
use crate::request::receipt::as_micros;
use crate::request::session_token::SeenWrites as SessionSeen;
use crate::strong::range_page::{Bounds, MORE, PageLimit, Scan};

impl EventualPath {
    /// Reads one page of one range in the eventual store. Pages with only deleted keys are skipped.
    pub(crate) async fn page(
        &self,
        scan: &Scan<'_>,
        range: &RangeView,
        bounds: &Bounds,
        copies: Copies,
        limit: PageLimit,
    ) -> Result<v1::ScanResponse, GatewayError> {
        let mut keys = scan.interval(range, bounds);
        self.causality.advance_for_session(scan.session, range.id);
        loop {
            let page = quorate_eventual::ScanRequest {
                reverse: bounds.reverse,
                ..scan.eventual_request(range, keys.clone(), copies, limit)
            };
            let done = self.eventual_store.scan(page).await;
            let done = done.map_err(|error| self.router.convert_read_error(error, range.id))?;
            let mut entries = Vec::with_capacity(done.rows.len());
            let group = self.node.group(range.id);
            let leases = RowLeases::new(scan.keyspace, group.as_deref());
            for (key, state) in &done.rows {
                let lease = leases.of_values(key, state.live())?;
                let row = self.eventual_row(scan, range, key, state)?;
                entries.extend(row.map(|row| v1::KeyValue { lease, ..row }));
            }
            // Merging replicas with different keys can yield more rows than each was asked for.
            let has_more = scan.truncate(&mut entries, limit) || done.resume.is_some();
            if entries.is_empty()
                && let Some(resume) = done.resume.clone()
            {
                if bounds.reverse {
                    keys.end = resume;
                } else {
                    keys.start = resume;
                }
                continue;
            }
            let mut receipt = self.page_receipt(scan, range, &done);
            receipt.siblings = entries.iter().map(|row| row.siblings).sum();
            return Ok(v1::ScanResponse {
                entries,
                next_page_token: if has_more { Bytes::from_static(MORE) } else { Bytes::new() },
                at_revision: 0,
                receipt: Some(receipt),
                ..v1::ScanResponse::default()
            });
        }
    }

    /// The row of an encoded key; `None`: it has no visible value.
    fn eventual_row(
        &self,
        scan: &Scan<'_>,
        range: &RangeView,
        key: &Bytes,
        state: &KeyState,
    ) -> Result<Option<v1::KeyValue>, GatewayError> {
        let keyspace = scan.keyspace;
        let decoded = quorate_types::decode_key(&keyspace.options.partitioning, key);
        let Some((_, user_key)) = &decoded else {
            return Err(GatewayError::internal("failed to decode a stored key"));
        };
        let key_ref = KeyRef { keyspace, range, user_key, key: key.clone() };
        let row = self.causality.session_view(&key_ref, state, scan.session)?.into_row();
        Ok(if scan.keys_only { row.map(without_contents) } else { row })
    }

    /// The receipt of a page from the eventual store.
    pub(crate) fn page_receipt(
        &self,
        scan: &Scan<'_>,
        range: &RangeView,
        done: &ScanResult,
    ) -> v1::Receipt {
        let rung = consistency::read_rung_to_wire(scan.level);
        let holders = (&done.replicas[..], &[][..]);
        let seen = || SessionSeen::from_context(&done.context);
        let group = self.node.group(range.id);
        v1::Receipt {
            session_token: scan.session.token_after(range.id, seen, group.as_deref()),
            tentative: done.tentative,
            fallback: fallback_name(done.fallback),
            session_missing: describe_missing(&done.missing),
            visible_after_us: done.visible_after.map(as_micros),
            ..self.eventual_receipt(range, rung, holders, &scan.context)
        }
    }
}

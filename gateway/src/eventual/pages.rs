//! Pages of a scan in the eventual store, and their receipts.

use bytes::Bytes;
use quorate_cluster::catalog::RangeView;
use quorate_eventual::{EventualError, ScanResult};
use quorate_proto::v1;
use quorate_types::Copies;
use quorate_types::causal::KeyState;

use super::fallback_name;
use crate::causality::session::describe_missing;
use crate::causality::typed;
use crate::eventual::EventualPath;
use crate::request::consistency;
use crate::request::errors::GatewayError;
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
            for (key, state) in &done.rows {
                entries.extend(self.eventual_row(scan, key, state)?);
            }
            // Merging replicas with different keys can yield more rows than each was asked for.
            let has_more = done.resume.is_some() || entries.len() > limit.rows;
            entries.truncate(limit.rows);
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

    /// A scan row: the first value that a get would return, a counter's sum, or, for other typed keys, only
    /// the key.
    fn eventual_row(
        &self,
        scan: &Scan<'_>,
        key: &Bytes,
        state: &KeyState,
    ) -> Result<Option<v1::KeyValue>, GatewayError> {
        let options = &scan.keyspace.options;
        let decoded = quorate_types::decode_key(&options.partitioning, key);
        let Some((_, user_key)) = decoded else {
            return Err(GatewayError::internal("failed to decode a stored key"));
        };
        let reading =
            quorate_types::causal::evaluate(options.conflict, state, self.node.expiry_clock());
        let reading = reading.map_err(EventualError::from)?;
        let mut row = typed::values(&user_key, &reading).into_iter().next();
        if let Some(row) = &mut row {
            let others = reading.values().len().saturating_sub(1);
            row.siblings = u32::try_from(others).unwrap_or(u32::MAX);
        }
        if row.is_none()
            && let Some(typed) = typed::value(&reading)
        {
            row = Some(v1::KeyValue {
                key: user_key,
                value: typed::row_value(&typed),
                ..v1::KeyValue::default()
            });
        }
        if let Some(row) = row.as_mut().filter(|_| scan.keys_only) {
            row.value = Bytes::new();
        }
        Ok(row)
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

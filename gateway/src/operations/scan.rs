//! Scan: one page of a prefix or an interval. `Scanner::range_page` chooses the path for each rung.

use bytes::Bytes;
use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ReadLevel, Revision, boxed_future};

use crate::operations::Operations;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::ladder::run_ladder;
use crate::request::opaque::Kind;
use crate::request::page_token::{Fingerprint, PageToken};
use crate::request::response::OperationResponse;
use crate::request::validate;
use crate::scan::delimited::{DELIMITER_MAX_BYTES, Delimiter, Listing};
use crate::scan::page_level::EarlierPages;
use crate::scan::{SNAPSHOT_INTERVALS_MAX, bounds_of, merge_receipts};
use crate::strong::range_page::{Bounds, PageLimit, Scan};

impl Operations {
    /// Reads a page of a prefix or an interval.
    ///
    /// # Errors
    ///
    /// `PAGE_TOKEN_MISMATCH`, `REVISION_COLLECTED`, `REVISION_FUTURE`; else see [`GatewayError`].
    #[boxed_future]
    pub(crate) async fn scan(
        &self,
        request: v1::ScanRequest,
        context: Context,
    ) -> Result<v1::ScanResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let (rows, bytes) = validate::page(request.limit, request.bytes_max)?;
        let limit = PageLimit { rows, bytes };
        let full_bounds = Bounds {
            reverse: request.reverse,
            ..bounds_of([&request.prefix, &request.start, &request.end], keyspace)?
        };
        let fingerprint = fingerprint_of(&request, keyspace);
        let (bounds, earlier) = self.resume_bounds(&request, full_bounds, fingerprint)?;
        let revisions = (Revision(request.at_revision), earlier.at);
        let (plan, session, at) =
            self.scanner.plan_paged_read(keyspace, &request.consistency, revisions, &context)?;
        let (session, bounds) = (&session, &bounds);
        let others = &request.snapshot_with[..];
        if others.len() > SNAPSHOT_INTERVALS_MAX {
            let problem = format!("at most {SNAPSHOT_INTERVALS_MAX} intervals are allowed");
            return Err(GatewayError::field("snapshot_with", problem));
        }
        if request.delimiter.len() > DELIMITER_MAX_BYTES {
            let problem = format!("at most {DELIMITER_MAX_BYTES} bytes are allowed");
            return Err(GatewayError::field("delimiter", problem));
        }
        let delimiter = &Delimiter { prefix: &request.prefix, delimiter: &request.delimiter };
        let plan = &plan;
        let mut page = run_ladder(plan, &context, |rung, context| {
            let keys_only = request.keys_only;
            async move {
                let level = earlier.level(plan, rung.level);
                let scan = Scan { keyspace, keys_only, level, session, context };
                if let Some(forwarded) = context.forwarded {
                    return self
                        .scanner
                        .scan_forwarded(&scan, forwarded.range, bounds, at, limit)
                        .await;
                }
                let at = match at {
                    None if !others.is_empty() && level == ReadLevel::Linearizable => {
                        Some(self.scanner.snapshot_with(&scan, bounds, others).await?)
                    }
                    at => at,
                };
                let listing = if delimiter.delimiter.is_empty() {
                    Listing::flat(
                        self.scanner.gather(&scan, bounds, at, earlier, limit).await?,
                        bounds,
                    )
                } else {
                    self.scanner
                        .gather_level(&scan, bounds, delimiter, (at, earlier), limit)
                        .await?
                };
                let rung = earlier.next_rung(plan, level);
                Ok(self.build_page(&scan, fingerprint, rung, listing))
            }
        })
        .await?;
        earlier.correct_receipt(page.receipt(), plan, Revision(request.at_revision));
        page.keyspace_incarnation = keyspace.incarnation.max(1);
        let restore = keyspace.restore.as_ref();
        page.is_restored = restore.is_some_and(|restore| restore.includes(&request.prefix))
            || !keyspace.recovered_at().is_none();
        Ok(page)
    }

    /// The bounds and snapshot of a later page.
    fn resume_bounds(
        &self,
        request: &v1::ScanRequest,
        full_bounds: Bounds,
        fingerprint: u64,
    ) -> Result<(Bounds, EarlierPages), GatewayError> {
        if request.page_token.is_empty() {
            return Ok((full_bounds, EarlierPages::default()));
        }
        let token = PageToken::decode(Kind::Scan, self.cluster, fingerprint, &request.page_token)?;
        let earlier = EarlierPages::from(&token);
        // The token is untrusted input: it must not reach beyond the request's own bounds.
        let bounds = if full_bounds.reverse {
            // An empty end means unbounded.
            let is_below = full_bounds.end.is_empty() || token.key < full_bounds.end;
            let is_within = !token.key.is_empty() && is_below;
            Bounds { end: if is_within { token.key } else { full_bounds.end }, ..full_bounds }
        } else {
            Bounds { start: token.key.max(full_bounds.start), ..full_bounds }
        };
        Ok((bounds, earlier))
    }

    fn build_page(
        &self,
        scan: &Scan<'_>,
        fingerprint: u64,
        rung: u16,
        listing: Listing,
    ) -> v1::ScanResponse {
        let Listing { rows: mut page_rows, prefixes, rest } = listing;
        let next_page_token = rest.map_or_else(Bytes::new, |next| {
            let key = if next.reverse { next.end } else { next.start };
            let token = PageToken { fingerprint, at: page_rows.at, bucket: rung, key };
            token.encode(Kind::Scan, self.cluster)
        });
        if is_planted(Bug::LoseBorderRow) && page_rows.has_more {
            page_rows.entries.pop();
        }
        v1::ScanResponse {
            next_page_token,
            at_revision: page_rows.at.0,
            receipt: Some(merge_receipts(scan, page_rows.receipts)),
            entries: page_rows.entries,
            prefixes,
            ..v1::ScanResponse::default()
        }
    }
}

/// Hashes the parameters that must be the same on every page. The page size may change.
fn fingerprint_of(request: &v1::ScanRequest, keyspace: &KeyspaceView) -> u64 {
    let fingerprint = Fingerprint::for_keyspace(keyspace)
        .bytes(&request.prefix)
        .bytes(&request.start)
        .bytes(&request.end)
        .number(u64::from(request.reverse))
        .number(u64::from(request.keys_only))
        .number(request.at_revision)
        .levels(request.consistency.as_ref());
    // An empty delimiter is omitted, so that stored tokens stay valid.
    if request.delimiter.is_empty() { fingerprint } else { fingerprint.bytes(&request.delimiter) }
        .finish()
}

//! Aggregate: one page of groups, computed at a scan's levels.

use prost::Message;
use quorate_proto::internal::{KeySpan, KeySpans};
use quorate_proto::v1;
use quorate_types::{ConflictPolicy, Revision, boxed_future};

use crate::operations::Operations;
use crate::query::aggregate::{Aggregation, fingerprint_of};
use crate::query::forwarded_range;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::ladder::run_ladder;
use crate::request::opaque::Kind;
use crate::request::page_token::PageToken;
use crate::request::response::OperationResponse;
use crate::request::secret_marks::has_secrets_between;
use crate::scan::bounds_of;
use crate::strong::range_page::Scan;

impl Operations {
    /// Returns one page of the aggregate over a prefix or an interval.
    ///
    /// # Errors
    ///
    /// As [`Operations::scan`].
    #[boxed_future]
    pub(crate) async fn aggregate(
        &self,
        request: v1::AggregateRequest,
        context: Context,
    ) -> Result<v1::AggregateResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let aggregation = &Aggregation::from_request(&request)?;
        let bounds = &bounds_of([&request.prefix, &request.start, &request.end], keyspace)?;
        if aggregation.reads_values()
            && has_secrets_between(&keyspace.options, &bounds.start, &bounds.end)
        {
            let problem =
                "covers secrets, whose values replicas cannot read; exclude them, or use a scan";
            return Err(GatewayError::field("prefix", problem));
        }
        let policy = keyspace.options.conflict;
        if aggregation.reads_values() && matches!(policy, ConflictPolicy::Set | ConflictPolicy::Map)
        {
            let problem = format!(
                "has conflict policy {policy}, whose values expressions cannot read; use a scan"
            );
            return Err(GatewayError::field("keyspace", problem));
        }
        let fingerprint = fingerprint_of(&request, keyspace);
        let (spans, earlier) =
            self.queries.remaining_spans(keyspace, &request.page_token, fingerprint)?;
        let revisions = (Revision(request.at_revision), earlier.at);
        let (plan, session, at) =
            self.scanner.plan_paged_read(keyspace, &request.consistency, revisions, &context)?;
        let (session, spans) = (&session, &spans);
        let plan = &plan;
        let mut page = run_ladder(plan, &context, |rung, context| async move {
            let scan = Scan {
                keyspace,
                keys_only: !aggregation.reads_values(),
                level: earlier.level(plan, rung.level),
                session,
                context,
            };
            if let Some(range) = forwarded_range(&scan)? {
                return self
                    .queries
                    .aggregate_piece(&scan, aggregation, (range, bounds.clone()), at)
                    .await;
            }
            let (mut page, left) =
                self.queries.aggregate_page(&scan, aggregation, (bounds, spans), at).await?;
            page.at_revision = earlier.reported_snapshot(Revision(page.at_revision)).0;
            let spans: Vec<KeySpan> = left.into_iter().map(KeySpan::from).collect();
            if !spans.is_empty() {
                let token = PageToken {
                    fingerprint,
                    at: Revision(page.at_revision),
                    bucket: earlier.next_rung(plan, rung.level),
                    key: KeySpans { spans }.encode_to_vec().into(),
                };
                page.next_page_token = token.encode(Kind::Aggregate, self.cluster);
            }
            Ok(page)
        })
        .await?;
        earlier.correct_receipt(page.receipt(), plan, Revision(request.at_revision));
        Ok(page)
    }
}

//! Query: one page of an index lookup. `Queries::range_rows` chooses the path for each rung.

use quorate_cluster::catalog::KeyspaceView;
use quorate_cluster::indexes::IndexView;
use quorate_proto::v1;
use quorate_types::{Revision, boxed_future};

use crate::operations::Operations;
use crate::query::by_index::{fingerprint_of, ready_index, spans_of};
use crate::query::forwarded_range;
use crate::query::lowercase::fold_terms;
use crate::query::range_rows::Lookup;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::ladder::run_ladder;
use crate::request::page_token::PageToken;
use crate::request::response::OperationResponse;
use crate::request::validate;
use crate::scan::bounds_of;
use crate::strong::range_page::{PageLimit, Scan};

impl Operations {
    /// Reads a page of the keys that an index lists under the requested terms.
    ///
    /// # Errors
    ///
    /// `INDEX_NOT_FOUND`, `INDEX_BUILDING`; else as [`Operations::scan`].
    #[boxed_future]
    pub(crate) async fn query(
        &self,
        request: v1::QueryRequest,
        context: Context,
    ) -> Result<v1::QueryResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let index = ready_index(keyspace, &request, &context)?;
        self.query_index(keyspace, index, &request, context).await
    }

    /// Like `query`, for an index in any state.
    #[boxed_future]
    pub(crate) async fn query_index(
        &self,
        keyspace: &KeyspaceView,
        index: &IndexView,
        request: &v1::QueryRequest,
        context: Context,
    ) -> Result<v1::QueryResponse, GatewayError> {
        let (rows, bytes) = validate::page(request.limit, request.bytes_max)?;
        let limit = PageLimit { rows, bytes };
        let bounds = bounds_of([&request.prefix, &request.start, &request.end], keyspace)?;
        let spans = fold_terms(spans_of(request)?, &index.descriptor.on);
        let lookup = &Lookup::new(index, spans, bounds, request.first_values);
        let fingerprint = fingerprint_of(request, keyspace, index);
        let (from, earlier) = self.queries.start_position(request, fingerprint, &context)?;
        let revisions = (Revision(request.at_revision), earlier.at);
        let (plan, session, at) =
            self.scanner.plan_paged_read(keyspace, &request.consistency, revisions, &context)?;
        let (session, from) = (&session, &from);
        let plan = &plan;
        let mut page = run_ladder(plan, &context, |rung, context| async move {
            let scan = Scan {
                keyspace,
                keys_only: request.keys_only,
                level: earlier.level(plan, rung.level),
                session,
                context,
            };
            if let Some(range) = forwarded_range(&scan)? {
                return self.queries.range_rows(&scan, lookup, range, (from, at), limit).await;
            }
            let (mut page, next) =
                self.queries.ordered_rows(&scan, lookup, (from, at), limit).await?;
            page.at_revision = earlier.reported_snapshot(Revision(page.at_revision)).0;
            if let Some(next) = next {
                let token = PageToken {
                    fingerprint,
                    at: Revision(page.at_revision),
                    bucket: earlier.next_rung(plan, rung.level),
                    key: next.encode(),
                };
                let encoded =
                    self.queries.encode_query_token(request, token, scan.context.deadline);
                page.next_page_token = encoded.await?;
            }
            Ok(page)
        })
        .await?;
        earlier.correct_receipt(page.receipt(), plan, Revision(request.at_revision));
        Ok(page)
    }
}

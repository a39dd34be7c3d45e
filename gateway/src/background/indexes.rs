//! Advances indexes through their states. It runs on the leader of the meta range. All durable state is in
//! the catalog, so another node resumes the work if that leader fails.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_cluster::catalog::KeyspaceView;
use quorate_cluster::indexes::{IndexView, State, with_state, with_unique_indexes_checking};
use quorate_proto::internal::Catalog;
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::query::{span_to_wire, term_from_wire};
use quorate_proto::v1;
use quorate_raft::RaftNode;
use quorate_types::RangeId;
use quorate_types::limits::{TERM_STORED_MAX_BYTES, TIMEOUT_DEFAULT};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::query::{Term, TermSpan};
use tokio::time::Instant;

use crate::catalog_changes::change_catalog;
use crate::health::reports::{index_reports, with_progress};
use crate::operations::Operations;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::routing::RANGE_CONCURRENCY_MAX;
use crate::strong::StrongPath;
use crate::strong::unique::{format_term, guards};

/// The interval between checks of unfinished indexes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of index entries per page in the search for duplicates.
const PAGE_ENTRIES: u32 = 2_000;

/// For each search, the term below which no duplicates were found.
type SearchProgress = BTreeMap<SearchId, Term>;

/// Identifies a search for duplicates. A recovery starts a new one, because deleted keys may have returned.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SearchId {
    index: u64,
    checked_from: u64,
}

impl From<&IndexView> for SearchId {
    fn from(index: &IndexView) -> SearchId {
        SearchId { index: index.engine_index.id, checked_from: index.checked_from }
    }
}

/// Advances indexes until the gateway is dropped.
pub(crate) async fn run(index_builder: Weak<IndexBuilder>) {
    let Some(mut catalogs) = index_builder.upgrade().map(|it| it.node.watch_catalog()) else {
        return;
    };
    let mut progress = SearchProgress::new();
    loop {
        let unfinished = catalogs.wait_for(|it| it.indexes().any(|(_, it)| it.is_unfinished()));
        let Ok(catalog) = unfinished.await.map(|catalog| catalog.clone()) else {
            return;
        };
        let Some(index_builder) = index_builder.upgrade() else {
            return;
        };
        let meta = index_builder.node.group(RangeId::META);
        if meta.is_some_and(|meta| meta.is_leader()) {
            let open: Vec<_> = catalog.indexes().filter(|(it, _)| !it.is_closed()).collect();
            for (keyspace, index) in open {
                if let Err(error) =
                    index_builder.advance_index(keyspace, index, &mut progress).await
                {
                    tracing::debug!(index = index.descriptor.name, %error, "failed to advance index; will retry");
                }
            }
        }
        drop(index_builder);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Advances indexes through their states.
pub(crate) struct IndexBuilder {
    node: RaftNode,
    strong: Arc<StrongPath>,
    operations: Arc<Operations>,
}

impl IndexBuilder {
    pub(crate) fn new(
        node: RaftNode,
        strong: Arc<StrongPath>,
        operations: Arc<Operations>,
    ) -> IndexBuilder {
        IndexBuilder { node, strong, operations }
    }

    /// Makes all ranges of a restored keyspace check writes against its unique indexes, before the keyspace
    /// opens. The search for duplicates among the restored keys follows once it is open.
    ///
    /// # Errors
    ///
    /// The catalog or a range cannot be changed in time. The call is safe to repeat.
    pub(crate) async fn enforce_unique_indexes(
        &self,
        keyspace: &KeyspaceView,
        deadline: Instant,
    ) -> Result<(), GatewayError> {
        if keyspace.indexes.iter().all(|it| !it.descriptor.unique)
            || is_planted(Bug::RestoreOpensEarly)
        {
            return Ok(());
        }
        let change = |base: &Catalog| Ok(with_unique_indexes_checking(base, keyspace.id));
        let changed = change_catalog(&self.node, deadline, &keyspace.name, &change);
        // No write is in flight, so the last guard is enough.
        let [_, guard] = guards(changed.await?.epoch());
        self.guard_all(keyspace, Step::Guard(guard)).await
    }

    /// Moves an index to its next state, if it is ready for that.
    async fn advance_index(
        &self,
        keyspace: &KeyspaceView,
        index: &IndexView,
        progress: &mut SearchProgress,
    ) -> Result<(), GatewayError> {
        let (state, problem) = match index.descriptor.state() {
            State::Building => {
                let info = with_progress(index, &index_reports(&self.node).await);
                match (info.nodes_done == info.nodes, info.unique) {
                    (false, _) => return Ok(()),
                    (true, false) => (State::Ready, String::new()),
                    (true, true) => (State::Checking, String::new()),
                }
            }
            State::Checking => {
                for guard in guards(index.checked_from) {
                    self.guard_all(keyspace, Step::Guard(guard)).await?;
                }
                // The search needs history. Earlier releases let a keyspace drop it after the search.
                let found = if keyspace.options.history.is_zero() && keyspace.restore.is_some() {
                    None
                } else {
                    self.find_duplicate(keyspace, index, progress).await?
                };
                progress.retain(|search, _| search.index != index.engine_index.id);
                found.map_or((State::Ready, String::new()), |problem| (State::Failed, problem))
            }
            State::Ready | State::Failed | State::Unspecified => return Ok(()),
        };
        let change = |base: &Catalog| with_state(base, index, state, &problem);
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        change_catalog(&self.node, deadline, &keyspace.name, &change).await.map(drop)
    }

    async fn guard_all(&self, keyspace: &KeyspaceView, step: Step) -> Result<(), GatewayError> {
        let mut requests = Vec::with_capacity(keyspace.ranges.len());
        for range in &keyspace.ranges {
            let step = &step;
            requests.push(async move {
                self.strong.run_step(range, step, Instant::now() + TIMEOUT_DEFAULT).await
            });
        }
        let responses = stream::iter(requests).buffer_unordered(RANGE_CONCURRENCY_MAX);
        responses.try_for_each(|_| std::future::ready(Ok(()))).await
    }

    /// Searches for two keys with the same term, and describes the first such pair. No new duplicates can be
    /// written at this stage, so an interrupted search resumes on a later snapshot.
    async fn find_duplicate(
        &self,
        keyspace: &KeyspaceView,
        index: &IndexView,
        progress: &mut SearchProgress,
    ) -> Result<Option<String>, GatewayError> {
        let from = progress.get(&SearchId::from(index)).cloned();
        let texts = matches!(from, Some(Term::Integer(_) | Term::Real(_))).then(|| Term::text(""));
        let spans = [from].into_iter().chain(texts.map(Some));
        let mut request = v1::QueryRequest {
            terms: spans.map(|from| span_to_wire(TermSpan { from, to: None })).collect(),
            keys_only: true,
            limit: PAGE_ENTRIES,
            ..v1::QueryRequest::default()
        };
        // `keys` maps full terms to keys, for the current run of terms that share the stored form `stored`.
        let (mut stored, mut keys) = (Bytes::new(), BTreeMap::new());
        loop {
            let context = Context::new(Instant::now(), Instant::now() + TIMEOUT_DEFAULT);
            let page = self.operations.query_index(keyspace, index, &request, context).await?;
            for (row, term) in page.entries.into_iter().zip(page.terms) {
                let Some(term) = term_from_wire(Some(term))? else {
                    continue;
                };
                if std::mem::replace(&mut stored, term.stored()) != stored {
                    keys.clear();
                    progress.insert(SearchId::from(index), lowest_equivalent_term(&term));
                }
                if let Some(other) = keys.insert(term.encode(), row.key.clone()) {
                    let (one, other, term) =
                        (other.escape_ascii(), row.key.escape_ascii(), format_term(&term));
                    return Ok(Some(format!("keys `{one}` and `{other}` both have {term}")));
                }
            }
            if page.next_page_token.is_empty() {
                return Ok(None);
            }
            request.page_token = page.next_page_token;
        }
    }
}

/// Returns the lowest term whose stored (possibly truncated) form equals that of `term`.
fn lowest_equivalent_term(term: &Term) -> Term {
    match term {
        Term::Text(text) => Term::text(&text[..text.len().min(TERM_STORED_MAX_BYTES)]),
        Term::Integer(_) | Term::Real(_) => term.clone(),
    }
}

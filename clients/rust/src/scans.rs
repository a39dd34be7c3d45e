//! Scans: page by page, or as a stream over pages at one revision.

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt, TryStreamExt};
use quorate_proto::v1;
use quorate_types::Revision;

use crate::attempts::CallOptions;
use crate::client::Client;
use crate::error::ClientError;
use crate::options::ScanOptions;
use crate::request::{Request, Response};
use crate::response::{Entry, ScanPage};

/// One page of [`Client::list`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// The keys of the level, and the token for the next page.
    pub page: ScanPage,
    /// The sub-prefixes, including the delimiter, in the scan's order.
    pub prefixes: Vec<Bytes>,
}

impl Client {
    /// Reads one page of a scan.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn scan(&self, options: ScanOptions) -> Result<ScanPage, ClientError> {
        self.scan_in_snapshot_with(options, Vec::new()).await
    }

    /// Reads the first page of a linearizable scan, at a revision that is also a linearizable snapshot of
    /// `others`: read them at [`ScanPage::at`]. At other levels `others` has no effect.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]. `others` has at most 256 intervals, of readable keyspaces with history.
    pub async fn scan_in_snapshot_with(
        &self,
        options: ScanOptions,
        others: Vec<v1::KeyspaceInterval>,
    ) -> Result<ScanPage, ClientError> {
        self.scan_response(options, others).await.map(ScanPage::from)
    }

    /// Identifies the keyspace. The number differs in another cluster, and after the keyspace is recreated, restored
    /// or recovered. `None` if the node does not report it. Requires permission to read `prefix`.
    ///
    /// # Errors
    ///
    /// Those of [`Client::scan`].
    pub async fn keyspace_incarnation(&self, prefix: Bytes) -> Result<Option<u64>, ClientError> {
        let options = ScanOptions { keys_only: true, limit: 1, ..ScanOptions::prefix(prefix) };
        let incarnation = self.scan_response(options, Vec::new()).await?.keyspace_incarnation;
        Ok((incarnation != 0).then_some(incarnation))
    }

    pub(crate) async fn scan_response(
        &self,
        options: ScanOptions,
        others: Vec<v1::KeyspaceInterval>,
    ) -> Result<v1::ScanResponse, ClientError> {
        self.run_scan(options, others, Bytes::new()).await
    }

    /// Reads one page of the level below the prefix: its keys, and the sub-prefixes that end with `delimiter`, whose
    /// keys are skipped. A page may be short although more follow.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]. The delimiter has at most 16 bytes.
    pub async fn list(
        &self,
        options: ScanOptions,
        delimiter: impl Into<Bytes>,
    ) -> Result<Listing, ClientError> {
        let mut response = self.run_scan(options, Vec::new(), delimiter.into()).await?;
        Ok(Listing { prefixes: std::mem::take(&mut response.prefixes), page: response.into() })
    }

    async fn run_scan(
        &self,
        options: ScanOptions,
        others: Vec<v1::KeyspaceInterval>,
        delimiter: Bytes,
    ) -> Result<v1::ScanResponse, ClientError> {
        let request = Request::Scan(v1::ScanRequest {
            delimiter,
            keyspace: self.keyspace.to_string(),
            prefix: options.prefix,
            start: options.start,
            end: options.end,
            reverse: options.reverse,
            keys_only: options.keys_only,
            limit: options.limit,
            bytes_max: options.bytes_max,
            at_revision: options.read.at.unwrap_or(Revision::ZERO).0,
            page_token: options.page_token,
            consistency: options.read.consistency()?,
            snapshot_with: others,
        });
        match self.run(request, CallOptions::read(options.read.timeout)).await? {
            Response::Scan(response) => Ok(response),
            _ => Err(ClientError::malformed("a scan response")),
        }
    }

    /// Streams all pages of a scan, fetching each on demand. All pages are from one snapshot, whose
    /// revision the first page determines.
    pub fn scan_pages(
        &self,
        options: ScanOptions,
    ) -> impl Stream<Item = Result<ScanPage, ClientError>> + Send + 'static {
        let client = self.clone();
        stream::try_unfold(Some(options), move |options| {
            let client = client.clone();
            async move {
                let Some(options) = options else {
                    return Ok(None);
                };
                let page = client.scan(options.clone()).await?;
                let next = next_page(options, &page.next_page_token);
                Ok(Some((page, next)))
            }
        })
    }

    /// Streams all entries of a scan, across pages, at one revision.
    pub fn scan_all(
        &self,
        options: ScanOptions,
    ) -> impl Stream<Item = Result<Entry, ClientError>> + Send + 'static {
        self.scan_pages(options).map_ok(|page| stream::iter(page.entries).map(Ok)).try_flatten()
    }
}

/// The options for the next page, or `None` after the last page.
fn next_page(options: ScanOptions, page_token: &Bytes) -> Option<ScanOptions> {
    (!page_token.is_empty()).then(|| ScanOptions { page_token: page_token.clone(), ..options })
}

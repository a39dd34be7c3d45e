//! The page tokens of index queries.
//!
//! An index orders the entries of all keys by term, so a page can end at an entry outside the query's key
//! bounds, which the client may have no permission to read. With access control enabled, the position in the
//! token of a bounded query is therefore encrypted, with a key from the catalog that all nodes share.

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::boxed_future;
use quorate_types::query::IndexPlace;
use tokio::time::Instant;

use crate::query::Queries;
use crate::request::errors::GatewayError;
use crate::request::opaque::{self, Kind};
use crate::request::page_token::PageToken;
use crate::scan::page_level::EarlierPages;

impl Queries {
    /// Encodes the token for the next page of `request`.
    ///
    /// # Errors
    ///
    /// `NO_MAJORITY` if the cluster has no key yet and the catalog cannot be changed.
    #[boxed_future]
    pub(crate) async fn encode_query_token(
        &self,
        request: &v1::QueryRequest,
        mut token: PageToken,
        deadline: Instant,
    ) -> Result<Bytes, GatewayError> {
        let catalog = self.node.catalog();
        let is_bounded =
            !(request.prefix.is_empty() && request.start.is_empty() && request.end.is_empty());
        if !is_bounded || !catalog.access().is_enabled() {
            return Ok(token.encode(Kind::Query, self.cluster));
        }
        token.key = self.scanner.encrypt_position(&token.key, deadline).await?;
        Ok(token.encode(Kind::EncryptedQuery, self.cluster))
    }

    /// Returns the position in a token, encrypted or not, and the snapshot revision of the earlier pages.
    ///
    /// # Errors
    ///
    /// `PAGE_TOKEN_MISMATCH`, or `NO_MAJORITY` if this node fails to learn the key.
    pub(super) fn decode_query_token(
        &self,
        sealed: &Bytes,
        fingerprint: u64,
    ) -> Result<(IndexPlace, EarlierPages), GatewayError> {
        let malformed = || GatewayError::PageToken { problem: "malformed token" };
        let is_encrypted = opaque::has_kind(sealed, Kind::EncryptedQuery);
        let kind = if is_encrypted { Kind::EncryptedQuery } else { Kind::Query };
        let mut token = PageToken::decode(kind, self.cluster, fingerprint, sealed)?;
        if is_encrypted {
            token.key = self.scanner.decrypt_position(&token.key)?;
        }
        let position = IndexPlace::decode(&token.key).ok_or_else(malformed)?;
        Ok((position, EarlierPages::from(&token)))
    }
}

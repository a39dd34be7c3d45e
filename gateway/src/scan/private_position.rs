//! Encrypts a position in a page token that its client must not read, with a key from the catalog.

use bytes::Bytes;
use quorate_cluster::access::change::with_session_key;
use quorate_cluster::catalog::next_epoch;
use quorate_types::RangeId;
use tokio::time::Instant;

use crate::random::random_bytes;
use crate::request::errors::GatewayError;
use crate::request::opaque;
use crate::scan::Scanner;

/// The error of a node that cannot obtain the key. The client may retry.
fn key_unavailable() -> GatewayError {
    GatewayError::NoMajority { range: RangeId::META, missing: Vec::new() }
}

impl Scanner {
    /// Fails with `NO_MAJORITY` if the cluster has no key yet and the catalog cannot be changed.
    pub(crate) async fn encrypt_position(
        &self,
        position: &[u8],
        deadline: Instant,
    ) -> Result<Bytes, GatewayError> {
        let catalog = self.node.catalog();
        let mut secret = catalog.access().session_key().clone();
        if secret.is_empty() {
            // An old catalog has the key only if a user has had a password.
            let random = random_bytes::<32>(&self.node);
            let updated = self
                .node
                .update_catalog(deadline, |base| Ok(with_session_key(next_epoch(base), &random)));
            let updated = updated.await.map_err(|_| key_unavailable())?;
            secret = updated.access().session_key().clone();
        }
        Ok(opaque::encrypt(&secret, random_bytes(&self.node), position))
    }

    /// Fails with `PAGE_TOKEN_MISMATCH`.
    pub(crate) fn decrypt_position(&self, encrypted: &[u8]) -> Result<Bytes, GatewayError> {
        let catalog = self.node.catalog();
        let secret = catalog.access().session_key();
        if secret.is_empty() {
            return Err(GatewayError::PageTokenOfOtherRequest);
        }
        opaque::decrypt(secret, encrypted)
            .ok_or(GatewayError::PageToken { problem: "malformed token" })
    }
}

//! Has the nodes compute the digests of all keyspaces with a log at the revision of one pass.
//!
//! The scan advances page by page, so that a continuous backup can run it between its later passes.

use std::collections::BTreeMap;

use quorate_proto::v1::{
    ContentDigest, KeyspaceRef, ReadRowsRequest, RowCursor, SavedCatalog, SavedPage,
};
use quorate_types::Mode;

use crate::BackupError;
use crate::cluster::keyspace_options;

/// The progress of a scan.
pub(crate) struct DigestScan {
    /// The revision that is scanned.
    pub(crate) through: u64,
    /// The digests of the finished keyspaces, by incarnation.
    pub(crate) digests: BTreeMap<u64, ContentDigest>,
    /// The unfinished keyspaces. `cursor` and `partial` belong to the last one.
    remaining: Vec<KeyspaceRef>,
    cursor: RowCursor,
    partial: ContentDigest,
}

impl DigestScan {
    /// Fails if the options of a keyspace are invalid.
    pub(crate) fn new(catalog: &SavedCatalog, through: u64) -> Result<DigestScan, BackupError> {
        let mut remaining = Vec::new();
        for keyspace in &catalog.keyspaces {
            if keyspace_options(keyspace)?.mode != Mode::Eventual {
                remaining.push(KeyspaceRef {
                    name: keyspace.name.clone(),
                    incarnation: keyspace.incarnation,
                });
            }
        }
        Ok(DigestScan {
            through,
            digests: BTreeMap::new(),
            remaining,
            cursor: RowCursor::default(),
            partial: ContentDigest::default(),
        })
    }

    /// The request for the next page, or `None` once the scan has finished.
    pub(crate) fn next_request(&self) -> Option<ReadRowsRequest> {
        Some(ReadRowsRequest {
            keyspace: Some(self.remaining.last()?.clone()),
            from: Some(self.cursor.clone()),
            through: self.through,
            digest_only: true,
            ..ReadRowsRequest::default()
        })
    }

    /// Adds the response to [`Self::next_request`].
    pub(crate) fn add_page(&mut self, page: SavedPage) {
        self.partial.merge_with(page.digest.unwrap_or_default());
        if let Some(next) = page.next {
            self.cursor = next;
        } else if let Some(keyspace) = self.remaining.last() {
            self.digests.insert(keyspace.incarnation, self.partial);
            self.skip_keyspace();
        }
    }

    /// Continues with the next keyspace.
    pub(crate) fn skip_keyspace(&mut self) {
        self.remaining.pop();
        (self.cursor, self.partial) = Default::default();
    }
}

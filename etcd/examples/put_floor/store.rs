//! Stores puts with their history in redb, through Quorate's storage engine.

use std::io;
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use quorate_proto::etcd::etcdserverpb::PutRequest;
use quorate_storage::disk::RealDisk;
use quorate_storage::engine::{
    Change, Engine, EngineError, EngineOptions, Position, RangeTable, Version,
};
use quorate_types::Author;

/// One range that holds all keys.
pub struct Store {
    table: RangeTable,
    revision: u64,
}

impl Store {
    /// Creates an empty store in `dir`.
    pub fn create(dir: &Path) -> Result<Store, EngineError> {
        let engine = Engine::open(RealDisk::shared(), dir, EngineOptions::default())?;
        engine.upgrade_format();
        let table = engine.open_range(1, Default::default())?;
        Ok(Store { table, revision: 0 })
    }

    /// Applies a batch of length-delimited puts, and starts a flush if one is due.
    pub fn apply(&mut self, mut batch: Bytes) -> io::Result<()> {
        let mut changes = Vec::new();
        while !batch.is_empty() {
            let put = PutRequest::decode_length_delimited(&mut batch)?;
            self.revision += 1;
            let version = Version {
                revision: self.revision,
                expiry: None,
                value: put.value,
                causal: None,
            };
            changes.push(Change::Put {
                key: put.key,
                version,
                author: Author::NONE,
            });
        }
        let index = self.revision;
        self.table.apply(Position { term: 1, index }, changes);
        if self.table.wants_flush() {
            self.table.freeze(Vec::new());
        }
        Ok(())
    }
}

//! Range snapshots: an engine export on the sender, a spool file on the receiver.
//!
//! Snapshots are created on demand and not retained. Log compaction relies on the engine's durable position
//! instead.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use quorate_storage::disk::{Disk, DiskFile, OpenMode};
use quorate_storage::engine::{EngineError, Export, Position, RangeTable};
use tracing_mutex::parkinglot::Mutex;

/// Size of the length prefix of each spooled chunk.
const LENGTH_BYTES: u64 = 4;
/// Maximum size of a valid chunk.
const CHUNK_BYTES_MAX: usize = 8 << 20;

/// The snapshot handle that openraft passes around.
#[derive(Clone, Debug)]
pub enum SnapshotData {
    /// To be sent: a consistent view of this node's engine.
    Outgoing(Arc<Outgoing>),
    /// Received, complete, not yet installed.
    Incoming(Arc<Spool>),
    /// The range was split or merged, so there is nothing to send. Its successors have their own snapshots.
    Ended,
}

/// An error in sending or receiving a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The spool file failed.
    #[error("failed to access snapshot spool file: {0}")]
    Spool(#[from] std::io::Error),
    /// The range has ended.
    #[error("the range was split or merged; lagging replicas catch up from its successors")]
    Ended,
    /// A received snapshot cannot be forwarded.
    #[error("cannot send an incoming snapshot")]
    NotOutgoing,
    /// A further chunk was requested after the export was released.
    #[error("the snapshot was released while its receiver was silent")]
    Released,
    /// A chunk was requested out of order.
    #[error("snapshot chunk {requested} requested out of order, expected chunk {expected}")]
    OutOfOrder {
        /// The requested chunk number.
        requested: u64,
        /// The next available chunk number.
        expected: u64,
    },
}

impl SnapshotData {
    /// Returns the export of an outgoing snapshot.
    pub(crate) fn export(&self) -> Result<Arc<Outgoing>, SnapshotError> {
        match self {
            SnapshotData::Outgoing(outgoing) => Ok(outgoing.clone()),
            SnapshotData::Incoming(_) => Err(SnapshotError::NotOutgoing),
            SnapshotData::Ended => Err(SnapshotError::Ended),
        }
    }

    /// Exports a table's durable state for sending.
    pub(crate) fn from_table(
        table: &RangeTable,
        position: Position,
    ) -> Result<SnapshotData, EngineError> {
        match table.export() {
            Ok(export) => Ok(SnapshotData::Outgoing(Arc::new(Outgoing::new(position, export)))),
            Err(EngineError::Ended { .. }) => Ok(SnapshotData::Ended),
            Err(error) => Err(error),
        }
    }
}

/// An export with a cursor over its chunks. The most recent chunk can be requested again.
pub struct Outgoing {
    position: Position,
    id: String,
    state: Mutex<OutgoingState>,
}

struct OutgoingState {
    /// Pins old engine pages. `None` after the last chunk, and after [`Outgoing::release`].
    export: Option<Export>,
    next: u64,
    last: Option<Bytes>,
}

impl std::fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outgoing").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Outgoing {
    pub(crate) fn new(position: Position, export: Export) -> Outgoing {
        let id = format!("{}-{}", position.term, position.index);
        let state = OutgoingState { export: Some(export), next: 0, last: None };
        Outgoing { position, id, state: Mutex::new(state) }
    }

    /// The log position that the snapshot covers.
    pub(crate) fn position(&self) -> Position {
        self.position
    }

    /// Identifies the snapshot within its range.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Returns chunk `number`, counted from 0, or `None` after the last chunk.
    pub(crate) fn chunk(&self, number: u64) -> Result<Option<Bytes>, SnapshotError> {
        let mut state = self.state.lock();
        if number + 1 == state.next {
            return Ok(state.last.clone());
        }
        if number != state.next {
            return Err(SnapshotError::OutOfOrder { requested: number, expected: state.next });
        }
        let chunk = state.export.as_mut().ok_or(SnapshotError::Released)?.next().transpose()?;
        if chunk.is_none() {
            state.export = None;
        }
        state.next += 1;
        state.last = chunk.clone();
        Ok(chunk)
    }

    /// Lets the engine reuse the export's pages. Only the most recent chunk remains available.
    pub(crate) fn release(&self) {
        self.state.lock().export = None;
    }

    /// Iterates over all chunks, for a state machine in the same process.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = Result<Bytes, EngineError>> + '_ {
        let mut number = 0;
        std::iter::from_fn(move || {
            let chunk = self.chunk(number);
            number += 1;
            match chunk {
                Ok(chunk) => chunk.map(Ok),
                Err(SnapshotError::Engine(error)) => Some(Err(error)),
                Err(error) => Some(Err(EngineError::Io {
                    action: "read an outgoing snapshot",
                    source: Arc::new(std::io::Error::other(error)),
                })),
            }
        })
    }
}

/// A file that collects the chunks of one incoming snapshot. Removed when dropped.
#[derive(Debug)]
pub struct Spool {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    state: Mutex<SpoolState>,
}

#[derive(Debug, Default)]
struct SpoolState {
    bytes: u64,
    chunks: u64,
}

impl Spool {
    /// Starts an empty spool file, replacing one of an earlier attempt.
    pub(crate) fn create(disk: Arc<dyn Disk>, path: PathBuf) -> Result<Spool, SnapshotError> {
        let file = disk.open(&path, OpenMode::OpenOrCreate)?;
        // ext4 flushes a file on close if it was truncated to zero, even if it has been deleted.
        if !file.is_empty()? {
            file.set_len(0)?;
        }
        Ok(Spool { disk, path, file, state: Mutex::default() })
    }

    /// Appends chunk `number` if it is the next one. Returns the number of the next expected chunk.
    pub(crate) fn add(&self, number: u64, data: &[u8]) -> Result<u64, SnapshotError> {
        let mut state = self.state.lock();
        if number != state.chunks {
            return Ok(state.chunks);
        }
        let length = u32::try_from(data.len()).map_err(std::io::Error::other)?;
        self.file.write_at(&length.to_le_bytes(), state.bytes)?;
        self.file.write_at(data, state.bytes + LENGTH_BYTES)?;
        state.bytes += LENGTH_BYTES + u64::from(length);
        state.chunks += 1;
        Ok(state.chunks)
    }

    /// The size of the file.
    pub(crate) fn bytes(&self) -> u64 {
        self.state.lock().bytes
    }

    /// The number of chunks stored so far.
    pub(crate) fn chunk_count(&self) -> u64 {
        self.state.lock().chunks
    }

    /// The chunks, in order. They are verified by the engine that imports them.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = Result<Bytes, EngineError>> + '_ {
        let total = self.state.lock().bytes;
        let mut offset = 0;
        std::iter::from_fn(move || {
            if offset >= total {
                return None;
            }
            let read = self.read(offset);
            offset = read.as_ref().map_or(total, |data| offset + LENGTH_BYTES + data.len() as u64);
            Some(read.map_err(|source| EngineError::Io {
                action: "read a snapshot's spool file",
                source: Arc::new(source),
            }))
        })
    }

    fn read(&self, offset: u64) -> std::io::Result<Bytes> {
        let mut length = [0; LENGTH_BYTES as usize];
        self.file.read_at(&mut length, offset)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > CHUNK_BYTES_MAX {
            return Err(std::io::Error::other(format!("snapshot chunk too large: {length} bytes")));
        }
        let mut data = vec![0; length];
        self.file.read_at(&mut data, offset + LENGTH_BYTES)?;
        Ok(data.into())
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        // If removal fails, the next transfer overwrites the file.
        let _ = self.disk.remove(&self.path);
    }
}

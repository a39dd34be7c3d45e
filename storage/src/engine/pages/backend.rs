//! Adapts [`Pages`] to redb's interface, which uses byte offsets instead of block numbers.

use std::fmt;
use std::io;
use std::sync::Arc;

use redb::StorageBackend;

use super::{BLOCK_BYTES, Pages};

/// The redb storage backend for one file.
pub(in crate::engine) struct Backend(pub(in crate::engine) Arc<Pages>);

impl fmt::Debug for Backend {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_tuple("Backend").field(&self.0.path).finish()
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.block_count()? * BLOCK_BYTES as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset < BLOCK_BYTES as u64 {
            return self.0.read_header(offset as usize, out);
        }
        whole_blocks(out.len() as u64)?;
        self.0.read_blocks(whole_blocks(offset)?, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.resize(whole_blocks(len)?)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        // redb always writes its header whole.
        if offset == 0 {
            return self.0.write_header(data);
        }
        whole_blocks(data.len() as u64)?;
        self.0.write_blocks(whole_blocks(offset)?, data)
    }
}

/// Converts bytes to blocks. Fails if there is a remainder.
fn whole_blocks(bytes: u64) -> io::Result<u64> {
    if !bytes.is_multiple_of(BLOCK_BYTES as u64) {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    Ok(bytes / BLOCK_BYTES as u64)
}

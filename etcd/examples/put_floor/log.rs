//! A write-ahead log with group commit, in a preallocated file that is used as a ring buffer.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};

use bytes::Bytes;
use tokio::sync::mpsc::UnboundedSender;

use crate::replica::Event;

const FILE_BYTES: u64 = 16 << 20;
const PAGE_BYTES: usize = 4096;

/// Creates the file and starts its writer, which reports [`Event::Synced`] for the batches sent to it.
pub fn start(path: &Path, events: UnboundedSender<Event>) -> io::Result<Sender<Bytes>> {
    let mut file = File::create_new(path)?;
    // Page by page: after a large write, Linux would write back large folios for every commit.
    for _ in (0..FILE_BYTES).step_by(PAGE_BYTES) {
        file.write_all(&[0; PAGE_BYTES])?;
    }
    file.sync_all()?;
    let (sender, batches) = channel();
    std::thread::spawn(move || write(&file, &batches, &events).expect("failed to write the log"));
    Ok(sender)
}

fn write(
    file: &File,
    batches: &Receiver<Bytes>,
    events: &UnboundedSender<Event>,
) -> io::Result<()> {
    let mut offset = 0;
    while let Ok(first) = batches.recv() {
        let mut bytes = Vec::from(first);
        let more = batches.try_iter();
        let count = 1 + more.map(|batch| bytes.extend_from_slice(&batch)).count();
        file.write_all_at(&bytes, offset)?;
        file.sync_data()?;
        offset = (offset + bytes.len().next_multiple_of(PAGE_BYTES) as u64) % FILE_BYTES;
        events
            .send(Event::Synced(count))
            .map_err(io::Error::other)?;
    }
    Ok(())
}

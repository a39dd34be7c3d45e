//! Converts a file from packed to aligned groups, in place and while it is in use.
//!
//! A step writes the aligned form of one group to a journal file, records the journal in the header, and
//! then overwrites the group. After a crash, opening the file repeats the overwrite. Checksums are moved
//! and never recomputed, so a corrupt block stays corrupt.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use super::Pages;
use super::header::Header;
use super::layout::{BLOCK_BYTES, GROUP_BYTES, Layout, PACKED_BLOCK_BYTES, group_offset};
use crate::engine::error::FileDamage;

/// Progress is logged once per this many groups, which is 1 GiB.
const GROUPS_PER_LOG_LINE: usize = 256;

impl Pages {
    /// Whether the conversion is complete.
    pub(in crate::engine) fn is_aligned(&self) -> bool {
        *self.read_layout() == Layout::ALIGNED
    }

    /// Converts the next group, at most 4 MiB. Blocks may be read meanwhile, but not written.
    ///
    /// # Errors
    /// The disk fails. The file must then be reopened before any other write, which the journal would undo.
    pub(in crate::engine) fn convert_group(&self) -> io::Result<()> {
        let mut header = self.header.lock();
        // The journal is only valid for the file's current length.
        self.sync_file()?;
        let group = header.layout.aligned_groups as usize;
        let remaining_bytes = self.file.len()?.saturating_sub(group_offset(group));
        if remaining_bytes == 0 {
            header.layout = Layout::ALIGNED;
            *self.layout.write() = header.layout;
            return self.persist_header(&header);
        }
        if group.is_multiple_of(GROUPS_PER_LOG_LINE) && remaining_bytes > GROUP_BYTES {
            tracing::info!(file = %self.path.display(), remaining_bytes, "converting engine file to layout 2");
        }
        let mut packed = vec![0; remaining_bytes.min(GROUP_BYTES) as usize];
        self.file.read_at(&mut packed, group_offset(group))?;
        let aligned = to_aligned(&packed);
        self.disk.write_atomically(&self.journal_path(), &aligned)?;
        header.journal_crc = Some(crc32fast::hash(&aligned));
        self.persist_header(&header)?;
        // Readers ignore this table until the layout changes.
        let table = &aligned[..BLOCK_BYTES];
        self.checksums.lock().table_mut(group).as_flattened_mut().copy_from_slice(table);
        self.overwrite_group(&mut header, &aligned, &packed)?;
        self.disk.remove(&self.journal_path())
    }

    /// Completes a step that a crash has interrupted, and removes its journal.
    pub(super) fn recover_conversion(&self, header: &mut Header) -> io::Result<()> {
        let path = self.journal_path();
        let has_journal = self.disk.exists(&path)?;
        if let Some(crc) = header.journal_crc {
            let journal = has_journal.then(|| self.disk.read_whole(&path)).transpose()?;
            let journal = journal.filter(|journal| crc32fast::hash(journal) == crc);
            let journal = journal.ok_or_else(|| self.corruption_error(FileDamage::Journal))?;
            self.overwrite_group(header, &journal, &[])?;
        }
        if has_journal {
            self.disk.remove(&path)?;
        }
        Ok(())
    }

    /// Replaces the first packed group with its aligned form, durably. `stored` is its durable content, if known.
    fn overwrite_group(
        &self,
        header: &mut Header,
        aligned: &[u8],
        stored: &[u8],
    ) -> io::Result<()> {
        let group = header.layout.aligned_groups as usize;
        let is_last = self.file.len()? <= group_offset(group + 1);
        {
            let mut layout = self.layout.write();
            for bytes in changed_pages(aligned, stored) {
                self.file.write_pages(
                    &aligned[bytes.clone()],
                    group_offset(group) + bytes.start as u64,
                )?;
            }
            layout.aligned_groups += 1;
            if is_last {
                *layout = Layout::ALIGNED;
            }
            header.layout = *layout;
        }
        self.sync_file()?;
        header.journal_crc = None;
        self.persist_header(header)?;
        if is_last && group > 0 {
            tracing::info!(file = %self.path.display(), "converted engine file to layout 2");
        }
        Ok(())
    }

    fn journal_path(&self) -> PathBuf {
        self.path.with_extension("journal")
    }
}

/// The runs of pages in which `aligned` differs from `stored`. Writing the others would fill the file's holes.
fn changed_pages(aligned: &[u8], stored: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (start, page) in (0..).step_by(BLOCK_BYTES).zip(aligned.chunks(BLOCK_BYTES)) {
        let end = start + page.len();
        if stored.get(start..end) != Some(page) {
            let adjacent = runs.pop_if(|run| run.end == start);
            runs.push(adjacent.map_or(start, |run| run.start)..end);
        }
    }
    runs
}

/// Rearranges a packed group into a checksum table and the blocks.
fn to_aligned(packed: &[u8]) -> Vec<u8> {
    let blocks = packed.chunks_exact(PACKED_BLOCK_BYTES);
    let mut aligned = Vec::with_capacity((1 + blocks.len()) * BLOCK_BYTES);
    aligned.extend(blocks.clone().flat_map(|block| &block[BLOCK_BYTES..]));
    aligned.resize(BLOCK_BYTES, 0);
    for block in blocks {
        aligned.extend_from_slice(&block[..BLOCK_BYTES]);
    }
    aligned
}

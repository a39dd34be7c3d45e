//! Reads the free blocks of a file from the allocator state that redb stores with each durable commit.
//!
//! redb has no API for this, and its own compaction excludes all readers. So this module reads version 3 of
//! redb's file format, and finds nothing in any other. The state is the one from which redb recovers after a
//! crash: it counts a page as allocated while any reader, or the previous commit, may need it.

use std::io;

use super::block_set::BlockSet;
use super::{BLOCK_BYTES, Pages};

const FILE_FORMAT: u8 = 3;
/// Offsets in redb's header.
const FLAGS: usize = 9;
const PAGE_SIZE: usize = 12;
const REGION_HEADER_PAGES: usize = 16;
const REGION_DATA_PAGES: usize = 20;
const COMMIT_SLOTS: [usize; 2] = [64, 192];
/// Offsets in a commit slot.
const HAS_SYSTEM_ROOT: usize = 2;
const SYSTEM_ROOT: usize = 40;
const TRANSACTION_ID: usize = 104;
/// Offsets in the definition of a table.
const TABLE_ROWS: usize = 1;
const TABLE_HAS_ROOT: usize = 9;
const TABLE_ROOT: usize = 10;
/// The first byte of a B-tree page.
const LEAF: u8 = 1;
const BRANCH: u8 = 2;
/// A key of the allocator state is one of these tags, and the number of a region.
const REGION_TAG: u8 = 3;
const TRANSACTION_TAG: u8 = 5;
const STATE_KEY_BYTES: usize = 5;
/// Bounds on the trees that are read here, far above their real sizes.
const PAGE_ORDER_MAX: u64 = 12;
const TREE_PAGES_MAX: usize = 1 << 16;

/// The keys and values of a B-tree, in any order.
type Entries = Vec<(Vec<u8>, Vec<u8>)>;

/// The allocator state of the last durable commit.
#[derive(Debug, Default)]
pub(in crate::engine) struct FreeBlocks {
    pub(super) blocks: BlockSet,
    /// The size of the other blocks.
    pub(in crate::engine) used_bytes: u64,
    /// Whether a commit frees more blocks, once their readers have finished.
    pub(in crate::engine) has_pending: bool,
}

/// A little-endian number of `N` bytes.
fn number<const N: usize>(bytes: &[u8], offset: usize) -> Option<u64> {
    let mut padded = [0; 8];
    padded[..N].copy_from_slice(bytes.get(offset..)?.get(..N)?);
    Some(u64::from_le_bytes(padded))
}

/// The slot of the last commit in redb's header.
fn commit_slot(header: &[u8]) -> Option<&[u8]> {
    header.get(COMMIT_SLOTS[usize::from(header.get(FLAGS)? & 1)]..)
}

/// The ID of the last commit in redb's header.
pub(super) fn commit_id(header: &[u8]) -> Option<u64> {
    number::<8>(commit_slot(header)?, TRANSACTION_ID)
}

/// Part `index` of `bytes`. The parts begin at `start`, and their end offsets are listed at `ends`.
fn part(bytes: &[u8], ends: usize, start: usize, index: usize) -> Option<&[u8]> {
    let end = |index: usize| Some(number::<4>(bytes, ends + 4 * index)? as usize);
    bytes.get(index.checked_sub(1).map_or(Some(start), end)?..end(index)?)
}

impl Pages {
    /// The free blocks, or `None` if the last commit does not list them. The caller holds the writer lock.
    pub(in crate::engine) fn free_blocks(&self) -> io::Result<Option<FreeBlocks>> {
        let header = self.header.lock().redb;
        let mut reader = StateReader { pages: self, header: &header, error: None };
        let free = reader.read();
        reader.error.map_or(Ok(free), Err)
    }
}

/// Its methods return `None` for anything unexpected.
struct StateReader<'a> {
    pages: &'a Pages,
    header: &'a [u8],
    error: Option<io::Error>,
}

impl StateReader<'_> {
    fn read(&mut self) -> Option<FreeBlocks> {
        let slot = commit_slot(self.header)?;
        let page_bytes = number::<4>(self.header, PAGE_SIZE)?;
        if slot[0] != FILE_FORMAT || slot[HAS_SYSTEM_ROOT] == 0 || page_bytes != BLOCK_BYTES as u64
        {
            return None;
        }
        let tables = self.tree(number::<8>(slot, SYSTEM_ROOT)?, None)?;
        let table = |name: &[u8]| Some(&tables.iter().find(|(key, _)| key == name)?.1[..]);
        let state = table(b"allocator_state").filter(|it| it.get(TABLE_HAS_ROOT) == Some(&1))?;
        let pending = table(b"data_pages_unreachable").and_then(|it| number::<8>(it, TABLE_ROWS));
        let mut free = FreeBlocks { has_pending: pending > Some(0), ..FreeBlocks::default() };
        let (mut saved_by, mut blocks) = (None, 0);
        for (key, value) in self.tree(number::<8>(state, TABLE_ROOT)?, Some(STATE_KEY_BYTES))? {
            match key[0] {
                REGION_TAG => {
                    let first = self.first_block(number::<4>(&key, 1)?)?;
                    blocks += read_region(&value, first, &mut free.blocks)?;
                }
                TRANSACTION_TAG => saved_by = number::<8>(&value, 0),
                _ => {}
            }
        }
        free.used_bytes = (blocks * page_bytes).checked_sub(free.blocks.bytes())?;
        (saved_by? == commit_id(self.header)?).then_some(free)
    }

    /// The block of a region's page 0.
    fn first_block(&self, region: u64) -> Option<u64> {
        let header_pages = number::<4>(self.header, REGION_HEADER_PAGES)?;
        let pages = header_pages + number::<4>(self.header, REGION_DATA_PAGES)?;
        Some(1 + region.checked_mul(pages)? + header_pages)
    }

    /// Reads a page. Its ID has an index and a region of 20 bits each, and its order in the highest 5 bits.
    fn page(&mut self, id: u64) -> Option<Vec<u8>> {
        let order = Some(id >> 59).filter(|order| *order <= PAGE_ORDER_MAX)?;
        let block = self.first_block((id >> 20) & 0xf_ffff)? + ((id << order) & 0xf_ffff);
        let mut page = vec![0; BLOCK_BYTES << order];
        self.error = self.pages.read_blocks(block, &mut page).err();
        self.error.is_none().then_some(page)
    }

    /// Reads a B-tree whose values vary in size. `key_bytes` is `None` if its keys do too.
    fn tree(&mut self, root: u64, key_bytes: Option<usize>) -> Option<Entries> {
        let (mut unread, mut entries) = (vec![root], Entries::new());
        for _ in 0..TREE_PAGES_MAX {
            let Some(id) = unread.pop() else {
                return Some(entries);
            };
            let page = self.page(id)?;
            let keys = number::<2>(&page, 2)? as usize;
            match page[0] {
                LEAF => entries.extend(read_leaf(&page, keys, key_bytes)?),
                // The children's IDs follow their checksums of 16 bytes.
                BRANCH => {
                    for child in 0..=keys {
                        unread.push(number::<8>(&page, 8 + 16 * (keys + 1) + 8 * child)?);
                    }
                }
                _ => return None,
            }
        }
        None
    }
}

/// A leaf has the end offsets of its keys (unless their size is fixed) and values, then the keys, then the values.
fn read_leaf(page: &[u8], count: usize, key_bytes: Option<usize>) -> Option<Entries> {
    let entry = |index: usize| {
        let (key, value) = match key_bytes {
            None => {
                let item = |index| part(page, 4, 4 + 8 * count, index);
                (item(index)?, item(count + index)?)
            }
            Some(bytes) => {
                let key_offset = |index: usize| 4 + 4 * count + bytes * index;
                let key = page.get(key_offset(index)..key_offset(index + 1))?;
                (key, part(page, 4, key_offset(count), index)?)
            }
        };
        Some((key.to_vec(), value.to_vec()))
    };
    (0..count).map(entry).collect()
}

/// Adds the free blocks of a region that starts at block `first`. Returns the number of all its blocks.
///
/// `state` is a buddy allocator, with a tree of bitmaps per order. A zero in a tree's last bitmap is a free page.
fn read_region(state: &[u8], first: u64, free: &mut BlockSet) -> Option<u64> {
    let orders = usize::from(*state.first()?) + 1;
    let blocks = number::<4>(state, 4)?;
    for order in 0..orders {
        let tree = part(state, 8, 8 + 4 * orders, order)?;
        let height = number::<4>(tree, 0)? as usize;
        let bitmap = part(tree, 4, 4 + 4 * height, height.checked_sub(1)?)?;
        let pages = blocks.checked_shr(order as u32)?;
        if number::<4>(bitmap, 0)? != pages {
            return None;
        }
        for word in 0..pages.div_ceil(64) {
            let mut bits = !number::<8>(bitmap, 4 + 8 * word as usize)?;
            while bits != 0 {
                let page = word * 64 + u64::from(bits.trailing_zeros());
                if page < pages {
                    free.insert(first + (page << order)..first + ((page + 1) << order));
                }
                bits &= bits - 1;
            }
        }
    }
    Some(blocks)
}

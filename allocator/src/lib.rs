//! The global allocator of the `quorate` binary.
//!
//! Every allocation calls functions that are generated in the crate that declares the allocator. A release
//! build does not optimize the binary's own crate, so the declaration is here.

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys::{
    mi_free, mi_malloc, mi_malloc_aligned, mi_realloc, mi_realloc_aligned, mi_zalloc,
    mi_zalloc_aligned,
};

/// Every request allocates; mimalloc keeps allocation latency low and steady.
#[global_allocator]
static ALLOCATOR: Mimalloc = Mimalloc;

/// mimalloc, called without an alignment where possible. Its aligned functions take a slow path, and a larger
/// block, for most sizes that are not a power of two.
struct Mimalloc;

/// The alignment of C's `max_align_t`, which `malloc` gives to every block that can hold one. Request futures need it.
const MALLOC_ALIGN: usize = 16;

/// Whether every block of `size` bytes is aligned for `layout`.
fn is_aligned(layout: Layout, size: usize) -> bool {
    layout.align() <= size.min(MALLOC_ALIGN)
}

#[expect(unsafe_code, reason = "an allocator handles raw memory")]
// SAFETY: mimalloc returns null or an unused block of the requested size, which has the requested alignment
// or that of `malloc`. Blocks from all of its functions can be resized and freed on any thread.
unsafe impl GlobalAlloc for Mimalloc {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the alignment of a layout is a power of two.
        unsafe {
            if is_aligned(layout, layout.size()) {
                mi_malloc(layout.size()).cast()
            } else {
                mi_malloc_aligned(layout.size(), layout.align()).cast()
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`.
        unsafe {
            if is_aligned(layout, layout.size()) {
                mi_zalloc(layout.size()).cast()
            } else {
                mi_zalloc_aligned(layout.size(), layout.align()).cast()
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller passes a live block of this allocator, with its layout.
        unsafe {
            if is_aligned(layout, size) {
                mi_realloc(block.cast(), size).cast()
            } else {
                mi_realloc_aligned(block.cast(), size, layout.align()).cast()
            }
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: the caller passes a live block of this allocator.
        unsafe { mi_free(block.cast()) }
    }
}

#[cfg(test)]
mod tests {
    /// Grows zeroed vectors through many size classes. This test binary uses the allocator.
    fn check<T: Copy + Default + PartialEq>(marker: T) {
        for len in 1..300 {
            let mut items = vec![T::default(); len];
            assert!(items.as_ptr().is_aligned() && items.iter().all(|it| *it == T::default()));
            items.fill(marker);
            items.reserve_exact(2 * len);
            assert!(items.as_ptr().is_aligned() && items.iter().all(|it| *it == marker));
        }
    }

    #[test]
    fn blocks_are_aligned_zeroed_and_keep_their_contents() {
        #[derive(Clone, Copy, Default, PartialEq)]
        #[repr(align(128))]
        struct CacheLine(u8);

        check(1_u8);
        check(1_u64);
        check(1_u128);
        check(CacheLine(1));
    }
}

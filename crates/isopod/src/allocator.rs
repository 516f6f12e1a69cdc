//! The global allocator: mimalloc, using its aligned functions only when needed. The mimalloc crate always requests an
//! alignment, which makes most blocks larger than necessary.

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::c_void;

use libmimalloc_sys as mi;
use nix::libc;

pub struct Heap;

/// The alignment that C's `malloc` guarantees for objects of at least this size.
const WORD: usize = std::mem::align_of::<usize>();

#[inline]
fn is_plain(layout: Layout) -> bool {
    layout.align() <= WORD && layout.size() >= layout.align()
}

/// The size from which a zeroed block gets fresh pages. Each FUSE thread has a buffer of 16 MiB that it hardly uses.
const HUGE: usize = 8 << 20;
/// A multiple of every machine's page size.
const PAGE: usize = 64 << 10;

/// Allocates zeros that take no memory until they are written. mimalloc would fill a block that it has used before.
#[cold]
fn allocate_untouched(layout: Layout) -> *mut c_void {
    let size = layout.size().next_multiple_of(PAGE);
    // SAFETY: the block consists of whole pages of private, anonymous memory, which read as zeros after this advice.
    unsafe {
        let memory = mi::mi_malloc_aligned(size, layout.align().max(PAGE));
        if !memory.is_null() && libc::madvise(memory, size, libc::MADV_DONTNEED) != 0 {
            memory.cast::<u8>().write_bytes(0, size);
        }
        memory
    }
}

// SAFETY: mimalloc's functions return memory as `malloc`, `calloc`, `realloc` and `aligned_alloc` do, and any of them may be freed by
// `mi_free` and grown by `mi_realloc`.
unsafe impl GlobalAlloc for Heap {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let memory = match is_plain(layout) {
            // SAFETY: may be called with any size.
            true => unsafe { mi::mi_malloc(layout.size()) },
            // SAFETY: a layout's alignment is a power of two.
            false => unsafe { mi::mi_malloc_aligned(layout.size(), layout.align()) },
        };
        memory.cast()
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let memory = match is_plain(layout) {
            _ if layout.size() >= HUGE => allocate_untouched(layout),
            // SAFETY: as above.
            true => unsafe { mi::mi_zalloc(layout.size()) },
            // SAFETY: as above.
            false => unsafe { mi::mi_zalloc_aligned(layout.size(), layout.align()) },
        };
        memory.cast()
    }

    #[inline]
    unsafe fn dealloc(&self, memory: *mut u8, _: Layout) {
        // SAFETY: the pointer came from this allocator.
        unsafe { mi::mi_free(memory.cast::<c_void>()) }
    }

    #[inline]
    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let memory = memory.cast::<c_void>();
        let moved = match layout.align() <= WORD && size >= layout.align() {
            // SAFETY: the pointer came from this allocator.
            true => unsafe { mi::mi_realloc(memory, size) },
            // SAFETY: as above.
            false => unsafe { mi::mi_realloc_aligned(memory, size, layout.align()) },
        };
        moved.cast()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_huge_zeroed_block_has_nothing_of_an_earlier_one() {
        for _ in 0..3 {
            let mut block = std::hint::black_box(vec![0u8; HUGE + 1]);
            assert!(!block.contains(&1));
            block.fill(1);
            std::hint::black_box(&block);
        }
    }
}

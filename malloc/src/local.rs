//! A small, permanent cache for one thread that serves many similar requests.
//!
//! Each request frees the blocks that the next one needs, including a few buffers that are
//! too large for glibc's own cache. No other thread touches this cache, so it has no lock.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr::NonNull;

use crate::lists::{Class, Lists};

/// The limits are low, because each cached block may keep a page resident.
const BLOCKS_PER_CLASS: usize = 16;
const BUFFERS: usize = 8;
const MAX_BUFFER_BYTES: usize = 32 << 10;

thread_local! {
    static CURRENT: Cell<Option<NonNull<Local>>> = const { Cell::new(None) };
}

pub(crate) struct Local {
    lists: Lists,
    /// Larger blocks, which are reused only with the same layout. They are replaced in turn.
    buffers: [Option<(Layout, NonNull<u8>)>; BUFFERS],
    turn: usize,
}

/// Runs `work` with a cache for this thread, if [`Allocator`](crate::Allocator) is in use.
pub fn with_thread_cache<T>(work: impl FnOnce() -> T) -> T {
    struct Restore(Option<NonNull<Local>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(self.0);
        }
    }
    let mut local = Local { lists: Lists::new(), buffers: [None; BUFFERS], turn: 0 };
    let _restore = Restore(CURRENT.replace(Some(NonNull::from(&mut local))));
    work()
}

/// Returns this thread's cache.
///
/// # Safety
///
/// The caller drops the reference before it allocates, or returns to code that may.
pub(crate) unsafe fn current<'a>() -> Option<&'a mut Local> {
    // SAFETY: the pointer is set only while its cache is on this thread's stack.
    CURRENT.get().map(|mut local| unsafe { local.as_mut() })
}

impl Local {
    pub(crate) fn take(&mut self, layout: Layout) -> Option<NonNull<u8>> {
        if let Some(class) = Class::of(layout) {
            return self.lists.take(class);
        }
        let mut slots = self.buffers.iter_mut();
        Some(slots.find_map(|slot| slot.take_if(|(own, _)| *own == layout))?.1)
    }

    /// Returns whether it has kept the block.
    ///
    /// # Safety
    ///
    /// The allocator has returned the block for this layout, and nobody uses it any more.
    pub(crate) unsafe fn keep(&mut self, layout: Layout, block: *mut u8) -> bool {
        if let Some(class) = Class::of(layout) {
            // SAFETY: the caller's guarantees.
            return unsafe { self.lists.keep(class, block, BLOCKS_PER_CLASS * class.bytes()) };
        }
        if layout.size() > MAX_BUFFER_BYTES {
            return false;
        }
        let index = self.buffers.iter().position(Option::is_none).unwrap_or_else(|| {
            self.turn = (self.turn + 1) % BUFFERS;
            self.turn
        });
        self.free_buffer(index);
        self.buffers[index] = NonNull::new(block).map(|block| (layout, block));
        true
    }

    fn free_buffer(&mut self, index: usize) {
        if let Some((layout, block)) = self.buffers[index].take() {
            // SAFETY: the system has allocated it with this layout.
            unsafe { System.dealloc(block.as_ptr(), layout) };
        }
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        self.lists.clear();
        (0..BUFFERS).for_each(|index| self.free_buffer(index));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Allocator;

    /// Frees `count` blocks of a size, and returns the number that the cache has kept.
    fn kept(count: usize, size: usize) -> usize {
        let layout = Layout::from_size_align(size, 8).unwrap();
        // SAFETY: every block is freed once with its layout, and no reference is held.
        with_thread_cache(|| unsafe {
            let blocks = Vec::from_iter((0..count).map(|_| Allocator.alloc(layout)));
            blocks.iter().for_each(|block| Allocator.dealloc(*block, layout));
            assert_eq!(current().unwrap().take(Layout::from_size_align(size, 64).unwrap()), None);
            let cached = Vec::from_iter(std::iter::from_fn(|| current()?.take(layout)));
            assert!(cached.iter().all(|block| blocks.contains(&block.as_ptr())));
            cached.iter().for_each(|block| Allocator.dealloc(block.as_ptr(), layout));
            cached.len()
        })
    }

    #[test]
    fn the_cache_is_bounded_and_ends_with_its_work() {
        assert_eq!([kept(3, 100), kept(16, 100)], [3, BLOCKS_PER_CLASS]);
        assert_eq!([kept(3, 8192), kept(99, 8192)], [3, BUFFERS]);
        assert_eq!(kept(3, MAX_BUFFER_BYTES + 1), 0);
        assert!(CURRENT.get().is_none());
    }
}

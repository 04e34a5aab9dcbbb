//! A cache of small blocks for each thread, in front of the system's allocator.
//!
//! A request builds and drops JSON trees of hundreds of blocks. glibc keeps seven of each
//! size at hand, and searches the whole heap for the others. This cache keeps more, but
//! only during a burst of work, so a quiet process holds no memory for it.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicBool, Ordering};

/// Distance between two size classes, and the alignment of their blocks.
const STEP: usize = 16;
/// glibc's blocks have `n * STEP + SPARE` usable bytes, so classes waste nothing.
const SPARE: usize = 8;
const CLASSES: usize = 65;
/// Most bytes that a thread keeps in one class. Further blocks go to the system.
const CLASS_BYTES: usize = 128 << 10;

static ENABLED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static CACHE: Cache = const { Cache::new() };
}

/// The allocator of the program.
pub struct Allocator;

/// Turns the caches on or off. After that a thread empties its own at its next `free`.
pub(crate) fn enable(enabled: bool) {
    ENABLED.store(enabled, Ordering::Relaxed);
}

// SAFETY: every small block comes from the system with the layout of its class, which
// covers all layouts of that class, and is either in use or in the list of one thread.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(class) = Class::of(layout) else {
            // SAFETY: the caller's guarantees.
            return unsafe { System.alloc(layout) };
        };
        match CACHE.try_with(|cache| cache.take(class)) {
            Ok(Some(block)) => block.as_ptr().cast(),
            // SAFETY: no class is empty.
            _ => unsafe { System.alloc(class.layout()) },
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's guarantees. No class is empty.
        unsafe { System.alloc_zeroed(Class::of(layout).map_or(layout, Class::layout)) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller gives up a block of this layout, and so of this class.
        unsafe {
            match Class::of(layout) {
                Some(class) if CACHE.try_with(|cache| cache.keep(class, block)) == Ok(true) => {}
                class => System.dealloc(block, class.map_or(layout, Class::layout)),
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees a valid new layout, and a block of the old one.
        unsafe {
            let wanted = Layout::from_size_align_unchecked(size, layout.align());
            match (Class::of(layout), Class::of(wanted)) {
                (None, None) => System.realloc(block, layout, size),
                (old, new) if old == new => block,
                _ => {
                    let moved = self.alloc(wanted);
                    if !moved.is_null() {
                        ptr::copy_nonoverlapping(block, moved, size.min(layout.size()));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

/// A size class, from 1 to `CLASSES - 1`.
#[derive(Clone, Copy, PartialEq)]
struct Class(usize);

impl Class {
    fn of(layout: Layout) -> Option<Self> {
        let class = layout.size().saturating_sub(SPARE).div_ceil(STEP).max(1);
        (class < CLASSES && layout.align() <= STEP).then_some(Self(class))
    }

    fn layout(self) -> Layout {
        // SAFETY: the size is small, and the alignment a power of two.
        unsafe { Layout::from_size_align_unchecked(self.0 * STEP + SPARE, STEP) }
    }
}

/// The start of a block in a list.
struct Free {
    next: Option<NonNull<Free>>,
}

struct List {
    first: Cell<Option<NonNull<Free>>>,
    bytes: Cell<usize>,
}

struct Cache {
    lists: [List; CLASSES],
    /// Whether any list may have a block.
    is_used: Cell<bool>,
}

impl Cache {
    const fn new() -> Self {
        let lists = [const { List { first: Cell::new(None), bytes: Cell::new(0) } }; CLASSES];
        Self { lists, is_used: Cell::new(false) }
    }

    fn take(&self, class: Class) -> Option<NonNull<Free>> {
        let list = &self.lists[class.0];
        let block = list.first.get()?;
        // SAFETY: `keep` has written the link, and the list owns the block.
        list.first.set(unsafe { block.read() }.next);
        list.bytes.set(list.bytes.get() - class.layout().size());
        Some(block)
    }

    /// Returns whether the cache has taken the block.
    ///
    /// # Safety
    ///
    /// The block is of this class, and nobody uses it any more.
    unsafe fn keep(&self, class: Class, block: *mut u8) -> bool {
        if !ENABLED.load(Ordering::Relaxed) {
            if self.is_used.get() {
                self.clear();
            }
            return false;
        }
        let list = &self.lists[class.0];
        if list.bytes.get() >= CLASS_BYTES {
            return false;
        }
        // SAFETY: every class has the size and alignment for a link.
        unsafe { block.cast::<Free>().write(Free { next: list.first.get() }) };
        list.first.set(NonNull::new(block.cast()));
        list.bytes.set(list.bytes.get() + class.layout().size());
        self.is_used.set(true);
        true
    }

    #[cold]
    fn clear(&self) {
        for class in (1..CLASSES).map(Class) {
            while let Some(block) = self.take(class) {
                // SAFETY: the system has allocated it with this layout.
                unsafe { System.dealloc(block.as_ptr().cast(), class.layout()) };
            }
        }
        self.is_used.set(false);
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cached_bytes() -> usize {
        CACHE.with(|cache| cache.lists.iter().map(|list| list.bytes.get()).sum())
    }

    /// Allocates a block for each layout and fills it, resizes each, checks it and frees it.
    fn churn(layouts: &[Layout]) {
        // SAFETY: every block is used with its layout, and freed once.
        unsafe {
            let blocks = Vec::from_iter(layouts.iter().map(|layout| Allocator.alloc(*layout)));
            for (number, (block, layout)) in blocks.iter().zip(layouts).enumerate() {
                block.write_bytes(number as u8, layout.size());
            }
            for (number, (block, layout)) in blocks.into_iter().zip(layouts).enumerate() {
                let size = 1 + (layout.size() + number * 7) % 1200;
                let block = Allocator.realloc(block, *layout, size);
                assert!(block.addr().is_multiple_of(layout.align()), "{layout:?}");
                let kept = std::slice::from_raw_parts(block, size.min(layout.size()));
                assert!(kept.iter().all(|byte| *byte == number as u8), "{layout:?} to {size}");
                block.write_bytes(0xff, size);
                Allocator.dealloc(block, Layout::from_size_align_unchecked(size, layout.align()));
            }
        }
    }

    /// One test, because the switch is global.
    #[test]
    fn blocks_keep_their_content_and_are_cached_only_in_a_burst() {
        let sizes = (1..1200).flat_map(|size| [1, 8, 16, 64].map(|align| (size, align)));
        let layouts = Vec::from_iter(sizes.flat_map(|(s, a)| Layout::from_size_align(s, a)));
        churn(&layouts);
        assert_eq!(cached_bytes(), 0);
        enable(true);
        (0..3).for_each(|_| churn(&layouts));
        assert!(cached_bytes() > 0);
        churn(&vec![Layout::new::<[u8; 1000]>(); 100_000]);
        let most = CACHE.with(|cache| cache.lists.iter().map(|list| list.bytes.get()).max());
        assert!((CLASS_BYTES..CLASS_BYTES + 1100).contains(&most.unwrap_or(0)), "{most:?}");
        enable(false);
        churn(&layouts);
        assert_eq!(cached_bytes(), 0);
    }
}

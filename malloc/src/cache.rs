//! Caches of small blocks, in front of the system's allocator.
//!
//! A request builds and drops JSON trees of hundreds of blocks. glibc keeps seven of each
//! size at hand, and searches the whole heap for the others. These caches keep more, but
//! only during a burst of work, so a quiet process holds no memory for them.
//!
//! Each thread uses one cache. That has a lock all the same, so that another thread can
//! empty it: the scattered blocks of a sleeping thread would keep most pages resident.
//! A thread with a permanent cache (`local.rs`) tries that one first.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::{Cell, UnsafeCell};
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::lists::{Class, Lists};
use crate::local;

/// Most bytes that a cache keeps in one class. Further blocks go to the system.
const CLASS_BYTES: usize = 128 << 10;

static ENABLED: AtomicBool = AtomicBool::new(false);
static CACHES: [Cache; 16] = [const { Cache::new() }; 16];

/// The allocator of the program.
pub struct Allocator;

/// Turns the caches on.
pub(crate) fn enable() {
    ENABLED.store(true, Ordering::Relaxed);
}

/// Turns the caches off and empties them.
pub(crate) fn disable() {
    ENABLED.store(false, Ordering::Relaxed);
    for cache in &CACHES {
        while cache.try_with(|lists| lists.clear()).is_none() {
            std::thread::yield_now();
        }
    }
}

/// Runs `work` on this thread's cache, unless that is off or busy.
fn with_cache<T>(work: impl FnOnce(&mut Lists) -> T) -> Option<T> {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static OWN: Cell<Option<&'static Cache>> = const { Cell::new(None) };
    }
    if !ENABLED.load(Ordering::Relaxed) {
        return None;
    }
    let cache = OWN.get().unwrap_or_else(|| {
        let next = &CACHES[THREADS.fetch_add(1, Ordering::Relaxed) % CACHES.len()];
        OWN.set(Some(next));
        next
    });
    cache.try_with(work)
}

// SAFETY: every small block comes from the system with the layout of its class, which
// covers all layouts of that class, and is either in use or in one list.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the reference ends here.
        if let Some(block) = unsafe { local::current() }.and_then(|local| local.take(layout)) {
            return block.as_ptr();
        }
        let Some(class) = Class::of(layout) else {
            // SAFETY: the caller's guarantees.
            return unsafe { System.alloc(layout) };
        };
        match with_cache(|lists| lists.take(class)) {
            Some(Some(block)) => block.as_ptr(),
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
            if local::current().is_some_and(|local| local.keep(layout, block)) {
                return;
            }
            let keep = |class| with_cache(|lists| lists.keep(class, block, CLASS_BYTES));
            match Class::of(layout) {
                Some(class) if keep(class) == Some(true) => {}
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

/// Not a `Mutex`, whose release costs a second atomic exchange.
#[repr(align(64))]
struct Cache {
    is_busy: AtomicBool,
    lists: UnsafeCell<Lists>,
}

// SAFETY: `is_busy` guards the lists, and any thread may use their blocks.
unsafe impl Sync for Cache {}

impl Cache {
    const fn new() -> Self {
        Self { is_busy: AtomicBool::new(false), lists: UnsafeCell::new(Lists::new()) }
    }

    /// Runs `work` on the lists, unless another thread has them.
    fn try_with<T>(&self, work: impl FnOnce(&mut Lists) -> T) -> Option<T> {
        if self.is_busy.swap(true, Ordering::Acquire) {
            return None;
        }
        // SAFETY: this thread has set the flag.
        let result = work(unsafe { &mut *self.lists.get() });
        self.is_busy.store(false, Ordering::Release);
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cached_bytes() -> usize {
        let bytes = |lists: &mut Lists| lists.bytes().sum::<usize>();
        CACHES.iter().filter_map(|cache| cache.try_with(bytes)).sum()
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
        enable();
        (0..3).for_each(|_| churn(&layouts));
        assert!(cached_bytes() > 0);
        churn(&vec![Layout::new::<[u8; 1000]>(); 100_000]);
        let most = with_cache(|lists| lists.bytes().max()).flatten();
        assert!((CLASS_BYTES..CLASS_BYTES + 1100).contains(&most.unwrap_or(0)), "{most:?}");
        std::thread::scope(|scope| (0..20).for_each(|_| _ = scope.spawn(|| churn(&layouts))));
        disable();
        crate::with_thread_cache(|| (0..3).for_each(|_| churn(&layouts)));
        churn(&layouts);
        assert_eq!(cached_bytes(), 0);
    }
}

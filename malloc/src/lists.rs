//! Free lists of small blocks, by size class.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr::NonNull;

/// Distance between two size classes, and the alignment of their blocks.
const STEP: usize = 16;
/// glibc's blocks have `n * STEP + SPARE` usable bytes, so classes waste nothing.
const SPARE: usize = 8;
const CLASSES: usize = 65;

/// A size class, from 1 to `CLASSES - 1`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Class(usize);

impl Class {
    pub(crate) fn of(layout: Layout) -> Option<Self> {
        let class = layout.size().saturating_sub(SPARE).div_ceil(STEP).max(1);
        (class < CLASSES && layout.align() <= STEP).then_some(Self(class))
    }

    pub(crate) fn bytes(self) -> usize {
        self.0 * STEP + SPARE
    }

    pub(crate) fn layout(self) -> Layout {
        // SAFETY: the size is small, and the alignment a power of two.
        unsafe { Layout::from_size_align_unchecked(self.bytes(), STEP) }
    }
}

/// The start of a block in a list.
struct Free {
    next: Option<NonNull<Free>>,
}

struct List {
    first: Option<NonNull<Free>>,
    bytes: usize,
}

pub(crate) struct Lists([List; CLASSES]);

impl Lists {
    pub(crate) const fn new() -> Self {
        Self([const { List { first: None, bytes: 0 } }; CLASSES])
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> impl Iterator<Item = usize> {
        self.0.iter().map(|list| list.bytes)
    }

    pub(crate) fn take(&mut self, class: Class) -> Option<NonNull<u8>> {
        let list = &mut self.0[class.0];
        let block = list.first?;
        // SAFETY: `keep` has written the link, and the list owns the block.
        list.first = unsafe { block.read() }.next;
        list.bytes -= class.bytes();
        Some(block.cast())
    }

    /// Returns whether there was room for the block.
    ///
    /// # Safety
    ///
    /// The block is of this class, and nobody uses it any more.
    pub(crate) unsafe fn keep(&mut self, class: Class, block: *mut u8, max_bytes: usize) -> bool {
        let list = &mut self.0[class.0];
        if list.bytes >= max_bytes {
            return false;
        }
        // SAFETY: every class has the size and alignment for a link.
        unsafe { block.cast::<Free>().write(Free { next: list.first }) };
        list.first = NonNull::new(block.cast());
        list.bytes += class.bytes();
        true
    }

    pub(crate) fn clear(&mut self) {
        for class in (1..CLASSES).map(Class) {
            while let Some(block) = self.take(class) {
                // SAFETY: the system has allocated it with this layout.
                unsafe { System.dealloc(block.as_ptr(), class.layout()) };
            }
        }
    }
}

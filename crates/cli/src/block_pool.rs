//! An allocator that keeps large freed blocks for reuse, in front of another allocator (ADR 80).
//!
//! mimalloc returns free pages to the system at once, so every buffer of a large message would take
//! a page fault for each 4 KiB. The pool is below all libraries, because gRPC and TLS allocate such
//! buffers too. It knows nothing of the node: `start::allocator` sets its size, and empties it.

#![expect(unsafe_code, reason = "an allocator is unsafe to implement")]

use std::alloc::{GlobalAlloc, Layout};
use std::ptr::{self, NonNull};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
// The locks of parking_lot allocate when they are contended.
use std::sync::{Mutex, PoisonError};

/// The pool has the blocks above the first size, and up to the second.
const SMALL_BYTES_MAX: usize = 512;
const BLOCK_BYTES_MAX: usize = 4 << 20;
/// Each doubling of the size has this many classes, so a block wastes less than an eighth.
const STEPS: usize = 8;
const CLASSES: usize = (BLOCK_BYTES_MAX / SMALL_BYTES_MAX).ilog2() as usize * STEPS;
const ALIGN: usize = 16;

/// It keeps nothing until it is [given a size](Self::set_bytes_max).
pub(crate) struct BlockPool<A> {
    inner: A,
    /// Allocations never wait for these locks, but use `inner` instead.
    lists: [Mutex<FreeList>; CLASSES],
    bytes: AtomicUsize,
    bytes_max: AtomicUsize,
}

/// A size class: the index of its list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Class(usize);

/// A stack of free blocks. Each begins with a pointer to the next.
struct FreeList {
    top: Option<NonNull<u8>>,
    count: usize,
    /// The lowest `count` since the last release. That many blocks were not needed.
    unused: usize,
}

// SAFETY: The list owns its blocks, which belong to no thread.
unsafe impl Send for FreeList {}

impl<A: GlobalAlloc> BlockPool<A> {
    pub(crate) const fn new(inner: A) -> Self {
        Self {
            inner,
            lists: [const { Mutex::new(FreeList::new()) }; CLASSES],
            bytes: AtomicUsize::new(0),
            bytes_max: AtomicUsize::new(0),
        }
    }

    /// The size of the free blocks in the pool.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Sets the pool's size. If it holds more, it releases all its blocks.
    pub(crate) fn set_bytes_max(&self, bytes_max: usize) {
        self.bytes_max.store(bytes_max, Relaxed);
        if self.bytes() > bytes_max {
            self.release(|list| list.count);
        }
    }

    /// Releases the blocks that no allocation has needed since the last call.
    pub(crate) fn release_unused(&self) {
        self.release(|list| list.unused);
    }

    fn release(&self, count_of: impl Fn(&FreeList) -> usize) {
        for (index, list) in self.lists.iter().enumerate() {
            let layout = Class(index).layout();
            let mut list = list.lock().unwrap_or_else(PoisonError::into_inner);
            let count = count_of(&list);
            for block in std::iter::from_fn(|| list.pop()).take(count) {
                self.bytes.fetch_sub(layout.size(), Relaxed);
                // SAFETY: `inner` has allocated each block with the layout of its class.
                unsafe { self.inner.dealloc(block.as_ptr(), layout) };
            }
            list.unused = list.count;
        }
    }

    fn take(&self, class: Class) -> Option<NonNull<u8>> {
        let block = self.lists[class.0].try_lock().ok()?.pop()?;
        self.bytes.fetch_sub(class.bytes(), Relaxed);
        Some(block)
    }

    #[inline(never)]
    fn alloc_large(&self, class: Class) -> *mut u8 {
        match self.take(class) {
            Some(block) => block.as_ptr(),
            // SAFETY: No class is empty.
            None => unsafe { self.inner.alloc(class.layout()) },
        }
    }

    /// # Safety
    /// This pool must have allocated `block` in `class`, and nothing may use it any more.
    #[inline(never)]
    unsafe fn dealloc_large(&self, block: *mut u8, class: Class) {
        let bytes_max = self.bytes_max.load(Relaxed);
        let add = |bytes: usize| Some(bytes + class.bytes()).filter(|it| *it <= bytes_max);
        if let Ok(mut list) = self.lists[class.0].try_lock()
            && self.bytes.fetch_update(Relaxed, Relaxed, add).is_ok()
        {
            // SAFETY: The caller gives up the block, which is large and aligned.
            unsafe { list.push(block) };
        } else {
            // SAFETY: `inner` has allocated the block with this layout.
            unsafe { self.inner.dealloc(block, class.layout()) };
        }
    }
}

// SAFETY: A layout always maps to the same class, whose blocks are at least as large and as
// aligned. A block is either in one list, or belongs to one caller.
unsafe impl<A: GlobalAlloc> GlobalAlloc for BlockPool<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match Class::of(layout) {
            Some(class) => self.alloc_large(class),
            // SAFETY: The contract is the same.
            None => unsafe { self.inner.alloc(layout) },
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let class = Class::of(layout);
        let Some(block) = class.and_then(|it| self.take(it)) else {
            // SAFETY: Neither layout is empty.
            return unsafe { self.inner.alloc_zeroed(class.map_or(layout, Class::layout)) };
        };
        // SAFETY: The block has at least this size.
        unsafe { block.write_bytes(0, layout.size()) };
        block.as_ptr()
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: The caller passes the layout with which the block was allocated.
        unsafe {
            match Class::of(layout) {
                Some(class) => self.dealloc_large(block, class),
                None => self.inner.dealloc(block, layout),
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: The caller guarantees that the new layout is valid, and that the block has the
        // old one. The copy fits into both blocks.
        unsafe {
            let new_layout = Layout::from_size_align_unchecked(new_size, layout.align());
            match (Class::of(layout), Class::of(new_layout)) {
                (None, None) => self.inner.realloc(block, layout, new_size),
                (old, new) if old == new => block,
                _ => {
                    let moved = self.alloc(new_layout);
                    if !moved.is_null() {
                        ptr::copy_nonoverlapping(block, moved, layout.size().min(new_size));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

impl Class {
    /// The smallest class that fits; `None` if the pool has no such blocks.
    #[inline]
    const fn of(layout: Layout) -> Option<Self> {
        let size = layout.size();
        if size <= SMALL_BYTES_MAX || size > BLOCK_BYTES_MAX || layout.align() > ALIGN {
            return None;
        }
        let doublings = ((size - 1) / SMALL_BYTES_MAX).ilog2();
        let step = ((size - 1) / (SMALL_BYTES_MAX / STEPS)) >> doublings;
        Some(Self(doublings as usize * STEPS + step - STEPS))
    }

    const fn bytes(self) -> usize {
        (SMALL_BYTES_MAX / STEPS * (STEPS + self.0 % STEPS + 1)) << (self.0 / STEPS)
    }

    fn layout(self) -> Layout {
        Layout::from_size_align(self.bytes(), ALIGN).expect("the largest class has 4 MiB")
    }
}

impl FreeList {
    const fn new() -> Self {
        Self {
            top: None,
            count: 0,
            unused: 0,
        }
    }

    /// # Safety
    /// The block must be able to hold a pointer, and belongs to the list from now on.
    unsafe fn push(&mut self, block: *mut u8) {
        // SAFETY: See above.
        unsafe { block.cast::<Option<NonNull<u8>>>().write(self.top) };
        self.top = NonNull::new(block);
        self.count += 1;
    }

    fn pop(&mut self) -> Option<NonNull<u8>> {
        let block = self.top?;
        // SAFETY: `push` has written this pointer.
        self.top = unsafe { block.cast::<Option<NonNull<u8>>>().read() };
        self.count -= 1;
        self.unused = self.unused.min(self.count);
        Some(block)
    }
}

#[cfg(test)]
mod tests;

//! Per-thread read and write buffers that connections borrow while they have something to read or write.
//!
//! An idle connection owns no buffer. There is no await between taking a buffer and returning it, so each worker thread has at most one of each kind
//! in use.

use std::cell::Cell;

use bytes::BytesMut;

/// The size of one read: enough for hundreds of small packets, and small enough to stay in the CPU cache.
pub(crate) const READ_BYTES: usize = 64 * 1024;

/// A write buffer that has grown beyond this is freed instead of pooled.
const KEPT_BYTES_MAX: usize = 256 * 1024;

thread_local! {
    static READ: Cell<BytesMut> = Cell::new(BytesMut::new());
    static WRITE: Cell<BytesMut> = Cell::new(BytesMut::new());
}

/// Takes an empty buffer with a capacity of at least [`READ_BYTES`].
pub(crate) fn take_read() -> BytesMut {
    let mut buffer = READ.take();
    buffer.clear();
    // If no slice refers to the buffer any more, this reclaims it without allocating.
    buffer.reserve(READ_BYTES);
    buffer
}

/// Returns a read buffer to the pool.
pub(crate) fn give_read(buffer: BytesMut) {
    READ.set(buffer);
}

/// Takes an empty write buffer.
pub(crate) fn take_write() -> BytesMut {
    let mut buffer = WRITE.take();
    buffer.clear();
    buffer
}

/// Returns a write buffer to the pool.
pub(crate) fn give_write(buffer: BytesMut) {
    if buffer.capacity() <= KEPT_BYTES_MAX {
        WRITE.set(buffer);
    }
}

//! A shared pointer for handles to large subsystems, which keeps the build short.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

/// An [`Arc`] whose content is proven to be `Send` and `Sync` once, in [`new`](Self::new).
///
/// With a plain `Arc`, the compiler proves it again for each future that holds one, field by field, down into Raft, gRPC and the store. That
/// was a quarter of the build of `cluster`, and half of that of `admin`. The proof stops at a trait object. The price is an indirect call for each access.
pub struct OpaqueArc<T>(Arc<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> OpaqueArc<T> {
    /// Moves `content` to the heap, where it stays until the last clone is dropped.
    pub fn new(content: T) -> Self {
        Self(Arc::new(content))
    }
}

impl<T> Deref for OpaqueArc<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}

impl<T> Clone for OpaqueArc<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: Default + Send + Sync + 'static> Default for OpaqueArc<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T: fmt::Debug> fmt::Debug for OpaqueArc<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}

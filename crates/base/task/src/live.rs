//! A value that is replaced while tasks read it.

use std::sync::{Arc, PoisonError, RwLock};

/// Holds settings that can change at run time. A clone is independent of its original.
#[derive(Debug, Default)]
pub struct Live<T>(RwLock<Arc<T>>);

impl<T> Live<T> {
    /// Begins with `value`.
    pub fn new(value: T) -> Self {
        Self(RwLock::new(Arc::new(value)))
    }

    /// The current value. Read it for each request or round, but not for each message: all threads
    /// share its lock.
    pub fn get(&self) -> Arc<T> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the value for all later reads.
    pub fn set(&self, value: T) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(value);
    }
}

impl<T: Clone> Live<T> {
    /// Changes the value in place, before it is shared.
    pub fn get_mut(&mut self) -> &mut T {
        Arc::make_mut(self.0.get_mut().unwrap_or_else(PoisonError::into_inner))
    }
}

impl<T> Clone for Live<T> {
    fn clone(&self) -> Self {
        Self(RwLock::new(self.get()))
    }
}

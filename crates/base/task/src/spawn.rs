//! Starting tasks.
//!
//! Tokio's task code is compiled again for each type of future, closure and result, which took a large part of the build time of `cluster`. They are
//! therefore boxed here.

use std::any::Any;

use futures::FutureExt as _;
use tokio::task::{JoinError, JoinHandle};

/// As [`tokio::spawn`].
#[track_caller]
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(future.boxed())
}

/// As [`tokio::task::spawn_blocking`]: `work` starts at once, and goes on if the returned future is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let task = tokio::task::spawn_blocking(work);
    async { Ok(*task.await?.downcast().expect("`work` returns a `T`")) }
}

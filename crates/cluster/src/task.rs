//! Starting tasks.

use futures::FutureExt as _;
use tokio::task::JoinHandle;

/// Spawns a boxed future. Tokio's task code is compiled anew for each type of future, which took a good part of this crate's build.
pub(crate) fn spawn<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(future.boxed())
}

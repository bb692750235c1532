//! Starts the threads of a log, and joins them when its last handle is dropped.

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;

use super::OpenLog;
use crate::error::Error;

pub(super) struct Threads {
    pub(super) committer: Mutex<Option<JoinHandle<()>>>,
    pub(super) keeper: Mutex<Option<JoinHandle<()>>>,
    pub(super) shared: Arc<OpenLog>,
}

impl Threads {
    pub(super) fn end(&self) {
        self.shared.queue.close();
        self.shared.spares.give_up_when_full();
        for thread in [&self.committer, &self.keeper] {
            let handle = thread.lock().take();
            // A `done` callback may drop the last handle on the committer thread, which cannot join itself.
            if let Some(handle) = handle
                && handle.thread().id() != std::thread::current().id()
                && handle.join().is_err()
            {
                tracing::error!("a write-ahead log thread panicked");
            }
            // Stop the keeper only after the committer, which may need another spare segment to drain the queue.
            self.shared.spares.close();
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.end();
    }
}

pub(super) fn spawn(
    name: &str,
    dir: &Path,
    run: impl FnOnce() + Send + 'static,
) -> Result<Mutex<Option<JoinHandle<()>>>, Error> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(run)
        .map(|handle| Mutex::new(Some(handle)))
        .map_err(Error::io("start a thread for", dir))
}

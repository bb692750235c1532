//! Lets the small reads that are ready at the same moment share a blocking thread.
//!
//! In a large cluster, a chat list reads one or two chats from each of many partitions. Waking a
//! thread for each would cost more than the reads.

use magpie_history::Error;
use magpie_rpc::Rounds;

use crate::proto::HistoryPage;

/// A thread takes no further read once it has this many selections, so that slow disks are still
/// read in parallel.
const SELECTIONS_PER_THREAD: usize = 16;
const READS_PER_ROUND: usize = 256;

type Pages = Result<Vec<HistoryPage>, Error>;

struct Read {
    selections: usize,
    work: Box<dyn FnOnce() -> Pages + Send>,
}

pub(super) struct SharedThreads(Rounds<(), Read, Pages>);

impl SharedThreads {
    pub(super) fn new() -> Self {
        Self(Rounds::new(READS_PER_ROUND, |(), mut waiters| {
            while !waiters.is_empty() {
                let mut selections = 0;
                let is_last = |(read, _): &(Read, _)| {
                    selections += read.selections;
                    selections >= SELECTIONS_PER_THREAD
                };
                let last = waiters.iter().position(is_last);
                let share =
                    Vec::from_iter(waiters.drain(..last.map_or(waiters.len(), |it| it + 1)));
                drop(magpie_task::spawn_blocking(move || {
                    let results = share.into_iter().map(|(read, to)| ((read.work)(), to));
                    // Replies that are sent together wake their task once.
                    for (pages, to) in Vec::from_iter(results) {
                        let _ = to.send(pages);
                    }
                }));
            }
            Box::pin(async {})
        }))
    }

    /// Runs a read of that many selections on a blocking thread. A large one delays no other.
    pub(super) async fn run(
        &self,
        selections: usize,
        work: impl FnOnce() -> Pages + Send + 'static,
    ) -> Pages {
        if selections >= SELECTIONS_PER_THREAD {
            return crate::replica::blocking(work).await;
        }
        let work = Box::new(work);
        let pages = self.0.ask((), Read { selections, work }).await;
        // The reply is missing only when the runtime is shutting down.
        pages.unwrap_or(Err(Error::Closed))
    }
}

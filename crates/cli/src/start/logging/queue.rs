//! Carries the log to its destination through a bounded queue and a thread of its own.
//!
//! A pipe that nobody reads, or a hung disk, then blocks only that thread. A full queue drops new
//! lines, and the log reports their number when it flows again.

use std::io::{self, Write};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The most bytes that wait. The thread holds at most as many again.
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// How long a process that ends waits for its last lines.
const FLUSH_WITHIN: Duration = Duration::from_secs(1);

/// Takes one line per write, and never blocks. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LogQueue(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    has_work: Condvar,
    is_flushed: Condvar,
}

#[derive(Default)]
struct State {
    lines: Vec<u8>,
    /// The number of lines that were dropped after `lines`.
    dropped: u64,
    is_writing: bool,
}

impl State {
    const fn is_empty(&self) -> bool {
        self.lines.is_empty() && self.dropped == 0
    }
}

impl LogQueue {
    /// Starts the thread, which runs until the process ends.
    pub(super) fn start(destination: impl Write + Send + 'static) -> io::Result<Self> {
        let queue = Self(Arc::default());
        let shared = Arc::clone(&queue.0);
        let thread = std::thread::Builder::new().name(String::from("log-output"));
        thread.spawn(move || shared.write_to(destination))?;
        Ok(queue)
    }

    /// Queues `last` even if the queue is full, and waits a limited time until all is written.
    /// Call it before the process ends or replaces itself.
    pub(crate) fn finish(&self, last: &str) {
        let mut state = self.0.state.lock();
        state.lines.extend_from_slice(last.as_bytes());
        self.0.has_work.notify_one();
        let is_busy = |state: &mut State| state.is_writing || !state.is_empty();
        self.0
            .is_flushed
            .wait_while_for(&mut state, is_busy, FLUSH_WITHIN);
    }
}

impl Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.0.state.lock();
        // No shorter line follows a dropped one, so that the log has a single gap.
        let fits = state.dropped == 0 && state.lines.len() + line.len() <= QUEUED_BYTES_MAX;
        if fits {
            state.lines.extend_from_slice(line);
        } else {
            state.dropped += 1;
        }
        drop(state);
        self.0.has_work.notify_one();
        if !fits {
            count_dropped();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Shared {
    fn write_to(&self, mut destination: impl Write) {
        loop {
            let State { lines, dropped, .. } = self.take();
            if dropped > 0 {
                // The queue has just been emptied, so this line marks the gap.
                tracing::warn!(
                    dropped,
                    "log lines were dropped: standard error is too slow"
                );
            }
            // Processes that share a pipe do not split each other's lines if each is one write.
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                if destination.write_all(line).is_err() {
                    count_dropped();
                }
            }
        }
    }

    /// Waits for work, and empties the queue.
    fn take(&self) -> State {
        let mut state = self.state.lock();
        state.is_writing = false;
        self.is_flushed.notify_all();
        self.has_work.wait_while(&mut state, |it| it.is_empty());
        let taken = mem::take(&mut *state);
        state.is_writing = true;
        taken
    }
}

fn count_dropped() {
    magpie_metrics::LOGGING_LOST_TOTAL.increment(1);
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn a_blocked_destination_costs_only_the_lines_beyond_the_limit() {
        let (reader, writer) = io::pipe().unwrap();
        let mut queue = LogQueue::start(writer).unwrap();
        let line = |number: usize| format!("{number:0999}");
        let count = 3 * QUEUED_BYTES_MAX / 1000;
        for number in 0..count {
            queue.write_all((line(number) + "\n").as_bytes()).unwrap();
            assert!(queue.0.state.lock().lines.len() <= QUEUED_BYTES_MAX);
        }
        queue.finish("last\n");
        let written = BufReader::new(reader).lines().map(Result::unwrap);
        let written = Vec::from_iter(written.take_while(|it| it != "last"));
        assert!(written.len() < count);
        assert!(written.is_sorted());
        let first = QUEUED_BYTES_MAX / 1000;
        assert!(written[..first] == Vec::from_iter((0..first).map(line)));
    }
}

//! The audit log: operators' changes, and refused access.
//!
//! Every event is a tracing event with the target `audit`, and a line of JSON in a file if one is configured. Recording never blocks: a
//! dedicated thread writes the file. Repeated refusals are logged once and then counted (`flood`). They may fill only part of the queue, so
//! that a flood cannot hide a change. Events contain names, addresses and topics, never passwords, tokens or payloads. This crate knows
//! neither MQTT nor the API.
//!
//! [`escape()`] makes a client's text safe for this log, for the node's log and for terminals.

mod escape;
mod event;
mod flood;
mod notice;
mod writer;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

pub use escape::{escape, escape_lines};
pub use event::{Change, Refusal, What};

use event::Line;
use flood::Flood;
use parking_lot::Mutex;
use writer::{AuditFile, Message, WriterSignals};

/// The capacity of the writer's queue.
const QUEUE: usize = 4096;
/// The part of the queue that refusals may fill.
const QUEUE_REFUSALS: usize = 2048;
/// How often the counts of repeated refusals are checked.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// The audit log of one node. Cheap to clone.
#[derive(Clone)]
pub struct Audit {
    inner: Arc<Recorder>,
}

struct Recorder {
    /// Separate from `flood`, so that a port scan cannot hide who failed to log in.
    notices: Mutex<Flood>,
    flood: Mutex<Flood>,
    /// `None`: no file, only tracing.
    writer: Option<SyncSender<Message>>,
    /// Shared with the writer thread.
    signals: Arc<WriterSignals>,
    node: String,
}

/// Why the audit log cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be opened.
    #[error("the audit log {0} cannot be opened: {1}")]
    Open(String, std::io::Error),
    /// A thread cannot be started.
    #[error("the audit log cannot be written: {0}")]
    Thread(std::io::Error),
}

impl Audit {
    /// An audit log whose events go to tracing only.
    pub fn without_file(node: &str) -> Self {
        Self::new(node, None, Arc::default())
    }

    /// Opens the file for appending and starts the writer thread. A new file is accessible to its owner only.
    ///
    /// # Errors
    /// The file or a thread is unavailable. The node must not run without a configured audit log.
    pub fn start(node: &str, file: Option<&Path>) -> Result<Self, Error> {
        let Some(path) = file else {
            return Self::without_file(node).swept();
        };
        let file = AuditFile::open(path)
            .map_err(|error| Error::Open(path.display().to_string(), error))?;
        let (sender, receiver) = sync_channel(QUEUE);
        let signals = Arc::new(WriterSignals::default());
        let written = Arc::clone(&signals);
        std::thread::Builder::new()
            .name(String::from("audit"))
            .spawn(move || file.write_all_of(&receiver, &written))
            .map_err(Error::Thread)?;
        Self::new(node, Some(sender), signals).swept()
    }

    /// Records an operator's change, successful or not.
    pub fn change(&self, change: &Change<'_>) {
        change.trace();
        let line = Line::of_change(&self.inner.node, change);
        self.send(Message::Change(line));
    }

    /// Records refused access. It may be called for each packet of a flood: repetitions within ten seconds are only counted.
    pub fn refused(&self, refusal: &Refusal<'_>) {
        count(refusal.what, 1);
        let is_new = self.inner.flood.lock().admit(refusal, Instant::now());
        if is_new {
            self.record(refusal, 0);
        }
    }

    /// Checks that [`reopen`](Self::reopen), which does not wait for its result, can open the file. It blocks on file I/O.
    ///
    /// # Errors
    /// [`Error::Open`].
    pub fn check_file(path: &Path) -> Result<(), Error> {
        let opened = writer::append_to(path).map(drop);
        opened.map_err(|error| Error::Open(path.display().to_string(), error))
    }

    /// Reopens the file after log rotation.
    pub fn reopen(&self) {
        self.inner.signals.is_moved.store(true, Ordering::Release);
        self.send(Message::Reopen);
    }

    /// Waits at most `within` until all recorded events are in the file.
    pub fn flush(&self, within: Duration) {
        self.sweep(Instant::now() + Duration::from_secs(3600));
        let (done, is_done) = sync_channel(1);
        self.send(Message::Flush(done));
        // The node is stopping, and does so after a timeout too.
        let _ = is_done.recv_timeout(within);
    }

    /// Logs a client's problem that is not about access control, such as a protocol error, at the default level under the target `clients`. It is
    /// rate limited like [`refused`](Self::refused), but neither written to the audit file nor counted as refused access.
    ///
    /// `why` is the line's message. `topic` may be any text that explains the problem, and is logged as `detail`.
    pub fn notice(&self, notice: &Refusal<'_>) {
        let is_new = self.inner.notices.lock().admit(notice, Instant::now());
        if is_new {
            notice::log(notice, 0);
        }
    }

    fn new(node: &str, writer: Option<SyncSender<Message>>, signals: Arc<WriterSignals>) -> Self {
        for what in What::ALL {
            count(what, 0);
        }
        Self {
            inner: Arc::new(Recorder {
                notices: Mutex::default(),
                flood: Mutex::default(),
                writer,
                signals,
                node: node.to_owned(),
            }),
        }
    }

    /// Starts the thread that logs the counts of repeated refusals. It ends when the last handle is dropped.
    fn swept(self) -> Result<Self, Error> {
        let weak = Arc::downgrade(&self.inner);
        let sweep = move || {
            while let Some(inner) = weak.upgrade() {
                Self { inner }.sweep(Instant::now());
                std::thread::sleep(SWEEP_EVERY);
            }
        };
        std::thread::Builder::new()
            .name(String::from("audit-sweep"))
            .spawn(sweep)
            .map_err(Error::Thread)?;
        Ok(self)
    }

    fn sweep(&self, now: Instant) {
        let repeated = self.inner.flood.lock().take_expired(now);
        for (refusal, times) in repeated {
            self.record(&refusal.as_refusal(), times);
        }
        let repeated = self.inner.notices.lock().take_expired(now);
        for (notice, times) in repeated {
            notice::log(&notice.as_refusal(), times);
        }
    }

    fn record(&self, refusal: &Refusal<'_>, repeated: u64) {
        refusal.trace(repeated);
        if self.inner.writer.is_none() {
            return;
        }
        if self.inner.signals.waiting.fetch_add(1, Ordering::Relaxed) >= QUEUE_REFUSALS {
            self.inner.signals.waiting.fetch_sub(1, Ordering::Relaxed);
            writer::lost();
            return;
        }
        let line = Line::of_refusal(&self.inner.node, refusal, repeated);
        if !self.send(Message::Refusal(line)) {
            self.inner.signals.waiting.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns false if the queue is full and the message is dropped.
    fn send(&self, message: Message) -> bool {
        let Some(writer) = &self.inner.writer else {
            return true;
        };
        let is_line = message.is_line();
        let sent = writer.try_send(message).is_ok();
        if !sent && is_line {
            writer::lost();
        }
        sent
    }
}

fn count(what: What, refusals: u64) {
    magpie_metrics::ACCESS_REFUSED_TOTAL
        .with(what.name())
        .increment(refusals);
}

impl std::fmt::Debug for Audit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Audit")
    }
}

#[cfg(test)]
mod tests;

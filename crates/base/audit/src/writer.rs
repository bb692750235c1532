//! The file, and the thread that writes to it.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::Duration;

use magpie_task::Throttle;

use crate::event::Line;

/// The shortest interval between errors about lost lines.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// A request to the writer thread.
pub(crate) enum Message {
    Change(Line),
    Refusal(Line),
    /// Wakes the thread, which checks [`WriterSignals::is_moved`] at every message.
    Reopen,
    /// Answered when all earlier lines are written.
    Flush(SyncSender<()>),
}

impl Message {
    pub(crate) const fn is_line(&self) -> bool {
        matches!(self, Self::Change(_) | Self::Refusal(_))
    }
}

/// Counts a dropped line.
pub(crate) fn lost() {
    magpie_metrics::AUDIT_LOST_TOTAL.increment(1);
}

/// The state that the handles share with the writer thread.
#[derive(Default)]
pub(crate) struct WriterSignals {
    /// Refusals in the queue.
    pub(crate) waiting: AtomicUsize,
    /// The file must be reopened before the next line. A message alone would be lost if the queue is full.
    pub(crate) is_moved: AtomicBool,
}

/// The open file.
pub(crate) struct AuditFile {
    path: PathBuf,
    file: File,
    /// The same file, unless it is a pipe or a device, or may not be read.
    reader: Option<File>,
    warnings: Throttle,
}

impl AuditFile {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            file: append_to(path)?,
            reader: reader_of(path),
            warnings: Throttle::new(WARN_EVERY),
        })
    }

    /// Writes until no handle is left.
    pub(crate) fn write_all_of(mut self, messages: &Receiver<Message>, signals: &WriterSignals) {
        while let Ok(message) = messages.recv() {
            if signals.is_moved.swap(false, Ordering::AcqRel) {
                self.reopen();
            }
            if magpie_platform::is_deleted(&self.file) {
                self.save_deleted();
            }
            match message {
                Message::Change(line) => self.write(&line),
                Message::Refusal(line) => {
                    signals.waiting.fetch_sub(1, Ordering::Relaxed);
                    self.write(&line);
                }
                Message::Reopen => {}
                // The caller may have timed out.
                Message::Flush(done) => drop(done.try_send(())),
            }
        }
    }

    fn reopen(&mut self) {
        match append_to(&self.path) {
            Ok(file) => self.continue_in(file),
            Err(error) => tracing::error!(
                %error,
                path = %self.path.display(),
                "cannot reopen the audit log, still writing to the old file"
            ),
        }
    }

    fn continue_in(&mut self, file: File) {
        self.file = file;
        self.reader = reader_of(&self.path);
    }

    /// Continues in a new file that begins with the deleted lines. If the path exists, the file
    /// was rotated without a reload, and its lines are not copied.
    fn save_deleted(&mut self) {
        let is_rotated = self.path.exists();
        let Ok(mut file) = append_to(&self.path) else {
            return magpie_metrics::FILES_UNSAVED_TOTAL.increment(1);
        };
        if !is_rotated {
            let copy = |reader| io::copy(reader, &mut file).is_ok();
            let is_saved = self.reader.as_mut().is_some_and(copy);
            magpie_metrics::FILES_DELETED_TOTAL.increment(1);
            tracing::error!(path = %self.path.display(), is_saved, "another program has deleted the audit log");
        }
        self.continue_in(file);
    }

    /// Writes a line in one call, so that the lines of two processes do not interleave.
    fn write(&mut self, Line(line): &Line) {
        let Err(error) = self.file.write_all(line) else {
            return;
        };
        lost();
        if self.warnings.admits() {
            tracing::error!(%error, path = %self.path.display(), "cannot write the audit log, lines are lost");
        }
    }
}

fn reader_of(path: &Path) -> Option<File> {
    path.is_file().then(|| File::open(path).ok())?
}

pub(crate) fn append_to(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)
}

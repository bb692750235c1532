//! The progress of a long command, such as a backup, on standard error if that is a terminal.

use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use magpie_backup::Progress;

const WIDTH: u64 = 30;
const DRAW_EVERY: Duration = Duration::from_millis(100);

/// One line that is redrawn, and erased when this value is dropped.
pub(crate) struct ProgressBar {
    is_shown: bool,
    drawn: Option<Instant>,
    /// The size of the backup, as last reported.
    total_bytes: u64,
}

impl ProgressBar {
    pub(crate) fn new() -> Self {
        Self {
            is_shown: io::stderr().is_terminal(),
            drawn: None,
            total_bytes: 0,
        }
    }

    /// One that draws nothing, for one of several concurrent transfers.
    pub(crate) const fn hidden() -> Self {
        Self {
            is_shown: false,
            drawn: None,
            total_bytes: 0,
        }
    }

    /// Erases the line, so that a message can take its place.
    pub(crate) fn clear(&mut self) {
        if self.drawn.take().is_some() {
            replace_line("");
        }
    }

    /// The node is collecting the rows.
    pub(crate) fn collecting(&mut self, progress: Progress) {
        self.total_bytes = progress.bytes + progress.history_bytes;
        let (done, total) = (progress.groups_done.into(), progress.groups.into());
        self.draw("collecting ", done, total, progress.bytes);
    }

    /// The expected size of the backup before compression.
    pub(crate) const fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// So many bytes of the backup have arrived. `done` is the same with history at its size before compression.
    pub(crate) fn downloading(&mut self, done: u64, bytes: u64) {
        self.draw("downloading", done, self.total_bytes, bytes);
    }

    /// Shows that `done` of `total` is done, which is so many `bytes`.
    pub(crate) fn draw(&mut self, phase: &str, done: u64, total: u64, bytes: u64) {
        self.draw_with(phase, done, total, ByteSize(bytes));
    }

    /// As [`draw`](Self::draw), with an `amount` in any unit.
    pub(crate) fn draw_with(&mut self, phase: &str, done: u64, total: u64, amount: impl Display) {
        if !self.is_shown || self.drawn.is_some_and(|at| at.elapsed() < DRAW_EVERY) {
            return;
        }
        self.drawn = Some(Instant::now());
        let percent = done.min(total).saturating_mul(100) / total.max(1);
        let bar: String = (0..WIDTH)
            .map(|at| if at < percent * WIDTH / 100 { '#' } else { '-' })
            .collect();
        replace_line(&format!("{phase} [{bar}] {percent:3}% {amount}"));
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Bypasses `eprint!`, which would escape the control characters.
fn replace_line(text: &str) {
    // The backup does not depend on the terminal.
    let _ = write!(io::stderr(), "\r\x1b[K{text}");
}

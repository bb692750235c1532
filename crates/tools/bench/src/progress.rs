//! The line of progress on a terminal.

use std::io::{IsTerminal, Write};

/// Replaces the line of progress; an empty text clears it.
pub(super) fn show_progress(text: &str) {
    let mut stderr = std::io::stderr().lock();
    if stderr.is_terminal() {
        // Progress that cannot be shown is no error.
        let _ = write!(stderr, "\r\x1b[K{text}").and_then(|()| stderr.flush());
    }
}

//! Replacements for `print!` and related macros. Those of the standard library panic when the reader closes the pipe, as `head` does.
//!
//! They also escape control characters, so that no command can pass a client's text to the terminal raw. JSON keeps its values.

use std::fmt;
use std::io::{ErrorKind, Write as _};

use magpie_audit::escape_lines;

/// Prints to standard output.
#[macro_export]
macro_rules! print {
    ($($text:tt)*) => { $crate::print::out(format_args!($($text)*)) };
}

/// Prints a line to standard output.
#[macro_export]
macro_rules! println {
    () => { $crate::print::out(format_args!("\n")) };
    ($($text:tt)*) => { $crate::print::out(format_args!("{}\n", format_args!($($text)*))) };
}

/// Prints to standard error.
#[macro_export]
macro_rules! eprint {
    ($($text:tt)*) => { $crate::print::error(format_args!($($text)*)) };
}

/// Prints a line to standard error.
#[macro_export]
macro_rules! eprintln {
    ($($text:tt)*) => { $crate::print::error(format_args!("{}\n", format_args!($($text)*))) };
}

/// Writes to standard output. Exits the process on any error but a closed pipe, such as a full disk.
pub fn out(text: fmt::Arguments<'_>) {
    match std::io::stdout().write_all(escape_lines(&text.to_string()).as_bytes()) {
        Ok(()) => {}
        // The reader, such as `head` or a pager, has exited. The command still finishes its work.
        Err(cause) if cause.kind() == ErrorKind::BrokenPipe => {}
        Err(cause) => {
            eprintln!("magpie: the output cannot be written: {cause}");
            std::process::exit(1);
        }
    }
}

/// Writes to standard error.
pub fn error(text: fmt::Arguments<'_>) {
    // There is no other place to complain.
    let _ = std::io::stderr().write_all(escape_lines(&text.to_string()).as_bytes());
}

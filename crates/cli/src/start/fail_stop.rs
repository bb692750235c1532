//! Ends the process on any panic. A node that has lost one of its tasks would keep running, but no longer work correctly.

use std::panic::PanicHookInfo;

use tracing::error;

use super::logging::LogQueue;

/// From now on a panic anywhere, in any kind of build, ends the process with `code`.
pub(super) fn install(code: u8, log: LogQueue) {
    std::panic::set_hook(Box::new(move |info| {
        let place = info.location().map(ToString::to_string).unwrap_or_default();
        let what = message(info);
        error!(place, what, "panicked, the node stops itself");
        let backtrace = std::backtrace::Backtrace::capture();
        log.finish(&format!("magpie: a bug: {what} at {place}\n{backtrace}\n"));
        std::process::exit(i32::from(code));
    }));
}

fn message<'a>(info: &'a PanicHookInfo<'_>) -> &'a str {
    let payload = info.payload();
    payload
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message")
}

//! Spawns tasks whose panic ends the process, and that log within the span of the connection they work for.

use std::future::{Future, poll_fn};
use std::pin::Pin;

use tokio::task::JoinHandle;
use tracing::level_filters::LevelFilter;
use tracing::{Instrument, Span};

/// Spawns a task in the caller's span. See [`spawn_in`].
#[track_caller]
pub(crate) fn spawn<F>(future: F) -> JoinHandle<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    // Connection spans have the debug level. Below it, one atomic load replaces the lookup of the current span.
    let span = match LevelFilter::current() >= LevelFilter::DEBUG {
        true => Span::current(),
        false => Span::none(),
    };
    spawn_in(span, future)
}

/// Spawns a task in `span`. A disabled span is dropped here, so it costs the task neither memory nor time.
///
/// A panic of the task aborts the process. tokio would catch it and continue, but a node that has lost a task is only half working.
#[track_caller]
pub(crate) fn spawn_in<F>(span: Span, future: F) -> JoinHandle<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    // The future is boxed, because an async block around it would store it twice: once captured and once awaited.
    let mut future: Pin<Box<dyn Future<Output = ()> + Send>> = match span.is_disabled() {
        true => Box::pin(future),
        false => Box::pin(future.instrument(span)),
    };
    tokio::spawn(poll_fn(move |cx| {
        // The guard covers each poll, not the whole task, because a runtime that is dropped during an unrelated panic drops its tasks too.
        let _guard = AbortOnPanic;
        future.as_mut().poll(cx)
    }))
}

struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The panic hook has already printed the location.
            std::process::abort();
        }
    }
}

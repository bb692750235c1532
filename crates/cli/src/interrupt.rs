//! Ctrl-C and SIGTERM for the clients of the command line: the first asks them to end in order, a second ends them at once.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Tells that somebody wants an end.
#[derive(Clone, Debug)]
pub(crate) struct Interrupt {
    /// The number of the signal.
    asked: watch::Receiver<Option<u8>>,
}

/// As shells tell of a process that a signal ended.
const CODE_OF_SIGNALS: u8 = 128;

impl Interrupt {
    /// Listens from now on, in a thread of its own: the command's may hang in a write to a pipe that nobody reads. With `patience`, the
    /// command has no longer than that to end.
    ///
    /// # Errors
    /// If the system takes no handler or no thread.
    pub(crate) fn listen(patience: Option<Duration>) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let kinds = [SignalKind::interrupt(), SignalKind::terminate()];
        let [mut interrupt, mut terminate] = {
            let _guard = runtime.enter();
            let [interrupt, terminate] = kinds.map(signal);
            [interrupt?, terminate?]
        };
        let (tell, asked) = watch::channel(None);
        let mut next = async move || {
            let kind = tokio::select! {
                _ = interrupt.recv() => SignalKind::interrupt(),
                _ = terminate.recv() => SignalKind::terminate(),
            };
            u8::try_from(kind.as_raw_value()).unwrap_or_default()
        };
        std::thread::Builder::new()
            .name("signals".to_owned())
            .spawn(move || {
                let last = runtime.block_on(async {
                    let first = next().await;
                    // Whoever does not listen any more is about to end.
                    let _ = tell.send(Some(first));
                    match patience {
                        Some(patience) => tokio::time::timeout(patience, next())
                            .await
                            .unwrap_or(first),
                        None => next().await,
                    }
                });
                std::process::exit((CODE_OF_SIGNALS + last).into());
            })?;
        Ok(Self { asked })
    }

    /// Waits until somebody asks; at once if somebody has.
    pub(crate) async fn wait(&self) {
        let mut asked = self.asked.clone();
        if asked.wait_for(Option::is_some).await.is_err() {
            // Its thread lives as long as the process.
            std::future::pending().await
        }
    }

    /// Waits until somebody asks, and then for `time`.
    pub(crate) async fn wait_and(&self, time: Duration) {
        self.wait().await;
        tokio::time::sleep(time).await;
    }

    /// Whether somebody has asked.
    pub(crate) fn is_asked(&self) -> bool {
        self.asked.borrow().is_some()
    }

    /// Whether it was SIGTERM, which a program sends, and not Ctrl-C.
    pub(crate) fn is_termination(&self) -> bool {
        let signal = self.asked.borrow().map(i32::from);
        signal == Some(SignalKind::terminate().as_raw_value())
    }

    /// The exit code of a command whose work was cut short.
    pub(crate) fn exit_code(&self) -> ExitCode {
        let signal = self.asked.borrow().unwrap_or_default();
        ExitCode::from(CODE_OF_SIGNALS + signal)
    }
}

//! Ctrl-C and SIGTERM for the clients and the load generator: the first signal asks for a clean exit, a second exits at once.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Reports whether a signal has arrived.
#[derive(Clone, Debug)]
pub struct Interrupt {
    /// The number of the signal.
    asked: watch::Receiver<Option<u8>>,
}

/// Shells report a process that a signal ended as this plus the signal's number.
const SIGNAL_EXIT_BASE: u8 = 128;

impl Interrupt {
    /// Handles signals from now on, in a separate thread, because the command's thread may block writing to a pipe that is not read. With `grace`,
    /// the process exits that long after the first signal at the latest.
    ///
    /// # Errors
    /// If the operating system refuses a handler or a thread.
    pub fn listen(grace: Option<Duration>) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let kinds = [SignalKind::interrupt(), SignalKind::terminate()];
        let [mut interrupt, mut terminate] = {
            let _guard = runtime.enter();
            let [interrupt, terminate] = kinds.map(signal);
            [interrupt?, terminate?]
        };
        let (sender, asked) = watch::channel(None);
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
                    // Without a receiver, the command is about to exit anyway.
                    let _ = sender.send(Some(first));
                    match grace {
                        Some(grace) => tokio::time::timeout(grace, next()).await.unwrap_or(first),
                        None => next().await,
                    }
                });
                std::process::exit((SIGNAL_EXIT_BASE + last).into());
            })?;
        Ok(Self { asked })
    }

    /// Waits for the first signal; returns at once if it has arrived.
    pub async fn wait(&self) {
        let mut asked = self.asked.clone();
        if asked.wait_for(Option::is_some).await.is_err() {
            // Its thread lives as long as the process.
            std::future::pending().await
        }
    }

    /// Waits for the first signal, and then for `time`.
    pub async fn wait_and(&self, time: Duration) {
        self.wait().await;
        tokio::time::sleep(time).await;
    }

    /// Whether a signal has arrived.
    pub fn is_asked(&self) -> bool {
        self.asked.borrow().is_some()
    }

    /// Whether it was SIGTERM, which a program sends, and not Ctrl-C.
    pub fn is_termination(&self) -> bool {
        let signal = self.asked.borrow().map(i32::from);
        signal == Some(SignalKind::terminate().as_raw_value())
    }

    /// The exit code of a command that the signal interrupted.
    pub fn exit_code(&self) -> ExitCode {
        let signal = self.asked.borrow().unwrap_or_default();
        ExitCode::from(SIGNAL_EXIT_BASE + signal)
    }
}

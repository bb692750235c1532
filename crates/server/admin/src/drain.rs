//! Whether this node should serve clients or be drained. The API and the shutdown set this state, and the `node` crate acts on it.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::watch;

/// The drain state of this node. It is not stored: a restart ends a drain.
#[derive(Default)]
pub(crate) struct Drain {
    mode: watch::Sender<Mode>,
    claims: AtomicUsize,
}

#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Mode {
    #[default]
    Serving,
    /// By an operator's request, which can be undone.
    Drained,
    Stopping,
}

/// Shows other nodes that this node is checking whether it may drain, for as long as this value exists.
pub(crate) struct Claim<'a>(&'a AtomicUsize);

impl Drain {
    pub(crate) fn is_on(&self) -> bool {
        *self.mode.borrow() != Mode::Serving
    }

    /// Resolves when [`is_on`](Self::is_on) has this value.
    pub(crate) async fn until(&self, is_on: bool) {
        let mut mode = self.mode.subscribe();
        // The sender lives in `self`.
        let _ = mode
            .wait_for(|mode| (*mode != Mode::Serving) == is_on)
            .await;
    }

    pub(crate) fn begin(&self) {
        self.set(Mode::Drained);
    }

    /// Ends a drain. Returns false if the node is stopping.
    pub(crate) fn end(&self) -> bool {
        self.set(Mode::Serving)
    }

    /// Drains the node for good.
    pub(crate) fn stop(&self) {
        self.set(Mode::Stopping);
    }

    pub(crate) fn claim(&self) -> Claim<'_> {
        self.claims.fetch_add(1, Ordering::SeqCst);
        Claim(&self.claims)
    }

    pub(crate) fn is_claimed(&self) -> bool {
        self.claims.load(Ordering::SeqCst) > 0
    }

    fn set(&self, new: Mode) -> bool {
        self.mode.send_if_modified(|mode| {
            let may_change = *mode != Mode::Stopping;
            if may_change {
                *mode = new;
            }
            may_change
        })
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_can_be_undone_but_a_stop_cannot() {
        let drain = Drain::default();
        drain.begin();
        assert!(drain.is_on() && drain.end() && !drain.is_on());
        drain.stop();
        drain.begin();
        assert!(!drain.end() && drain.is_on());
    }
}

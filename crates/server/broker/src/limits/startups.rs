//! Tracks the work that new connections cause beyond their commits: reading their memberships, and their chat lists. A round of
//! a listener's admission waits for it.

use parking_lot::Mutex;
use tokio::sync::watch;

/// The work that has begun since the last round.
#[derive(Default)]
pub(crate) struct Startups(Mutex<watch::Sender<()>>);

/// The work goes on until this is dropped.
pub(crate) struct Startup(
    #[expect(dead_code, reason = "its sender notices the drop")] watch::Receiver<()>,
);

impl Startups {
    pub(crate) fn begin(&self) -> Startup {
        Startup(self.0.lock().subscribe())
    }

    /// Resolves when the work that has begun between the last call and this one is done.
    pub(crate) async fn done(&self) {
        let begun = std::mem::take(&mut *self.0.lock());
        begun.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_round_waits_for_earlier_work_and_not_for_later() {
        let startups = Startups::default();
        let (earlier, mut round) = (startups.begin(), pin!(startups.done()));
        assert!((&mut round).now_or_never().is_none());
        let _later = startups.begin();
        drop(earlier);
        assert!(round.now_or_never().is_some());
    }
}

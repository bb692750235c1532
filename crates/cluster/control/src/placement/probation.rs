//! The back-off before a node gets work again that it has failed at. Without work, it looks healthy.

use std::time::Duration;

use tokio::time::Instant;

/// The first back-off, in election timeouts: 30 s by default.
const FIRST_TIMEOUTS: u32 = 60;
const DOUBLINGS_MAX: u32 = 5;
/// Failures are forgotten this many election timeouts after a back-off has ended.
const FORGOTTEN_TIMEOUTS: u32 = 1200;

/// The recent failures of one node.
#[derive(Default)]
pub(crate) struct Probation {
    failures: u32,
    until: Option<Instant>,
}

impl Probation {
    /// Begins a back-off, unless this is among the first `tolerated` failures.
    pub(crate) fn fail(&mut self, tolerated: u32, election_timeout: Duration) {
        if self
            .until
            .is_some_and(|until| until.elapsed() > election_timeout * FORGOTTEN_TIMEOUTS)
        {
            self.failures = 0;
        }
        let doublings = self.failures.checked_sub(tolerated);
        let timeouts = doublings.map_or(0, |it| FIRST_TIMEOUTS << it.min(DOUBLINGS_MAX));
        self.until = Some(Instant::now() + election_timeout * timeouts);
        self.failures += 1;
    }

    pub(crate) fn is_over(&self) -> bool {
        self.until.is_none_or(|until| Instant::now() >= until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_back_off_doubles_up_to_a_limit_and_is_forgotten() {
        let mut probation = Probation::default();
        for _ in 0..2 {
            for expected_s in [0, 30, 60, 120, 240, 480, 960, 960] {
                probation.fail(1, Duration::from_millis(500));
                let began = Instant::now();
                while !probation.is_over() {
                    tokio::time::advance(Duration::from_secs(10)).await;
                }
                assert_eq!(began.elapsed().as_secs(), expected_s);
            }
            tokio::time::advance(Duration::from_secs(601)).await;
        }
    }
}

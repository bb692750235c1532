//! The one policy for the pause before a retry.
//!
//! A loop chooses a class by what is waiting for it. The pause is constant if the attempt is cheap, because most failures end with an
//! election, and a longer pause would prolong them. It doubles if attempts dial or call a node that may stay away for a long time.

use std::time::Duration;

use tokio::time::Sleep;

/// How soon a failed attempt is repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backoff {
    /// 30 ms: messages or a client's request are waiting.
    Prompt,
    /// 100 ms: a short delay goes unnoticed, or there is one such loop for each client.
    Background,
    /// 1 s: another mechanism covers the failure meanwhile, or the attempt is expensive.
    Slow,
    /// 10 s: the failure probably lasts until an operator acts.
    Rare,
}

impl Backoff {
    /// The constant pause, which is also the first of the growing ones.
    pub const fn first(self) -> Duration {
        Duration::from_millis(match self {
            Self::Prompt => 30,
            Self::Background => 100,
            Self::Slow => 1000,
            Self::Rare => 10_000,
        })
    }

    /// Sleeps for the constant pause.
    pub fn pause(self) -> Sleep {
        tokio::time::sleep(self.first())
    }

    /// The growing pause after `retries` failed retries: it doubles with each, up to `max`.
    pub fn after(self, retries: u32, max: Duration) -> Duration {
        let factor = 2u32.saturating_pow(retries);
        self.first().saturating_mul(factor).min(max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_growing_pause_doubles_up_to_its_limit() {
        let after = |retries| Backoff::Background.after(retries, Duration::from_secs(1));
        let pauses = [0, 1, 3, 4, u32::MAX].map(|it| after(it).as_millis());
        assert_eq!(pauses, [100, 200, 800, 1000, 1000]);
    }
}

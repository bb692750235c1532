//! The clock by which history expires. A node notices within a second that its wall clock has jumped, and is not ready then. A floor never
//! goes back, so this clock follows a jump ahead only later than that.

use std::time::Duration;

use tokio::time::Instant;

/// A reading is trusted at this age.
const TRUSTED_AFTER: Duration = Duration::from_secs(3);
/// The wall clock may gain this much on the monotonic one without being held back.
const SLACK_MS: u64 = 1000;

/// Two earlier readings of the wall clock in Unix milliseconds, the older one first.
#[derive(Default)]
pub(crate) struct ExpiryClock(Option<[(u64, Instant); 2]>);

impl ExpiryClock {
    pub(super) fn now_ms(&mut self, wall_ms: u64, now: Instant) -> u64 {
        let [trusted, recent] = self.0.get_or_insert([(wall_ms, now); 2]);
        if now - recent.1 >= TRUSTED_AFTER {
            *trusted = std::mem::replace(recent, (wall_ms, now));
        }
        let passed_ms = u64::try_from((now - trusted.1).as_millis()).unwrap_or(u64::MAX);
        wall_ms.min(trusted.0.saturating_add(passed_ms).saturating_add(SLACK_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_ahead_counts_only_when_readiness_has_had_time_to_notice() {
        const DAY_MS: u64 = 86_400_000;
        for jump_s in 1..8 {
            let (mut clock, start) = (ExpiryClock::default(), Instant::now());
            for s in 0..20 {
                let wall_ms = s * 1000 + if s >= jump_s { DAY_MS } else { 0 };
                let now_ms = clock.now_ms(wall_ms, start + Duration::from_secs(s));
                assert!(
                    s >= jump_s + 3 || now_ms <= s * 1000 + SLACK_MS,
                    "{jump_s}, {s}"
                );
                assert!(
                    (jump_s..jump_s + 6).contains(&s) || now_ms == wall_ms,
                    "{jump_s}, {s}"
                );
            }
        }
    }
}

//! Cluster timeouts. They depend on each other, and all derive from `pause_max`: the longest stall that the environment may cause.
//!
//! [`Config::derive_timeouts`] runs before the node starts. This module reads no clock.

use std::time::Duration;

use crate::{Config, ConfigError};

/// Upper bound on any timeout: longer than is useful, and small enough to multiply without overflow.
const LONGEST: Duration = Duration::from_secs(24 * 3600);
const HEARTBEAT_MIN: Duration = Duration::from_millis(10);
/// Bounds on `pause_max`. A longer stall counts as a failure, whatever its cause.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Upper bound on the derived heartbeat interval. A heartbeat needs no disk write, so slow disks are no reason to lengthen it.
const HEARTBEAT_MAX: Duration = Duration::from_millis(200);
/// The longest supported round trip between nodes: with the default `pause_max`, and with any.
const ROUND_TRIP_DEFAULT: Duration = Duration::from_millis(250);
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// A call may need a TCP and a TLS handshake first, and its handler may need a read index.
const ROUND_TRIPS_PER_CALL: u32 = 4;

impl Config {
    /// Sets the timeouts from the settings. A configured timeout that is too short for the others is raised; returns one warning for each.
    pub fn derive_timeouts(&mut self) -> Vec<ConfigError> {
        let settings = self.settings.get();
        let mut longer = Vec::new();
        // The configured or derived value, but at least what the other timeouts require.
        let mut time = |key, set: Option<Duration>, follows: Duration, needed: Duration| {
            let wanted = set.unwrap_or(follows);
            let time = wanted.min(LONGEST).max(needed);
            if set.is_some() && time > wanted {
                let problem = format!(
                    "is too short for the other cluster timeouts and was raised to {} ms; remove it and set pause_max instead",
                    time.as_millis()
                );
                longer.push(ConfigError { key, problem });
            }
            time
        };
        let pause = settings.pause_max.clamp(PAUSE_MIN, PAUSE_MAX);
        let heartbeat = settings
            .heartbeat
            .map(|set| set.clamp(HEARTBEAT_MIN, PAUSE_MAX));
        // Tolerates two late heartbeats.
        let election_needed = heartbeat.unwrap_or_default() * 5 / 2;
        let election = time(
            "election_timeout",
            settings.election_timeout.map(|set| set.min(PAUSE_MAX)),
            pause,
            election_needed.max(PAUSE_MIN),
        );
        let heartbeat = heartbeat.unwrap_or_else(|| (election * 2 / 5).min(HEARTBEAT_MAX));
        // A leader's confirmation can be two heartbeats old, and pings are two heartbeats apart.
        let quorum_lost = time(
            "quorum_lost_after",
            settings.quorum_lost_after,
            election * 3,
            (heartbeat * 5).max(election * 2),
        );
        // A node pauses after half of `down_after`, and replacing an unresponsive leader takes up to four election timeouts.
        let down = time(
            "down_after",
            settings.down_after,
            election * 20,
            (quorum_lost * 5).max(election * 15),
        );
        self.heartbeat = heartbeat;
        self.election_timeout = election;
        self.quorum_lost_after = quorum_lost;
        self.down_after = down;
        longer
    }

    /// How long a node may serve clients after it has requested the current control state.
    pub fn lease(&self) -> Duration {
        self.down_after / 2
    }

    /// How long a ping on a new connection may take, also through a relay.
    pub fn dial_back_within(&self) -> Duration {
        self.quorum_lost_after * 2
    }

    /// The delay from which this node may count as slow; zero if it never does.
    pub fn slow_after(&self) -> Duration {
        if self.is_standby {
            return Duration::ZERO;
        }
        self.settings
            .get()
            .slow_after
            .unwrap_or(self.election_timeout / 10)
    }

    /// The longest time that a partition may be without a leader after its leader becomes unresponsive. An operation with a shorter
    /// deadline can fail during a failover.
    pub fn leaderless_max(&self) -> Duration {
        self.election_timeout * 5
    }

    /// Extends `wait`, which suits the default `pause_max`, for the longer links that this
    /// configuration supports. `count` is the number of round trips in sequence that it must cover.
    ///
    /// A wait that clients notice whenever a node is dead should follow the measured latency
    /// instead, because most operators raise `pause_max` for their disks.
    pub fn for_round_trips(&self, wait: Duration, count: u32) -> Duration {
        let round_trip = (self.election_timeout / 2).clamp(ROUND_TRIP_DEFAULT, ROUND_TRIP_MAX);
        wait + round_trip.saturating_sub(ROUND_TRIP_DEFAULT) * count
    }

    /// As [`for_round_trips`](Self::for_round_trips), for one call to another node.
    pub fn for_call(&self, wait: Duration) -> Duration {
        self.for_round_trips(wait, ROUND_TRIPS_PER_CALL)
    }
}

#[cfg(test)]
mod tests {
    use magpie_task::Live;

    use super::*;
    use crate::ClusterSettings;

    /// Heartbeat, election timeout, loss of readiness, declared down, in milliseconds; and what was made longer.
    fn check(timing: &ClusterSettings, expected: [u128; 4], longer: &[&str]) {
        let mut config = Config {
            settings: Live::new(timing.clone()),
            ..Config::default()
        };
        let raised = config.derive_timeouts();
        let times = [
            config.heartbeat,
            config.election_timeout,
            config.quorum_lost_after,
            config.down_after,
        ];
        assert_eq!(times.map(|time| time.as_millis()), expected, "{timing:?}");
        let raised: Vec<&str> = raised.iter().map(|error| error.key).collect();
        assert_eq!(raised, longer, "{timing:?}");
    }

    fn set(change: impl FnOnce(&mut ClusterSettings)) -> ClusterSettings {
        let mut timing = ClusterSettings::default();
        change(&mut timing);
        timing
    }

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn all_times_follow_from_the_longest_pause() {
        check(&ClusterSettings::default(), [200, 500, 1500, 10_000], &[]);
        check(
            &set(|it| it.pause_max = ms(2000)),
            [200, 2000, 6000, 40_000],
            &[],
        );
        check(&set(|it| it.pause_max = ms(100)), [40, 100, 300, 2000], &[]);
    }

    #[test]
    fn the_others_follow_one_that_is_set() {
        check(
            &set(|it| it.election_timeout = Some(ms(2000))),
            [200, 2000, 6000, 40_000],
            &[],
        );
        check(
            &set(|it| it.heartbeat = Some(ms(600))),
            [600, 1500, 4500, 30_000],
            &[],
        );
        check(
            &set(|it| it.quorum_lost_after = Some(ms(5000))),
            [200, 500, 5000, 25_000],
            &[],
        );
        check(
            &set(|it| it.down_after = Some(ms(7500))),
            [200, 500, 1500, 7500],
            &[],
        );
    }

    #[test]
    fn what_contradicts_the_others_is_made_longer_and_told() {
        let contradictory = ClusterSettings {
            pause_max: ms(500),
            heartbeat: Some(ms(1000)),
            election_timeout: Some(ms(500)),
            quorum_lost_after: Some(ms(1500)),
            down_after: Some(ms(10_000)),
            ..ClusterSettings::default()
        };
        check(
            &contradictory,
            [1000, 2500, 5000, 37_500],
            &["election_timeout", "quorum_lost_after", "down_after"],
        );
    }

    #[test]
    fn a_wait_grows_with_the_supported_round_trip() {
        for (pause_ms, wait_ms) in [(50, 1000), (500, 1000), (1000, 2000), (60_000, 4000)] {
            let mut config = Config {
                settings: Live::new(set(|it| it.pause_max = ms(pause_ms))),
                ..Config::default()
            };
            config.derive_timeouts();
            assert_eq!(config.for_call(ms(1000)), ms(wait_ms));
        }
    }

    #[test]
    fn no_value_is_too_absurd() {
        for time in [Duration::ZERO, Duration::MAX] {
            let absurd = ClusterSettings {
                pause_max: time,
                heartbeat: Some(time),
                election_timeout: Some(time),
                quorum_lost_after: Some(time),
                down_after: Some(time),
                ..ClusterSettings::default()
            };
            let mut config = Config {
                settings: Live::new(absurd),
                ..Config::default()
            };
            config.derive_timeouts();
            assert!(config.heartbeat * 2 < config.election_timeout, "{config:?}");
            assert!(config.election_timeout < config.quorum_lost_after);
            assert!(config.quorum_lost_after < config.down_after);
        }
    }
}

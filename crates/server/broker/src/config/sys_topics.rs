//! Settings for the `$SYS/` topics.

use std::time::Duration;

use magpie_config::Problem;
use serde::{Deserialize, Serialize};

magpie_config::settings! {
    section = "sys_topics";

    /// The `$SYS/` topics, in which nodes publish their statistics.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct SysTopicsConfig {
        /// How often each `$SYS/` topic is published, at least 1s; 0s turns them off.
        #[serde(with = "humantime_serde")]
        #[setting(Local)]
        pub interval: Duration = Duration::from_secs(10),
    }
}

impl SysTopicsConfig {
    pub(crate) fn check(&self, problems: &mut Vec<Problem>) {
        if !self.interval.is_zero() && self.interval < Duration::from_secs(1) {
            problems.push(Problem::new(
                "sys_topics.interval",
                "must be 0s (off) or at least 1s",
            ));
        }
    }
}

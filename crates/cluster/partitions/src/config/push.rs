//! Validates the settings of push events.

use std::time::Duration;

use magpie_codec::TopicFilter;

use super::Config;

impl Config {
    /// The filters of all push events.
    pub fn all_push_filters(&self) -> Vec<String> {
        let settings = self.settings.get();
        [&settings.push_filters[..], &settings.member_push_filters].concat()
    }
}

/// Reports each invalid setting with its key.
pub(super) fn check(config: &Config, mut problem: impl FnMut(&'static str, &str)) {
    let settings = config.settings.get();
    for (key, filters) in [
        ("push_filters", &settings.push_filters),
        ("member_push_filters", &settings.member_push_filters),
    ] {
        if filters.len() > 64 {
            problem(key, "has more than 64 filters: use wildcards");
        }
        for filter in filters {
            let why = match TopicFilter::try_from(filter.as_str()) {
                Err(_) => "is not a topic filter",
                // No other filter matches `$events/`, so an event cannot cause another.
                Ok(_) if filter.starts_with('$') => {
                    "starts with $: push events are only for the topics of applications"
                }
                Ok(_) => continue,
            };
            problem(key, &format!("{filter:?} {why}"));
        }
    }
    if !(Duration::from_secs(1)..=Duration::from_secs(3600)).contains(&settings.push_interval) {
        problem("push_interval", "must be 1s to 1h");
    }
    if settings.push_delay > Duration::from_secs(60) {
        problem("push_delay", "must be at most 1m");
    }
    if settings.push_payload_bytes.as_u64() > 4096 {
        problem("push_payload_bytes", "must be at most 4KiB");
    }
}

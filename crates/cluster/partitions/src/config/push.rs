//! Validates the filters of push events.

use magpie_codec::TopicFilter;

use super::Config;

impl Config {
    /// The filters of all push events.
    pub fn all_push_filters(&self) -> Vec<String> {
        let settings = self.settings.get();
        [
            &settings.push_filters[..],
            &settings.member_push_filters,
            &settings.broadcast_push_filters,
        ]
        .concat()
    }
}

/// Reports each invalid filter with its key.
pub(super) fn check(config: &Config, mut problem: impl FnMut(&'static str, &str)) {
    let settings = config.settings.get();
    for (key, filters) in [
        ("push_filters", &settings.push_filters),
        ("member_push_filters", &settings.member_push_filters),
        ("broadcast_push_filters", &settings.broadcast_push_filters),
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
}

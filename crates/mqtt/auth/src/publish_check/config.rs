//! The settings of the check before publish.

use std::path::PathBuf;
use std::time::Duration;

use hyper::header::HeaderValue;
use magpie_clock::Clock;
use magpie_codec::TopicFilter;
use magpie_config::Problem;
use serde::{Deserialize, Serialize};

use crate::web::{self, Web};

const FILTERS_MAX: usize = 64;

magpie_config::settings! {
    section = "publish_check";

    /// An HTTP service that checks the messages of MQTT clients before they are published.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct PublishCheckConfig {
        /// The URL to which each message is posted. Without it, nothing is checked. Nodes compare
        /// only whether it is set.
        #[setting(Equal, visibility = Url)]
        pub url: Option<String> = None,
        /// The topic filters of the messages to check.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(ClusterWide, visibility = Public)]
        pub filters: Vec<String> = Vec::new(),
        /// File with a bearer token for that URL.
        ///
        /// It is sent in the `Authorization` header. Reloaded by `magpie ctl reload` or SIGHUP.
        #[setting(Local)]
        pub token_file: Option<PathBuf> = None,
        /// PEM file with the CAs to trust instead of the system's. It is reloaded like a token.
        #[setting(Local)]
        pub ca_file: Option<PathBuf> = None,
        /// The longest wait for an answer, at most half of `session.publish_deadline`.
        #[serde(with = "humantime_serde")]
        #[setting(Local)]
        pub timeout: Duration = Duration::from_secs(2),
        /// The action without a valid answer in time: `deny` refuses the message, and `allow`
        /// publishes it unchecked.
        ///
        /// After `deny`, the client can retry.
        #[setting(ClusterWide, visibility = Public)]
        pub on_failure: OnFailure = OnFailure::Deny,
        /// The most concurrent requests of this node.
        ///
        /// Further messages wait, within the timeout, and their users take turns.
        #[setting(Local)]
        pub concurrency: usize = 128,
    }
}

/// The treatment of a message when the service fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnFailure {
    /// Refuse it.
    Deny,
    /// Publish it.
    Allow,
}

impl PublishCheckConfig {
    /// All errors in the settings and their files.
    #[must_use]
    pub fn problems(&self, publish_deadline: Duration) -> Vec<Problem> {
        let Some(url) = &self.url else {
            let is_set = !self.filters.is_empty();
            return Vec::from_iter(is_set.then(|| {
                problem(
                    "url",
                    "is not set, so publish_check.filters would not be checked",
                )
            }));
        };
        let mut problems = Vec::from_iter(self.read_files(&Clock::default()).err());
        if !web::is_url(url) {
            problems.push(problem(
                "url",
                "must begin with http:// or https://, and have a host",
            ));
        }
        problems.extend(self.filter_problems());
        if self.timeout.is_zero() || self.timeout > publish_deadline / 2 {
            problems.push(problem(
                "timeout",
                "must be above 0, and at most half of session.publish_deadline",
            ));
        }
        if self.concurrency == 0 {
            problems.push(problem("concurrency", "must be at least 1"));
        }
        problems
    }

    /// The errors in `filters` alone.
    #[must_use]
    pub fn filter_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        if self.filters.len() > FILTERS_MAX || (self.filters.is_empty() && self.url.is_some()) {
            problems.push(problem(
                "filters",
                "must have 1 to 64 topic filters; # checks all messages",
            ));
        }
        for filter in &self.filters {
            if TopicFilter::try_from(filter.as_str())
                .ok()
                .is_none_or(|it| it.is_shared())
            {
                problems.push(problem(
                    "filters",
                    format!("{filter:?} is not a topic filter without $share"),
                ));
            }
        }
        problems
    }

    /// The files that are in use, with the settings that name them.
    pub fn files(&self) -> Vec<(&'static str, PathBuf)> {
        let files = [
            ("publish_check.token_file", &self.token_file),
            ("publish_check.ca_file", &self.ca_file),
        ];
        let named = files
            .into_iter()
            .filter_map(|(key, path)| Some((key, path.clone()?)));
        named.filter(|_| self.url.is_some()).collect()
    }

    /// The client, and the value of the Authorization header.
    pub(super) fn read_files(&self, clock: &Clock) -> Result<(Web, Option<HeaderValue>), Problem> {
        let web = Web::with_setting(self.ca_file.as_deref(), "publish_check.ca_file", clock);
        let web = web.map_err(|error| problem("ca_file", Problem::from(error).what))?;
        let Some(path) = &self.token_file else {
            return Ok((web, None));
        };
        let token = magpie_config::read_secret(path).map_err(|what| problem("token_file", what))?;
        let value = HeaderValue::from_str(&format!("Bearer {}", token.trim())).ok();
        let value = value.filter(|_| !token.trim().is_empty());
        let mut value =
            value.ok_or_else(|| problem("token_file", "must hold a token on one line"))?;
        value.set_sensitive(true);
        Ok((web, Some(value)))
    }
}

fn problem(key: &str, what: impl Into<String>) -> Problem {
    Problem::new(format!("publish_check.{key}"), what.into())
}

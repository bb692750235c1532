//! Decides which messages `magpie sub` prints, and when it has printed enough.

use std::collections::HashSet;

use clap::Args;
use magpie_client::Incoming;
use magpie_codec::{ConnAck, TopicFilter, TopicName};

use super::parse_filters;

/// The user property of CONNECT that asks for the notice after the retained messages. CONNACK echoes it.
pub(super) const WANT_NOTICE: (&str, &str) = ("magpie-want", "caught-up");

/// The options that select messages, named as in `mosquitto_sub`.
#[derive(Args, Debug)]
pub(super) struct SelectionArgs {
    /// Do not print messages whose topic matches this filter; may be repeated
    #[arg(short = 'T', long, value_name = "FILTER")]
    filter_out: Vec<String>,
    /// Exit after this many messages
    #[arg(short = 'C', long, value_name = "COUNT")]
    count: Option<u64>,
    /// Do not print retained messages
    #[arg(short = 'R', long, conflicts_with = "retained_only")]
    no_retain: bool,
    /// Print only retained messages, and exit after the last one; other brokers and MQTT 3 show that only by a later message
    #[arg(long)]
    pub(super) retained_only: bool,
    /// Print only this percentage of the messages, chosen at random
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    random_filter: Option<f64>,
}

/// Selects and counts messages.
pub(super) struct Selection {
    filtered_out: Vec<TopicFilter>,
    left: Option<u64>,
    no_retain: bool,
    retained_only: bool,
    percent: Option<f64>,
    /// With `--retained-only`, the server sends a notice after the last retained message.
    awaits_notice: bool,
    /// With `--retained-only`, that notice has arrived, or else any message without RETAIN.
    has_ended: bool,
    /// The topics that have had a value before that notice.
    seen: HashSet<TopicName>,
}

impl Selection {
    pub(super) fn new(args: &SelectionArgs) -> anyhow::Result<Self> {
        Ok(Self {
            filtered_out: parse_filters(args.filter_out.iter().map(String::as_str))?,
            left: args.count,
            no_retain: args.no_retain,
            retained_only: args.retained_only,
            percent: args.random_filter,
            awaits_notice: false,
            has_ended: false,
            seen: HashSet::new(),
        })
    }

    /// Begins a connection.
    pub(super) fn note_connack(&mut self, connack: &ConnAck) {
        let mut pairs = connack.properties.iter().flat_map(|it| &it.user_properties);
        self.awaits_notice = self.retained_only && pairs.any(|it| (&*it.0, &*it.1) == WANT_NOTICE);
    }

    /// Whether a message is left out while the retained ones have yet to end.
    pub(super) const fn passes_over(&self, incoming: &Incoming) -> bool {
        self.awaits_notice && !self.has_ended && !incoming.retain
    }

    /// A value that is replaced during the read arrives as a live message, before the notice.
    pub(super) const fn needs_retain_as_published(&self) -> bool {
        self.awaits_notice
    }

    pub(super) const fn wants_retained(&self) -> bool {
        !self.no_retain
    }

    pub(super) fn is_complete(&self) -> bool {
        self.left == Some(0) || self.has_ended
    }

    /// Whether a message is selected. If so, it counts towards `-C`.
    pub(super) fn select(&mut self, incoming: &Incoming) -> bool {
        if self.retained_only && !incoming.retain {
            let is_notice = incoming.topic.as_str() == "$caught-up"
                && incoming.payload.starts_with(br#"{"kind":"retained""#);
            self.has_ended |= is_notice || !self.awaits_notice;
            return false;
        }
        let is_unwanted = if self.awaits_notice {
            incoming.payload.is_empty() || !self.seen.insert(incoming.topic.compact())
        } else {
            self.no_retain && incoming.retain
        };
        let mut filtered_out = self.filtered_out.iter();
        if self.is_complete()
            || is_unwanted
            || filtered_out.any(|filter| filter.matches(&incoming.topic))
        {
            return false;
        }
        self.left = self.left.map(|left| left.saturating_sub(1));
        true
    }

    /// Whether `--random-filter` lets a selected message through.
    pub(super) fn is_sampled(&self) -> bool {
        let Some(percent) = self.percent else {
            return true;
        };
        // Without random numbers, all are printed.
        let number = getrandom::u32().unwrap_or_default();
        f64::from(number) / f64::from(u32::MAX) * 100.0 < percent
    }
}

fn parse_percent(text: &str) -> Result<f64, String> {
    let percent = text.parse().ok();
    percent
        .filter(|percent| (0.1..=100.0).contains(percent))
        .ok_or_else(|| "a number from 0.1 to 100".to_owned())
}

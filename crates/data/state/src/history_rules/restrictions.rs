//! The kinds of messages that a history rule refuses from clients, because they harm other users.
//!
//! A node checks them before it accepts a message, so that a refused one costs no commit and is not
//! delivered directly. Partitions ignore them.

use magpie_codec::QoS;
use serde::{Deserialize, Serialize};

use crate::wire::layout;

/// The restrictions of one rule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restrictions {
    /// Refuses QoS 0 messages, which no quota holds back, and retained messages.
    pub only_stored: bool,
    /// The allowed Message Expiry Intervals in seconds, ascending. If it is empty, all are allowed.
    pub expiry_intervals_s: Vec<u32>,
}

impl Restrictions {
    /// The most expiry intervals in a rule. Each further one can cause another rewrite of a file.
    const INTERVALS_MAX: usize = 8;

    /// Sorts a list of expiry intervals, and removes its duplicates.
    ///
    /// # Errors
    /// The reason why no rule can have it.
    pub fn parse_intervals(mut intervals_s: Vec<u32>) -> Result<Vec<u32>, String> {
        intervals_s.sort_unstable();
        intervals_s.dedup();
        if intervals_s.len() > Self::INTERVALS_MAX || intervals_s.first() == Some(&0) {
            let max = Self::INTERVALS_MAX;
            return Err(format!(
                "expected at most {max} expiry intervals, each of at least 1 second"
            ));
        }
        Ok(intervals_s)
    }

    /// Whether they allow every message.
    pub const fn is_empty(&self) -> bool {
        !self.only_stored && self.expiry_intervals_s.is_empty()
    }

    /// The reason why they refuse a message, if they do.
    pub fn objection(&self, qos: QoS, retain: bool, expiry_s: Option<u32>) -> Option<&'static str> {
        let allowed = &self.expiry_intervals_s;
        if self.only_stored && (qos == QoS::AtMostOnce || retain) {
            Some("the topic's history rule allows only QoS 1 and 2, without RETAIN (only_stored)")
        } else if expiry_s.is_some_and(|it| !allowed.is_empty() && !allowed.contains(&it)) {
            Some(
                "the topic's history rule does not allow this Message Expiry Interval (expiry_intervals_s)",
            )
        } else {
            None
        }
    }
}

layout! { struct Restrictions { only_stored, expiry_intervals_s } }

//! The subject of a dump, and the parts that it has to read.

use std::collections::BTreeSet;

use magpie_cluster::Cluster;
use magpie_codec::{Text, TopicName};
use magpie_state::HistoryRule;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;

pub(super) enum Subject {
    All,
    Topic(TopicName),
    User(Text),
}

/// Parts are read in this order. Memberships precede messages, so that no marker is newer than the
/// dumped messages of its chat.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Part {
    #[default]
    Rules,
    /// With the partition of their users. Those of one user or topic are a single part.
    Memberships(u16),
    /// With the partition and a topic filter.
    Messages(u16, String),
}

impl Subject {
    pub(super) fn parse(
        all: bool,
        user: Option<&str>,
        topic: Option<&str>,
    ) -> Result<Self, ApiError> {
        let invalid = |field, error: &str| ApiError::bad_request(&error).field(field);
        match (user, topic) {
            (None, None) if all => Ok(Self::All),
            // A backend with an unset variable must not hand everybody's chats to one user.
            (None, None) => Err(invalid("user", "give a user, a topic, or \"all\": true")),
            _ if all => Err(invalid(
                "all",
                "it cannot be combined with a user or a topic",
            )),
            (Some(_), Some(_)) => Err(invalid("topic", "give either a user or a topic, not both")),
            // The empty name would select the messages without a sender.
            (Some(user), None) => match Text::try_from(user) {
                Ok(user) if !user.is_empty() => Ok(Self::User(user)),
                _ => Err(invalid("user", "the user name is empty or invalid")),
            },
            // A replica would take `$share/` for a shared subscription to another topic.
            (None, Some(topic)) => match TopicName::try_from(topic) {
                Ok(name) if !topic.starts_with("$share/") => Ok(Self::Topic(name)),
                _ => Err(invalid(
                    "topic",
                    "not a topic name: give one, without wildcards",
                )),
            },
        }
    }

    pub(super) const fn user(&self) -> Option<&Text> {
        match self {
            Self::User(user) => Some(user),
            Self::All | Self::Topic(_) => None,
        }
    }

    /// The history rules that may keep its messages, by id.
    pub(super) fn rules(&self, cluster: &Cluster) -> Vec<HistoryRule> {
        let mut rules = cluster.history.rules();
        if let Self::Topic(topic) = self {
            rules.retain(|it| it.filter.matches(topic));
        }
        rules
    }

    /// Its parts in ascending order.
    pub(super) fn parts(&self, cluster: &Cluster) -> Vec<Part> {
        let mut parts = vec![Part::Rules, Part::Memberships(0)];
        match self {
            Self::All => parts.extend((1..cluster.partitions()).map(Part::Memberships)),
            Self::User(_) => {}
            Self::Topic(topic) => {
                parts.push(Part::Messages(
                    cluster.partition_of(topic).0,
                    topic.to_string(),
                ));
                return parts;
            }
        }
        let roots = BTreeSet::from_iter(self.rules(cluster).iter().map(root_of));
        for partition in 0..cluster.partitions() {
            parts.extend(roots.iter().map(|it| Part::Messages(partition, it.clone())));
        }
        parts
    }
}

/// The widest filter that covers a rule. Unlike rules, these never overlap, so each message is read
/// once.
fn root_of(rule: &HistoryRule) -> String {
    match rule.filter.levels().next() {
        // This is a topic, but `$share/#` is no filter.
        Some("$share") => String::from("$share"),
        Some(first) if first.starts_with('$') => format!("{first}/#"),
        _ => String::from("#"),
    }
}

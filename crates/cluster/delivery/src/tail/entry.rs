//! A log entry, and the messages that it holds for subscribers.

use bytes::Bytes;
use magpie_codec::{QoS, TopicName};
use magpie_state::partition::{PartitionCommand, Queueable, Skip, for_each_burst, queueable};
use magpie_state::{LogMessage, PartitionId, Position, Record};

/// An entry with more messages probably has a subscriber on every node, so their topics are not checked.
const TOPICS_CHECKED_MAX: u32 = 4;

/// A log entry with records.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) index: u64,
    /// The encoded partition command.
    pub(super) command: Bytes,
    pub(crate) refused: Refused,
    /// The original ordinals of the records, if the leader filtered the command for a remote tail. `None` if it is unfiltered.
    pub(crate) ordinals: Option<Vec<u32>>,
}

impl Entry {
    /// The entry's messages that may be queued for sessions and share groups, with their positions.
    pub(crate) fn queueable(&self) -> Vec<(Position, Queueable)> {
        let Ok(PartitionCommand::Append(append)) = PartitionCommand::decode(&self.command) else {
            return Vec::new();
        };
        let skip = match &self.refused.0[..] {
            [] => Skip::Nothing,
            refused => Skip::Records(refused),
        };
        let messages = queueable(&self.command, &append, skip).into_iter();
        messages
            .map(|message| (Position::at(self.index, message.ordinal), message))
            .collect()
    }

    /// Passes the same messages by their ordinals, with each topic once for its consecutive ones.
    pub(crate) fn for_each_burst(&self, visit: impl FnMut(&TopicName, &[(u32, QoS)])) {
        if let Ok(PartitionCommand::Append(append)) = PartitionCommand::decode(&self.command) {
            for_each_burst(&append, &self.refused.0, visit);
        }
    }
}

/// Ordinals of the records to skip.
#[derive(Debug, Clone, Default)]
pub(crate) struct Refused(pub(crate) Vec<u32>);

/// The messages of an entry that subscribers receive from the log, without the refused ones.
pub(super) fn items(partition: PartitionId, entry: &Entry) -> Vec<LogMessage> {
    let Ok(PartitionCommand::Append(append)) = PartitionCommand::decode(&entry.command) else {
        return Vec::new();
    };
    let mut items = Vec::with_capacity((append.count as usize).min(append.records.len()));
    for (ordinal, publish) in append.deliverable() {
        if entry.refused.contains(ordinal) {
            continue;
        }
        let place = match &entry.ordinals {
            None => Some(ordinal),
            Some(ordinals) => ordinals.get(ordinal as usize).copied(),
        };
        let Some(place) = place else {
            // An ordinal is missing only if the node that sent the entry has a bug.
            continue;
        };
        let position = Position::at(entry.index, place);
        items.push(LogMessage::new(partition, position, publish));
    }
    items
}

/// Like [`items`], for an unfiltered entry, but decodes only the messages at `positions`. These must
/// be ascending, and in this entry.
pub(super) fn items_at(
    partition: PartitionId,
    entry: &Entry,
    positions: &[Position],
    found: &mut Vec<LogMessage>,
) {
    let Ok(PartitionCommand::Append(append)) = PartitionCommand::decode(&entry.command) else {
        return;
    };
    let at = |ordinal| Position::at(entry.index, ordinal);
    let mut wanted = positions.iter().peekable();
    let is_wanted =
        |ordinal| wanted.next_if_eq(&&at(ordinal)).is_some() && !entry.refused.contains(ordinal);
    for (ordinal, publish) in append.deliverable_where(is_wanted).take(positions.len()) {
        found.push(LogMessage::new(partition, at(ordinal), publish));
    }
}

/// Whether anything on a node may wait for a command. Only subscribers wait for messages that change no state, unless these come from an
/// outbox, which has a [barrier](super::barrier). Only the leader waits for the completions of share groups.
pub(super) fn is_awaited(command: &Bytes, has_subscriber: impl Fn(&TopicName) -> bool) -> bool {
    let Ok(PartitionCommand::Append(append)) = PartitionCommand::decode(command) else {
        return true;
    };
    let changes_state = |it: Record| it.must_read() && !matches!(it, Record::ShareDone { .. });
    append.stream.is_outbox()
        || append.count > TOPICS_CHECKED_MAX
        || append.has_control && append.records().any(changes_state)
        || (append.deliverable()).any(|(_, it)| has_subscriber(&it.message.topic))
}

impl Refused {
    fn contains(&self, ordinal: u32) -> bool {
        !self.0.is_empty() && self.0.contains(&ordinal)
    }
}

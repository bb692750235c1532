//! Describes the messages that a share group has not finished, so that a leader can count them in
//! the topic index: those of a live group as its backlog, and those of an ended one as abandoned.

use std::collections::VecDeque;

use magpie_codec::{TopicFilter, TopicName};

use super::ShareGroups;
use super::group::ShareGroup;
use crate::Position;

/// The most memory of the ended groups that are remembered.
const ENDED_BYTES_MAX: usize = 128 << 10;

/// The messages that a group has not finished.
#[derive(Debug, Clone)]
pub struct Unfinished {
    /// `$share/{name}/{filter}`.
    pub filter: TopicFilter,
    /// All matching messages above this position are among them.
    pub next: Position,
    /// The topics whose messages are among them from an earlier position on.
    pub behind: Vec<(TopicName, Position)>,
    /// The number of open messages.
    pub open: usize,
    /// The oldest of those.
    pub oldest_open: Option<Position>,
}

/// The groups that have ended lately. It is local to this replica.
#[derive(Debug, Default)]
pub(super) struct EndedGroups {
    /// The index of the entry that is being applied.
    pub(super) applying: u64,
    /// The number of all groups that have ended.
    count: u64,
    /// Oldest first, each with the index of the entry that ended it.
    latest: VecDeque<(Unfinished, u64)>,
    bytes: usize,
}

impl Unfinished {
    fn bytes(&self) -> usize {
        let topics = self.behind.iter();
        let topics = topics.map(|it| size_of_val(it) + it.0.as_str().len());
        size_of::<Self>() + self.filter.as_str().len() + topics.sum::<usize>()
    }
}

impl ShareGroup {
    /// The messages that it has not finished.
    pub fn unfinished(&self) -> Unfinished {
        let behind = self.all_behind();
        Unfinished {
            filter: self.filter.clone(),
            next: self.next,
            behind: behind
                .map(|(topic, after)| (topic.clone(), after))
                .collect(),
            open: self.open.len(),
            oldest_open: self.open.positions().next(),
        }
    }
}

impl EndedGroups {
    pub(super) fn note(&mut self, group: &ShareGroup) {
        self.push(group.unfinished());
    }

    /// Notes the QoS 2 messages that end with the session of a member.
    pub(super) fn note_unacknowledged(&mut self, group: &ShareGroup, open: usize) {
        if open > 0 {
            self.push(Unfinished {
                filter: group.filter.clone(),
                next: Position(u64::MAX),
                behind: Vec::new(),
                open,
                oldest_open: None,
            });
        }
    }

    fn push(&mut self, unfinished: Unfinished) {
        while self.bytes > ENDED_BYTES_MAX
            && let Some((oldest, _)) = self.latest.pop_front()
        {
            self.bytes -= oldest.bytes();
        }
        self.count += 1;
        self.bytes += unfinished.bytes();
        self.latest.push_back((unfinished, self.applying));
    }
}

impl ShareGroups {
    /// The number of groups with queued messages that have ended on this replica since it started.
    pub const fn ended_count(&self) -> u64 {
        self.ended.count
    }

    /// The groups that have ended after so many others, as far as they are remembered. Each comes
    /// with the index of the entry that ended it.
    pub fn ended_after(&self, count: u64) -> impl Iterator<Item = &(Unfinished, u64)> {
        let new = self.ended.count.saturating_sub(count);
        self.ended.latest.iter().rev().take(new as usize)
    }

    pub(in crate::partition) const fn begin_entry(&mut self, index: u64) {
        self.ended.applying = index;
    }
}

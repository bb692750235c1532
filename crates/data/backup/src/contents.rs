//! Counts what the states of a cluster hold, for `magpie inspect`.

use std::io::Read;

use magpie_state::control::ControlState;
use magpie_state::partition::{PartitionState, SinkProgress};
use serde::Serialize;

use crate::{Error, Group, Reader};

/// The totals of a cluster's groups. The field names appear in `magpie inspect --json`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Contents {
    /// Accounts in the built-in user table.
    pub users: usize,
    /// ACL rules.
    pub acl_rules: usize,
    /// Bans, including expired ones that were not removed yet.
    pub bans: usize,
    /// Persistent sessions.
    pub sessions: usize,
    /// Memberships of users in groups.
    pub memberships: usize,
    /// QoS 1 and 2 messages that are stored as rows: the queued ones, and recent ones that may have been delivered.
    pub messages: usize,
    /// Retained messages.
    pub retained_messages: usize,
    /// History rules.
    pub history_rules: usize,
    /// Messages in history, once for each rule that keeps them.
    pub history_messages: usize,
    /// Sinks.
    pub sinks: usize,
    /// Messages in the backlogs of sinks, including some that were already sent.
    pub sink_messages: usize,
}

impl Contents {
    /// Adds the control group.
    pub fn add_control(&mut self, state: &ControlState) {
        let access = state.access().snapshot();
        self.users += access.user_count();
        self.acl_rules += access.rules().len();
        self.bans += access.ban_count();
        self.history_rules += state.history().rules.len();
        self.sinks += state.sinks().sinks.len();
    }

    /// Adds one partition.
    pub fn add_partition(&mut self, state: &PartitionState) {
        self.sessions += state.sessions().stored_count();
        self.memberships += state.memberships().count();
        self.messages += state.kept().held().count();
        self.retained_messages += state.retained().count();
    }

    /// Adds messages of a history rule's or a sink's series.
    pub const fn add_series(&mut self, series: u64, messages: usize) {
        match SinkProgress::sink_of_series(series) {
            Some(_) => self.sink_messages += messages,
            None => self.history_messages += messages,
        }
    }

    /// Counts the remaining sections and pieces of a backup. It loads one group at a time, which shows that this release can restore the rows.
    ///
    /// # Errors
    /// As the methods of [`Reader`].
    pub fn of_backup(reader: &mut Reader<impl Read>) -> Result<Self, Error> {
        let mut contents = Self::default();
        while let Some(section) = reader.next_section()? {
            match section.group {
                Group::Control => contents.add_control(&reader.load()?),
                Group::Partition(_) => contents.add_partition(&reader.load()?),
            }
        }
        contents.add_pieces(reader)?;
        Ok(contents)
    }

    /// Adds the messages in the remaining pieces of a backup.
    ///
    /// # Errors
    /// As the methods of [`Reader`].
    pub fn add_pieces(&mut self, reader: &mut Reader<impl Read>) -> Result<(), Error> {
        while let Some(piece) = reader.next_piece()? {
            while let Some(count) = reader.next_entries(|entries| entries.len())? {
                self.add_series(piece.series, count);
            }
        }
        Ok(())
    }
}

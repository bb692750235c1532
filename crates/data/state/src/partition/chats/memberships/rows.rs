//! Stores and loads the rows of all tables of topic memberships.

use bytes::Bytes;
use magpie_codec::Text;

use super::users::User;
use super::{TopicMemberships, Unconfirmed};
use crate::partition::table;
use crate::wire::{finish, read_position};
use crate::{DecodeError, Position};

impl TopicMemberships {
    /// The keys of the rows that each belong to a user, for the users for whose checksum `is_wanted` is true.
    pub(in crate::partition) fn user_keys(
        &self,
        is_wanted: impl Fn(u32) -> bool + Copy,
    ) -> impl Iterator<Item = Vec<u8>> {
        let users = self.users.iter().filter(move |it| is_wanted(it.checksum));
        users
            .flat_map(User::keys)
            .chain(self.directory.sessions.keys(is_wanted))
    }

    /// The keys of the other rows.
    pub(in crate::partition) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let unconfirmed = self.unconfirmed.keys().map(|user| unconfirmed_key(user));
        let revisions = (self.revision > Position::START).then(|| unconfirmed_key(""));
        let directory = self.directory.members.keys().chain(self.directory.key());
        unconfirmed
            .chain(revisions)
            .chain(directory)
            .chain(self.erased_chats.keys())
            .chain(self.closing.keys())
    }

    pub(in crate::partition) fn value(&self, table: u8, key: &[u8]) -> Option<Vec<u8>> {
        match table {
            table::TOPIC_MEMBERSHIP => self.users.membership_value(key),
            table::MEMBERSHIP_PAGE => self.users.page_value(key),
            table::MEMBER_PARTITIONS => self.directory.members.value(key),
            table::SESSION_PARTITIONS => self.directory.sessions.value(key),
            table::DIRECTORY => self.directory.value(),
            table::ERASED_CHAT => self.erased_chats.value(key),
            table::CLOSING_GROUP => self.closing.value(key),
            _ => self.unconfirmed_value(key),
        }
    }

    pub(in crate::partition) fn load(
        &mut self,
        table: u8,
        key: Bytes,
        value: Bytes,
    ) -> Result<(), DecodeError> {
        match table {
            table::TOPIC_MEMBERSHIP => self.users.load_membership(key, value),
            table::MEMBERSHIP_PAGE => self.users.load_page(key, value.into()),
            table::MEMBER_PARTITIONS => self.directory.members.load(&key, &value),
            table::SESSION_PARTITIONS => self.directory.sessions.load(key, value),
            table::DIRECTORY => self.directory.load(value),
            table::ERASED_CHAT => self.erased_chats.load(key),
            table::CLOSING_GROUP => self.closing.load(key, value),
            _ => self.load_unconfirmed(key, value),
        }
    }

    /// Leaves the index by filter to [`build_index`](Self::build_index). The table must be empty.
    pub(in crate::partition) fn defer_index(&mut self) {
        self.users.defer_index();
    }

    pub(in crate::partition) fn build_index(&mut self) {
        self.users.build_index();
    }

    /// The row without a user name holds the partition's two revisions.
    fn unconfirmed_value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let revisions = match std::str::from_utf8(key).ok()? {
            "" if self.revision > Position::START => vec![self.revision, self.confirmed],
            user => match self.unconfirmed.get(user)? {
                it if it.overtaking == it.revision => vec![it.revision],
                it => vec![it.revision, it.overtaking],
            },
        };
        Some(revisions.iter().flat_map(|it| it.0.to_le_bytes()).collect())
    }

    fn load_unconfirmed(&mut self, key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        let revision = read_position(&mut value)?;
        if key.is_empty() {
            (self.revision, self.confirmed) = (revision, read_position(&mut value)?);
        } else {
            let user = Text::try_from(key)
                .map_err(|_| DecodeError::new("user name", "not an MQTT string"))?;
            let overtaking = if value.is_empty() {
                revision
            } else {
                read_position(&mut value)?
            };
            let revisions = Unconfirmed {
                revision,
                overtaking,
            };
            self.unconfirmed.insert(user.compact(), revisions);
        }
        finish(&value, "membership revision")
    }
}

pub(super) fn unconfirmed_key(user: &str) -> Vec<u8> {
    [&[table::UNCONFIRMED_USER], user.as_bytes()].concat()
}

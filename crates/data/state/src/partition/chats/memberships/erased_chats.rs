//! The chats that await the notice of a user's erasure. The memberships end before the erasure, and a request that is repeated after a failure
//! must still find them.

use std::collections::BTreeSet;

use bytes::Bytes;
use magpie_codec::{Text, TopicName};

use super::TopicMemberships;
use crate::DecodeError;
use crate::partition::restore::split::Children;
use crate::partition::{Changed, table};
use crate::wire::{put_text, read_text, read_topic};

/// Each entry is a user name and a chat. Its row has one byte, which is 0.
#[derive(Debug, Default)]
pub(super) struct ErasedChats(BTreeSet<(Text, Text)>);

impl TopicMemberships {
    /// The chats that await the notice of this user's erasure, in order.
    pub fn erased_chats<'a>(&'a self, user: &'a Text) -> impl Iterator<Item = &'a Text> {
        let all = &self.erased_chats.0;
        let own = all.range((user.clone(), Text::default())..);
        own.take_while(move |it| it.0 == *user).map(|it| &it.1)
    }
}

impl ErasedChats {
    pub(super) fn change(
        &mut self,
        user: &Text,
        chats: &[TopicName],
        is_pending: bool,
        changed: &mut Changed,
    ) {
        for chat in chats {
            let entry = (user.compact(), chat.as_text().compact());
            changed.insert(key(&entry));
            match is_pending {
                true => self.0.insert(entry),
                false => self.0.remove(&entry),
            };
        }
    }

    pub(super) fn forget_users(&mut self, is_erased: impl Fn(&str) -> bool, changed: &mut Changed) {
        let erased = self.0.extract_if(.., |it| is_erased(&it.0));
        changed.extend(erased.map(|it| key(&it)));
    }

    pub(super) fn split(&self, children: &mut Children<'_>) {
        for entry in &self.0 {
            let child = &mut children.of(&entry.0).topic_memberships;
            child.erased_chats.0.insert(entry.clone());
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> {
        self.0.iter().map(key)
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let entry = parse_key(Bytes::copy_from_slice(key)).ok()?;
        self.0.contains(&entry).then(|| vec![0])
    }

    pub(super) fn load(&mut self, key: Bytes) -> Result<(), DecodeError> {
        self.0.insert(parse_key(key)?);
        Ok(())
    }
}

fn key((user, chat): &(Text, Text)) -> Vec<u8> {
    let mut key = vec![table::ERASED_CHAT];
    put_text(&mut key, user);
    put_text(&mut key, chat);
    key
}

fn parse_key(mut key: Bytes) -> Result<(Text, Text), DecodeError> {
    let user = read_text(&mut key, "user name")?;
    Ok((user, read_topic(&mut key, "chat")?.as_text().clone()))
}

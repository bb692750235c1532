//! The rows of dead letters, in the table of share groups: one for each subscription with letters,
//! and one for each letter. Since data format 10.

use bytes::Bytes;

use super::{DeadLetter, Letters};
use crate::partition::share_groups::row::{LETTER, LETTERS, key, read_key};
use crate::wire::{Wire, layout, read, read_compact, read_position, read_whole};
use crate::{DecodeError, Position, ShareGroupId};

layout! { struct DeadLetter { fault, failures, failed_ms, expires_ms, bytes, account } }

pub(super) fn subscription_key(id: ShareGroupId) -> Vec<u8> {
    key(LETTERS, id, None)
}

pub(super) fn letter_key(id: ShareGroupId, position: Position) -> Vec<u8> {
    key(LETTER, id, Some(position))
}

impl Letters {
    /// Whether a key of the table, without its first byte, is that of one of these rows.
    pub(in crate::partition::share_groups) fn has_kind_of(key: &[u8]) -> bool {
        matches!(key.first(), Some(&(LETTERS | LETTER)))
    }

    /// The keys of the wanted letters, and those of their subscriptions.
    pub(in crate::partition::share_groups) fn keys(
        &self,
        is_wanted: impl Fn(Position) -> bool,
    ) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        for (id, of_filter) in &self.by_id {
            let before = keys.len();
            let positions = of_filter.letters.keys().filter(|it| is_wanted(**it));
            keys.extend(positions.map(|it| letter_key(*id, *it)));
            if keys.len() > before {
                keys.push(subscription_key(*id));
            }
        }
        keys
    }

    pub(in crate::partition::share_groups) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let mut key = Bytes::copy_from_slice(key);
        let (kind, id) = read_key(&mut key).ok()?;
        let of_filter = self.by_id.get(&id)?;
        if kind == LETTER {
            let position = read_position(&mut key).ok()?;
            return Some(of_filter.letters.get(&position)?.to_row());
        }
        let mut out = of_filter.filter.to_row();
        of_filter.account.put(&mut out);
        of_filter.has_persistent_member.put(&mut out);
        of_filter.orphaned_ms.put(&mut out);
        Some(out)
    }

    pub(in crate::partition::share_groups) fn load(
        &mut self,
        mut key: Bytes,
        mut value: Bytes,
    ) -> Result<(), DecodeError> {
        let what = "dead letters";
        let (kind, id) = read_key(&mut key)?;
        if kind == LETTER {
            self.insert(id, read_position(&mut key)?, read_whole(value, what)?);
            return Ok(());
        }
        self.name(id, read_compact(&mut value, what)?, read(&mut value, what)?);
        self.entry(id).has_persistent_member = read(&mut value, what)?;
        self.entry(id).orphaned_ms = read_whole(value, what)?;
        Ok(())
    }
}

//! The time after a `waiting` event during which its client is not named again.
//!
//! A wake-up can fail without a trace: the notification is lost, the login is refused, or the node dies before the attach. So a client that
//! stays offline is named again for a later message. If that message arrives during the cooldown, the client is named when it ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes};

use super::super::{Changed, table};
use crate::DecodeError;
use crate::wire::{finish, read_bool, read_u64};

/// The length of a cooldown. All replicas must use the same value.
pub(super) const COOLDOWN_S: u32 = 30;

#[derive(Debug, Default)]
pub(in super::super) struct Cooldowns {
    by_client: BTreeMap<Arc<str>, Cooldown>,
    by_end: BTreeSet<(u64, Arc<str>)>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Cooldown {
    /// In milliseconds of the partition's clock.
    ends_at: u64,
    /// Another message was queued for the client since the event.
    pub(super) has_more: bool,
}

impl Cooldowns {
    pub(super) fn is_empty(&self) -> bool {
        self.by_client.is_empty()
    }

    pub(super) fn get(&self, client: &str) -> Option<Cooldown> {
        self.by_client.get(client).copied()
    }

    /// Starts or restarts a client's cooldown.
    pub(super) fn start(&mut self, client: &str, ends_at: u64, changed: &mut Changed) {
        changed.insert(key(client));
        self.insert(client, ends_at, false);
    }

    pub(super) fn note_message(&mut self, client: &str, changed: &mut Changed) {
        if let Some(cooldown) = self.by_client.get_mut(client) {
            cooldown.has_more = true;
            changed.insert(key(client));
        }
    }

    /// Removes the oldest cooldown that has ended.
    pub(super) fn pop(
        &mut self,
        now_ms: u64,
        changed: &mut Changed,
    ) -> Option<(Arc<str>, Cooldown)> {
        self.by_end.first().filter(|(at, _)| *at <= now_ms)?;
        let (_, client) = self.by_end.pop_first()?;
        changed.insert(key(&client));
        self.by_client.remove_entry(&client)
    }

    fn insert(&mut self, client: &str, ends_at: u64, has_more: bool) {
        let client: Arc<str> = client.into();
        if let Some((client, earlier)) = self.by_client.remove_entry(&client) {
            self.by_end.remove(&(earlier.ends_at, client));
        }
        self.by_end.insert((ends_at, Arc::clone(&client)));
        self.by_client
            .insert(client, Cooldown { ends_at, has_more });
        debug_assert!(
            self.by_end.len() == self.by_client.len(),
            "a client has one cooldown"
        );
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.by_client.keys().map(|client| key(client))
    }

    pub(in super::super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let cooldown = self.get(std::str::from_utf8(key).ok()?)?;
        let mut out = vec![u8::from(cooldown.has_more)];
        out.put_u64_le(cooldown.ends_at);
        Some(out)
    }

    pub(in super::super) fn load(
        &mut self,
        key: &[u8],
        mut value: Bytes,
    ) -> Result<(), DecodeError> {
        let client = std::str::from_utf8(key)
            .map_err(|_| DecodeError::new("client id", "not an MQTT string"))?;
        let has_more = read_bool(&mut value, "cooldown")?;
        self.insert(client, read_u64(&mut value, "cooldown")?, has_more);
        finish(&value, "cooldown")
    }
}

fn key(client: &str) -> Vec<u8> {
    [&[table::COOLDOWN], client.as_bytes()].concat()
}

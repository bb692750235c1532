//! The connections that were taken over and have not detached yet.
//!
//! The node that takes over may fail before it has closed or fenced the previous connection. That connection can still publish, so every
//! later attach of its client must learn of it. Each attachment ends with a detach or with its node's incarnation, which bounds the table.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use crate::partition::{Changed, Superseded, table};
use crate::wire::{Wire, client_of_key, finish, read, read_epoch};
use crate::{ClientId, DecodeError, Epoch, NodeIncarnation};

#[derive(Debug, Default)]
pub(crate) struct Predecessors {
    holders: BTreeMap<(ClientId, Epoch), NodeIncarnation>,
}

impl Predecessors {
    /// The newest one of `client` on each holder. A fleet that shares one client id can have thousands, and answers must stay small.
    pub(crate) fn of(&self, client: &ClientId) -> Vec<Superseded> {
        let epochs = (client.clone(), Epoch(0))..=(client.clone(), Epoch(u64::MAX));
        let mut newest: Vec<Superseded> = Vec::new();
        for (&(_, epoch), &holder) in self.holders.range(epochs).rev() {
            if newest.iter().all(|it| it.holder != holder) {
                newest.push(Superseded { epoch, holder });
            }
        }
        newest
    }

    pub(crate) fn contains(&self, client: &ClientId, epoch: Epoch) -> bool {
        self.holders.contains_key(&(client.clone(), epoch))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (&ClientId, Superseded)> {
        self.holders.iter().map(|((client, epoch), &holder)| {
            let epoch = *epoch;
            (client, Superseded { epoch, holder })
        })
    }

    pub(crate) fn insert(&mut self, client: &ClientId, old: Superseded, changed: &mut Changed) {
        changed.insert(key(client, old.epoch));
        let client = ClientId(client.0.compact());
        self.holders.insert((client, old.epoch), old.holder);
    }

    pub(crate) fn remove(&mut self, client: &ClientId, epoch: Epoch, changed: &mut Changed) {
        if self.holders.remove(&(client.clone(), epoch)).is_some() {
            changed.insert(key(client, epoch));
        }
    }

    pub(crate) fn end_stream(&mut self, stream: NodeIncarnation, changed: &mut Changed) {
        self.holders.retain(|(client, epoch), holder| {
            let is_over = holder.node == stream.node
                && holder.incarnation.counter <= stream.incarnation.counter;
            if is_over {
                changed.insert(key(client, *epoch));
            }
            !is_over
        });
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.holders
            .keys()
            .map(|(client, epoch)| key(client, *epoch))
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let key = read_key(Bytes::copy_from_slice(key)).ok()?;
        self.holders.get(&key).map(Wire::to_row)
    }

    pub(crate) fn load(&mut self, key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        let holder = read(&mut value, "holder")?;
        self.holders.insert(read_key(key)?, holder);
        finish(&value, "predecessor")
    }
}

fn key(client: &ClientId, epoch: Epoch) -> Vec<u8> {
    let mut key = vec![table::PREDECESSOR];
    key.put_u64_le(epoch.0);
    key.put_slice(client.0.as_bytes());
    key
}

fn read_key(mut key: Bytes) -> Result<(ClientId, Epoch), DecodeError> {
    let epoch = read_epoch(&mut key)?;
    Ok((client_of_key(key)?, epoch))
}

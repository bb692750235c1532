//! Fences, which reject the publishes of a connection that was taken over.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use crate::partition::{Changed, table};
use crate::wire::{Wire, client_of_key, layout, read};
use crate::{ClientId, DecodeError, Epoch, NodeIncarnation};

/// The fences of a partition. There are few, because only a takeover from an unresponsive node raises one.
#[derive(Debug, Default)]
pub(crate) struct Fences {
    by_client: BTreeMap<ClientId, Vec<Fence>>,
}

#[derive(Debug)]
struct Fence {
    /// Publishes with a lower epoch are rejected.
    epoch: Epoch,
    /// The node incarnation that may still send them.
    against: NodeIncarnation,
}

layout! { struct Fence { epoch, against } }

impl Fences {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_client.is_empty()
    }

    pub(crate) fn refuses(&self, client: &ClientId, epoch: Epoch) -> bool {
        self.by_client
            .get(client)
            .is_some_and(|fences| fences.iter().any(|fence| epoch < fence.epoch))
    }

    pub(crate) fn raise(
        &mut self,
        client: &ClientId,
        epoch: Epoch,
        against: NodeIncarnation,
        changed: &mut Changed,
    ) {
        changed.insert(key(client));
        let fences = self
            .by_client
            .entry(ClientId(client.0.compact()))
            .or_default();
        match fences.iter_mut().find(|fence| fence.against == against) {
            Some(fence) => fence.epoch = fence.epoch.max(epoch),
            None => fences.push(Fence { epoch, against }),
        }
    }

    /// Removes the fence against `stream`, which has closed its connections of `client` below `epoch`.
    pub(crate) fn lower(
        &mut self,
        client: &ClientId,
        epoch: Epoch,
        stream: NodeIncarnation,
        changed: &mut Changed,
    ) {
        if let Some(fences) = self.by_client.get_mut(client) {
            fences.retain(|fence| fence.against != stream || fence.epoch > epoch);
            if fences.is_empty() {
                self.by_client.remove(client);
            }
            changed.insert(key(client));
        }
    }

    pub(crate) fn end_stream(&mut self, stream: NodeIncarnation, changed: &mut Changed) {
        self.by_client.retain(|client, fences| {
            let before = fences.len();
            fences.retain(|fence| {
                fence.against.node != stream.node
                    || fence.against.incarnation.counter > stream.incarnation.counter
            });
            if fences.len() != before {
                changed.insert(key(client));
            }
            !fences.is_empty()
        });
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (ClientId, Epoch, NodeIncarnation)> + '_ {
        self.by_client.iter().flat_map(|(client, fences)| {
            fences
                .iter()
                .map(|it| (client.clone(), it.epoch, it.against))
        })
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.by_client.keys().map(key)
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let client = std::str::from_utf8(key).ok()?;
        let fences = self.by_client.get(&ClientId(client.try_into().ok()?))?;
        let mut out = Vec::new();
        for fence in fences {
            fence.put(&mut out);
        }
        Some(out)
    }

    pub(crate) fn load(&mut self, key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        let client = client_of_key(key)?;
        let mut fences = Vec::new();
        while !value.is_empty() {
            fences.push(read(&mut value, "fence")?);
        }
        self.by_client.insert(client, fences);
        Ok(())
    }
}

fn key(client: &ClientId) -> Vec<u8> {
    let mut key = vec![table::FENCE];
    key.put_slice(client.0.as_bytes());
    key
}

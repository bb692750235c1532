//! Inbound QoS 2: the Packet Identifiers of committed messages for which the publisher has not yet sent PUBREL.
//!
//! Each is stored with the position of its message, to answer a duplicate. It also has a digest of
//! topic and payload: a client that has lost its state reuses identifiers without releasing them, and its new messages must not be dropped.
//!
//! Each layout has its own table. A client's row moves to a newer table when an identifier is stored in that format.

use std::collections::HashMap;

use bytes::{BufMut, Bytes};
use magpie_codec::{Message, PacketId};

use crate::partition::limits::weights::Extras;
use crate::partition::{Changed, table};
use crate::wire::{client_of_key, read_epoch, read_u16, read_u64};
use crate::{ClientId, DecodeError, Dedup, Epoch, Position, Publish, Version};

// All replicas must use the same values.
/// The memory of a client's row, besides its id and its identifiers.
const CLIENT_BYTES: usize = 192;
const IDENTIFIER_BYTES: usize = 32;
/// The identifiers that a client may hold at the ceiling of memory: the default Receive Maximum.
const USUAL_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Received {
    by_client: HashMap<ClientId, Identifiers, foldhash::fast::FixedState>,
    memory: usize,
}

/// The identifiers of the client's newest session that this partition has seen. That session ended all older ones.
#[derive(Debug)]
struct Identifiers {
    session: Epoch,
    /// Ascending by number, so there are at most 65,535.
    taken: Vec<Taken>,
    layout: Layout,
}

#[derive(Debug, Clone, Copy)]
struct Taken {
    number: u16,
    /// [`Position::START`] if it was stored in data format 1.
    position: Position,
    /// [`NO_DIGEST`] if it was stored before data format 4.
    digest: u64,
}

/// The fields that a row has for each identifier, oldest layout first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Layout {
    Numbers,
    Places,
    Digests,
}

/// The result of checking the Packet Identifier of a publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PacketIdCheck {
    New,
    /// The message is a duplicate. This is the position of the original, if known.
    Repeat(Option<Position>),
    /// The publisher's session has ended.
    Ended,
}

impl Received {
    /// Stores the identifier of the publish at `position` in the layout of `version`, unless the publish is a duplicate or its session has
    /// ended.
    pub(crate) fn take(
        &mut self,
        publish: &Publish,
        dedup: Dedup,
        position: Position,
        version: Version,
        changed: &mut Changed,
    ) -> PacketIdCheck {
        let (client, layout) = (&publish.client, Layout::of_version(version));
        let Dedup { session, packet_id } = dedup;
        let new = Taken {
            number: packet_id.number(),
            position: match layout {
                Layout::Numbers => Position::START,
                Layout::Places | Layout::Digests => position,
            },
            digest: match layout {
                Layout::Numbers | Layout::Places => NO_DIGEST,
                Layout::Digests => publish
                    .original
                    .unwrap_or_else(|| retry_digest(&publish.message)),
            },
        };
        let Some(known) = self.by_client.get_mut(client) else {
            let known = Identifiers {
                session,
                taken: vec![new],
                layout,
            };
            self.insert(ClientId(client.0.compact()), known);
            changed.insert(layout.key(client));
            return PacketIdCheck::New;
        };
        if known.session > session {
            return PacketIdCheck::Ended;
        }
        if known.session < session {
            self.memory -= known.taken.len() * IDENTIFIER_BYTES;
            (known.session, known.taken) = (session, Vec::new());
        }
        match known.find(new.number).map(|at| &mut known.taken[at]) {
            // [MQTT-4.3.3-10]
            Ok(first) if first.digest == NO_DIGEST || first.digest == new.digest => {
                return PacketIdCheck::Repeat(
                    Some(first.position).filter(|it| *it > Position::START),
                );
            }
            // The standard counts this as a duplicate too, but then an acknowledged message would be lost.
            Ok(abandoned) => *abandoned = new,
            Err(at) => {
                known.taken.insert(at, new);
                self.memory += IDENTIFIER_BYTES;
            }
        }
        changed.insert(known.layout.key(client));
        if known.layout < layout {
            known.layout = layout;
            changed.insert(layout.key(client));
        }
        PacketIdCheck::New
    }

    /// The position of the message with this identifier and [digest](retry_digest), if it awaits PUBREL.
    pub(crate) fn find(&self, client: &ClientId, dedup: Dedup, digest: u64) -> Option<Position> {
        let known = self
            .by_client
            .get(client)
            .filter(|it| it.session == dedup.session)?;
        let taken = known.taken[known.find(dedup.packet_id.number()).ok()?];
        (taken.digest == digest || taken.digest == NO_DIGEST).then_some(taken.position)
    }

    /// Points a newly stored identifier at the original message, after the idempotency key has shown its message to be a duplicate.
    pub(crate) fn place(&mut self, client: &ClientId, packet_id: PacketId, position: Position) {
        if let Some(known) = self.by_client.get_mut(client)
            && let Ok(at) = known.find(packet_id.number())
        {
            known.taken[at].position = position;
        }
    }

    /// Releases `packet_id` of a session for reuse. `None` means that the session has ended, and releases all its identifiers.
    pub(crate) fn release(
        &mut self,
        client: &ClientId,
        session: Epoch,
        packet_id: Option<PacketId>,
        changed: &mut Changed,
    ) {
        let Some(known) = self.by_client.get_mut(client) else {
            return;
        };
        let before = known.taken.len();
        match packet_id {
            Some(packet_id) if known.session == session => {
                let Ok(at) = known.find(packet_id.number()) else {
                    return;
                };
                known.taken.remove(at);
            }
            None if known.session <= session => known.taken.clear(),
            _ => return,
        }
        changed.insert(known.layout.key(client));
        self.memory -= (before - known.taken.len()) * IDENTIFIER_BYTES;
        if known.taken.is_empty() {
            self.memory -= CLIENT_BYTES + client.0.len();
            self.by_client.remove(client);
        }
    }

    fn insert(&mut self, client: ClientId, known: Identifiers) {
        self.memory += CLIENT_BYTES + client.0.len() + known.taken.len() * IDENTIFIER_BYTES;
        self.by_client.insert(client, known);
    }

    pub(crate) const fn memory(&self) -> u64 {
        self.memory as u64
    }

    pub(crate) fn extras(&self) -> Extras {
        Extras {
            users: self.by_client.len() as u64,
            ..Extras::default()
        }
    }

    /// The memory with which a client's newest identifier counts against the ceiling. Only a client
    /// that never releases its identifiers makes them grow.
    pub(crate) fn growth(&self, client: &ClientId) -> u64 {
        match self.by_client.get(client) {
            Some(known) if known.taken.len() > USUAL_MAX => IDENTIFIER_BYTES as u64,
            _ => 0,
        }
    }

    pub(crate) fn unreleased(&self, client: &ClientId) -> Vec<PacketId> {
        let taken = self
            .by_client
            .get(client)
            .into_iter()
            .flat_map(|it| &it.taken);
        taken.filter_map(|it| PacketId::new(it.number)).collect()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let all = self.by_client.iter();
        all.map(|(client, known)| known.layout.key(client))
    }

    /// A client has a row in at most one of the tables.
    pub(crate) fn value(&self, table: u8, key: &[u8]) -> Option<Vec<u8>> {
        let client = ClientId(std::str::from_utf8(key).ok()?.try_into().ok()?);
        let known = self.by_client.get(&client)?;
        if known.layout != Layout::of_table(table) {
            return None;
        }
        let mut out = Vec::with_capacity(8 + 18 * known.taken.len());
        out.put_u64_le(known.session.0);
        for taken in &known.taken {
            out.put_u16_le(taken.number);
            if known.layout >= Layout::Places {
                out.put_u64_le(taken.position.0);
            }
            if known.layout >= Layout::Digests {
                out.put_u64_le(taken.digest);
            }
        }
        Some(out)
    }

    pub(crate) fn load(
        &mut self,
        table: u8,
        key: Bytes,
        mut value: Bytes,
    ) -> Result<(), DecodeError> {
        let client = client_of_key(key)?;
        let layout = Layout::of_table(table);
        let session = read_epoch(&mut value)?;
        let mut taken = Vec::new();
        while !value.is_empty() {
            taken.push(Taken {
                number: read_u16(&mut value, "packet id")?,
                position: match layout {
                    Layout::Numbers => Position::START,
                    Layout::Places | Layout::Digests => Position(read_u64(&mut value, "position")?),
                },
                digest: match layout {
                    Layout::Numbers | Layout::Places => NO_DIGEST,
                    Layout::Digests => read_u64(&mut value, "digest of a message")?,
                },
            });
        }
        let known = Identifiers {
            session,
            taken,
            layout,
        };
        self.insert(client, known);
        Ok(())
    }
}

impl Identifiers {
    fn find(&self, number: u16) -> Result<usize, usize> {
        self.taken.binary_search_by_key(&number, |it| it.number)
    }
}

impl Layout {
    fn of_version(version: Version) -> Self {
        if version >= Version::QOS2_DIGESTS {
            Self::Digests
        } else if version >= Version::MESSAGE_IDS {
            Self::Places
        } else {
            Self::Numbers
        }
    }

    const fn of_table(table: u8) -> Self {
        match table {
            table::RECEIVED => Self::Numbers,
            table::RECEIVED_PLACES => Self::Places,
            _ => Self::Digests,
        }
    }

    fn key(self, client: &ClientId) -> Vec<u8> {
        let table = match self {
            Self::Numbers => table::RECEIVED,
            Self::Places => table::RECEIVED_PLACES,
            Self::Digests => table::RECEIVED_DIGESTS,
        };
        [&[table][..], client.0.as_bytes()].concat()
    }
}

/// Length and CRC-32 of topic and payload; part of the stored format. Every replica computes it for every QoS 2 message, so it must be cheap.
/// It need not resist forgery: a client can only collide with its own message.
pub fn retry_digest(message: &Message) -> u64 {
    let mut crc = crc32fast::Hasher::new();
    // A topic name has no null character.
    let parts = [message.topic.as_str().as_bytes(), &[0], &message.payload];
    parts.iter().for_each(|part| crc.update(part));
    let bytes: usize = parts.iter().map(|part| part.len()).sum();
    (bytes as u64) << 32 | u64::from(crc.finalize())
}

/// No message has this digest, because its length is never 0.
const NO_DIGEST: u64 = 0;

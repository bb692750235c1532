//! Byte layouts of commands and rows: little-endian integers, lengths before contents, no alignment.
//!
//! The encoding is written by hand because it is on the hot path of every publish: a record is decoded in place, and its payload is a slice of the
//! entry.

use bytes::{Buf, BufMut, Bytes};
use magpie_codec::{PacketId, QoS, Text, TopicFilter, TopicName};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{ClientId, Epoch, Incarnation, NodeId, NodeIncarnation, PartitionId, Position};

/// The bytes are no command or row that this version can read. Checksums were verified earlier, so the cause is a later version or a bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot read {what}: {why}")]
pub struct DecodeError {
    /// The field being read.
    pub what: &'static str,
    /// The reason why it is invalid.
    pub why: &'static str,
}

impl DecodeError {
    pub(crate) const fn new(what: &'static str, why: &'static str) -> Self {
        Self { what, why }
    }
}

const SHORT: &str = "too few bytes";

macro_rules! readers {
    ($($name:ident -> $type:ty, $get:ident, $len:literal;)*) => {
        $(
            pub(crate) fn $name(buf: &mut Bytes, what: &'static str) -> Result<$type, DecodeError> {
                if buf.remaining() < $len {
                    return Err(DecodeError::new(what, SHORT));
                }
                Ok(buf.$get())
            }
        )*
    };
}

readers! {
    read_u8 -> u8, get_u8, 1;
    read_u16 -> u16, get_u16_le, 2;
    read_u32 -> u32, get_u32_le, 4;
    read_u64 -> u64, get_u64_le, 8;
}

pub(crate) fn read_array<const N: usize>(
    buf: &mut Bytes,
    what: &'static str,
) -> Result<[u8; N], DecodeError> {
    let Some(bytes) = buf.first_chunk().copied() else {
        return Err(DecodeError::new(what, SHORT));
    };
    buf.advance(N);
    Ok(bytes)
}

/// Reads a byte of flags. Unknown flags are an error, because they may change the meaning of the other flags or of the following bytes.
pub(crate) fn read_flags(
    buf: &mut Bytes,
    what: &'static str,
    known: u8,
) -> Result<u8, DecodeError> {
    let flags = read_u8(buf, what)?;
    if flags & !known != 0 {
        return Err(DecodeError::new(what, "unknown flags"));
    }
    Ok(flags)
}

pub(crate) fn read_bool(buf: &mut Bytes, what: &'static str) -> Result<bool, DecodeError> {
    read_flags(buf, what, 1).map(|flag| flag == 1)
}

/// Rejects trailing bytes, which could only come from a later version.
pub(crate) fn finish(rest: &Bytes, what: &'static str) -> Result<(), DecodeError> {
    if rest.is_empty() {
        return Ok(());
    }
    Err(DecodeError::new(what, "unexpected trailing bytes"))
}

/// Parses JSON, and rejects unknown fields at any depth, which serde would ignore.
pub(crate) fn from_json<T: Serialize + DeserializeOwned>(
    json: &[u8],
    what: &'static str,
) -> Result<T, DecodeError> {
    let unknown = |_| DecodeError::new(what, "not valid in this version");
    let value: T = serde_json::from_slice(json).map_err(unknown)?;
    let whole: Value = serde_json::from_slice(json).map_err(unknown)?;
    // Convert through text, because a `Value` cannot hold 128-bit integers.
    let read = serde_json::to_vec(&value).map_err(unknown)?;
    let read: Value = serde_json::from_slice(&read).map_err(unknown)?;
    if !covers(&read, &whole) {
        return Err(DecodeError::new(what, "has an unknown field"));
    }
    Ok(value)
}

/// Whether `read` has every field of `whole`.
fn covers(read: &Value, whole: &Value) -> bool {
    match (read, whole) {
        (Value::Object(read), Value::Object(whole)) => whole.iter().all(|(name, value)| {
            // A null field carries no information, and may be omitted when it is serialized.
            let is_nothing = value.is_null();
            is_nothing || read.get(name).is_some_and(|read| covers(read, value))
        }),
        (Value::Array(read), Value::Array(whole)) => {
            read.len() == whole.len() && read.iter().zip(whole).all(|(a, b)| covers(a, b))
        }
        _ => true,
    }
}

/// Reads a 32-bit length and that many bytes, as a slice of `buf`.
pub(crate) fn read_bytes(buf: &mut Bytes, what: &'static str) -> Result<Bytes, DecodeError> {
    let len = read_u32(buf, what)? as usize;
    if buf.remaining() < len {
        return Err(DecodeError::new(what, SHORT));
    }
    Ok(buf.split_to(len))
}

/// The reverse of [`read_bytes`].
///
/// # Panics
/// If `bytes` is 4 GiB or longer. All callers have far lower limits.
pub(crate) fn put_bytes(out: &mut impl BufMut, bytes: &[u8]) {
    out.put_u32_le(u32::try_from(bytes.len()).expect("bounded far below 4 GiB"));
    out.put_slice(bytes);
}

pub(crate) fn put_node(out: &mut impl BufMut, id: NodeIncarnation) {
    out.put_u64_le(id.node.0);
    out.put_u64_le(id.incarnation.counter);
    out.put_u64_le(id.incarnation.nonce);
}

pub(crate) fn read_node(
    buf: &mut Bytes,
    what: &'static str,
) -> Result<NodeIncarnation, DecodeError> {
    let node = NodeId(read_u64(buf, what)?);
    Ok(NodeIncarnation {
        node,
        incarnation: read_incarnation(buf, what)?,
    })
}

pub(crate) fn read_incarnation(
    buf: &mut Bytes,
    what: &'static str,
) -> Result<Incarnation, DecodeError> {
    let counter = read_u64(buf, what)?;
    Ok(Incarnation {
        counter,
        nonce: read_u64(buf, what)?,
    })
}

/// Writes the length of a list in 32 bits.
///
/// # Panics
/// If `count` is 2^32 or more. All callers have far lower limits.
pub(crate) fn put_count(out: &mut impl BufMut, count: usize) {
    out.put_u32_le(u32::try_from(count).expect("bounded far below 2^32"));
}

/// Reads a 32-bit count and that many items.
pub(crate) fn read_list<T>(
    buf: &mut Bytes,
    what: &'static str,
    mut read: impl FnMut(&mut Bytes) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let count = read_u32(buf, what)?;
    let mut list = Vec::new();
    for _ in 0..count {
        list.push(read(buf)?);
    }
    Ok(list)
}

/// The reverse of [`read_list`].
pub(crate) fn put_list<B: BufMut, T>(out: &mut B, list: &[T], mut put: impl FnMut(&mut B, &T)) {
    put_count(out, list.len());
    for item in list {
        put(out, item);
    }
}

/// Reads a flag, and a value if the flag is set.
pub(crate) fn read_option<T>(
    buf: &mut Bytes,
    what: &'static str,
    read: impl FnOnce(&mut Bytes) -> Result<T, DecodeError>,
) -> Result<Option<T>, DecodeError> {
    read_bool(buf, what)?.then(|| read(buf)).transpose()
}

/// The reverse of [`read_option`].
pub(crate) fn put_option<B: BufMut, T>(out: &mut B, value: Option<T>, put: impl FnOnce(&mut B, T)) {
    out.put_u8(u8::from(value.is_some()));
    if let Some(value) = value {
        put(out, value);
    }
}

/// Writes a 16-bit length and the text. An MQTT string has at most 65,535 bytes.
pub(crate) fn put_text(out: &mut impl BufMut, text: &str) {
    out.put_u16_le(u16::try_from(text.len()).expect("an MQTT string has at most 65,535 bytes"));
    out.put_slice(text.as_bytes());
}

pub(crate) fn read_text(buf: &mut Bytes, what: &'static str) -> Result<Text, DecodeError> {
    let len = usize::from(read_u16(buf, what)?);
    if buf.len() < len {
        return Err(DecodeError::new(what, SHORT));
    }
    Text::try_from(buf.split_to(len)).map_err(|_| DecodeError::new(what, "not an MQTT string"))
}

pub(crate) fn read_topic(buf: &mut Bytes, what: &'static str) -> Result<TopicName, DecodeError> {
    TopicName::try_from(read_text(buf, what)?)
        .map_err(|_| DecodeError::new(what, "not a topic name"))
}

pub(crate) fn read_filter(buf: &mut Bytes, what: &'static str) -> Result<TopicFilter, DecodeError> {
    TopicFilter::try_from(read_text(buf, what)?)
        .map_err(|_| DecodeError::new(what, "not a topic filter"))
}

pub(crate) fn read_client(buf: &mut Bytes) -> Result<ClientId, DecodeError> {
    read_text(buf, "client id").map(ClientId)
}

/// Reads a row key that consists of a client id.
pub(crate) fn client_of_key(key: Bytes) -> Result<ClientId, DecodeError> {
    let client = key.try_into().map(ClientId);
    client.map_err(|_| DecodeError::new("client id", "not an MQTT string"))
}

pub(crate) fn read_epoch(buf: &mut Bytes) -> Result<Epoch, DecodeError> {
    read_u64(buf, "epoch").map(Epoch)
}

pub(crate) fn read_packet_id(buf: &mut Bytes) -> Result<PacketId, DecodeError> {
    PacketId::new(read_u16(buf, "packet id")?).ok_or(DecodeError::new("packet id", "zero"))
}

pub(crate) fn read_qos(buf: &mut Bytes, what: &'static str) -> Result<QoS, DecodeError> {
    QoS::from_u8(read_u8(buf, what)?).ok_or_else(|| DecodeError::new(what, "QoS 3"))
}

pub(crate) fn put_place(out: &mut impl BufMut, (partition, position): (PartitionId, Position)) {
    out.put_u16_le(partition.0);
    out.put_u64_le(position.0);
}

pub(crate) fn read_place(buf: &mut Bytes) -> Result<(PartitionId, Position), DecodeError> {
    let partition = PartitionId(read_u16(buf, "partition")?);
    Ok((partition, Position(read_u64(buf, "position")?)))
}

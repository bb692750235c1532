//! Byte layouts of commands and rows: little-endian integers, lengths before contents, no alignment.
//!
//! A type states its layout once, with `layout!`. Layouts with flags or optional endings are
//! written by hand, as are those of publishes and batches, which are on the hot path. Decoding is
//! in place: names and payloads are slices of the entry.

mod layout;
mod values;

use bytes::{Buf, BufMut, Bytes};
use magpie_codec::{PacketId, Text, TopicFilter, TopicName};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

pub(crate) use layout::layout;

use crate::{ClientId, Epoch, Position};

/// A value with a byte layout. A released layout never changes.
pub(crate) trait Wire: Sized {
    /// Appends the value's bytes to `out`.
    fn put(&self, out: &mut impl BufMut);

    /// Takes a value off the front of `buf`. `what` names it in an error.
    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self>;

    /// The bytes of a row that consists of this value.
    fn to_row(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.put(&mut out);
        out
    }
}

pub(crate) type Decoded<T> = Result<T, DecodeError>;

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

/// [`Wire::read`], for a type that is inferred.
#[inline]
pub(crate) fn read<T: Wire>(buf: &mut Bytes, what: &'static str) -> Decoded<T> {
    T::read(buf, what)
}

/// Reads a value that fills all of `buf`.
pub(crate) fn read_whole<T: Wire>(mut buf: Bytes, what: &'static str) -> Decoded<T> {
    let value = read(&mut buf, what)?;
    finish(&buf, what)?;
    Ok(value)
}

/// Reads an optional value whose presence is recorded elsewhere, usually in a byte of flags.
pub(crate) fn read_if<T: Wire>(
    is_present: bool,
    buf: &mut Bytes,
    what: &'static str,
) -> Decoded<Option<T>> {
    is_present.then(|| read(buf, what)).transpose()
}

/// The reverse of [`read_if`].
pub(crate) fn put_some(out: &mut impl BufMut, value: Option<&impl Wire>) {
    if let Some(value) = value {
        value.put(out);
    }
}

/// Reads a value and copies its names, so that it does not keep a log entry in memory.
pub(crate) fn read_compact<T: Wire + values::Compact>(
    buf: &mut Bytes,
    what: &'static str,
) -> Decoded<T> {
    T::read(buf, what).map(T::into_compact)
}

const SHORT: &str = "too few bytes";

macro_rules! readers {
    ($($name:ident -> $type:ty, $get:ident, $len:literal;)*) => {
        $(
            pub(crate) fn $name(buf: &mut Bytes, what: &'static str) -> Decoded<$type> {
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

pub(crate) fn read_array<const N: usize>(buf: &mut Bytes, what: &'static str) -> Decoded<[u8; N]> {
    let Some(bytes) = buf.first_chunk().copied() else {
        return Err(DecodeError::new(what, SHORT));
    };
    buf.advance(N);
    Ok(bytes)
}

/// Reads a byte of flags. Unknown flags are an error, because they may change the meaning of the other flags or of the following bytes.
pub(crate) fn read_flags(buf: &mut Bytes, what: &'static str, known: u8) -> Decoded<u8> {
    let flags = read_u8(buf, what)?;
    if flags & !known != 0 {
        return Err(DecodeError::new(what, "unknown flags"));
    }
    Ok(flags)
}

pub(crate) fn read_bool(buf: &mut Bytes, what: &'static str) -> Decoded<bool> {
    read_flags(buf, what, 1).map(|flag| flag == 1)
}

/// Rejects trailing bytes, which could only come from a later version.
pub(crate) fn finish(rest: &Bytes, what: &'static str) -> Decoded<()> {
    if rest.is_empty() {
        return Ok(());
    }
    Err(DecodeError::new(what, "unexpected trailing bytes"))
}

/// Parses JSON, and rejects unknown fields at any depth, which serde would ignore.
pub(crate) fn from_json<T: Serialize + DeserializeOwned>(
    json: &[u8],
    what: &'static str,
) -> Decoded<T> {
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
pub(crate) fn read_bytes(buf: &mut Bytes, what: &'static str) -> Decoded<Bytes> {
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
    mut read: impl FnMut(&mut Bytes) -> Decoded<T>,
) -> Decoded<Vec<T>> {
    let count = read_u32(buf, what)?;
    let mut list = Vec::new();
    for _ in 0..count {
        list.push(read(buf)?);
    }
    Ok(list)
}

/// The reverse of [`read_list`].
pub(crate) fn put_list(out: &mut impl BufMut, list: &[impl Wire]) {
    put_count(out, list.len());
    for item in list {
        item.put(out);
    }
}

/// Writes a 16-bit length and the text. An MQTT string has at most 65,535 bytes.
pub(crate) fn put_text(out: &mut impl BufMut, text: &str) {
    out.put_u16_le(u16::try_from(text.len()).expect("an MQTT string has at most 65,535 bytes"));
    out.put_slice(text.as_bytes());
}

pub(crate) fn read_text(buf: &mut Bytes, what: &'static str) -> Decoded<Text> {
    let len = usize::from(read_u16(buf, what)?);
    if buf.len() < len {
        return Err(DecodeError::new(what, SHORT));
    }
    Text::try_from(buf.split_to(len)).map_err(|_| DecodeError::new(what, "not an MQTT string"))
}

pub(crate) fn read_topic(buf: &mut Bytes, what: &'static str) -> Decoded<TopicName> {
    TopicName::try_from(read_text(buf, what)?)
        .map_err(|_| DecodeError::new(what, "not a topic name"))
}

pub(crate) fn read_filter(buf: &mut Bytes, what: &'static str) -> Decoded<TopicFilter> {
    TopicFilter::try_from(read_text(buf, what)?)
        .map_err(|_| DecodeError::new(what, "not a topic filter"))
}

pub(crate) fn read_client(buf: &mut Bytes) -> Decoded<ClientId> {
    read_text(buf, "client id").map(ClientId)
}

/// Reads a row key that consists of a client id.
pub(crate) fn client_of_key(key: Bytes) -> Decoded<ClientId> {
    let client = key.try_into().map(ClientId);
    client.map_err(|_| DecodeError::new("client id", "not an MQTT string"))
}

pub(crate) fn read_epoch(buf: &mut Bytes) -> Decoded<Epoch> {
    read_u64(buf, "epoch").map(Epoch)
}

pub(crate) fn read_packet_id(buf: &mut Bytes) -> Decoded<PacketId> {
    PacketId::new(read_u16(buf, "packet id")?).ok_or(DecodeError::new("packet id", "zero"))
}

pub(crate) fn read_position(buf: &mut Bytes) -> Decoded<Position> {
    read_u64(buf, "position").map(Position)
}

//! The layouts of numbers, names, identifiers and containers.

use std::ops::Range;

use bytes::{BufMut, Bytes};
use magpie_access::KeyHash;
use magpie_codec::{PacketId, QoS, Text, TopicFilter, TopicName};

use super::{
    Decoded, Wire, layout, put_bytes, put_list, put_some, put_text, read, read_array, read_bool,
    read_bytes, read_filter, read_flags, read_if, read_list, read_packet_id, read_text, read_topic,
    read_u8,
};
use crate::{
    ClientId, ClusterId, DecodeError, Epoch, Incarnation, JoinId, NodeId, NodeIncarnation,
    PartitionId, Position, ShareGroupId, Version,
};

layout! { struct ClientId(Text) }
layout! { struct ClusterId(u128) }
layout! { struct Epoch(u64) }
layout! { struct JoinId(Position) }
layout! { struct KeyHash([u8; 32]) }
layout! { struct NodeId(u64) }
layout! { struct PartitionId(u16) }
layout! { struct Position(u64) }
layout! { struct ShareGroupId(Position) }
layout! { struct Version(u32) }
layout! { struct Incarnation { counter, nonce } }
layout! { struct NodeIncarnation { node, incarnation } }

macro_rules! integers {
    ($($type:ty),+) => {$(
        impl Wire for $type {
            #[inline]
            fn put(&self, out: &mut impl BufMut) {
                out.put_slice(&self.to_le_bytes());
            }

            #[inline]
            fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
                read_array(buf, what).map(Self::from_le_bytes)
            }
        }
    )+};
}

integers!(u8, u16, u32, u64, u128);

macro_rules! names {
    ($($type:ty: $reader:ident),+) => {$(
        impl Wire for $type {
            fn put(&self, out: &mut impl BufMut) {
                put_text(out, self.as_str());
            }

            fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
                $reader(buf, what)
            }
        }

        impl Compact for $type {
            fn into_compact(self) -> Self {
                self.compact()
            }
        }
    )+};
}

names!(Text: read_text, TopicName: read_topic, TopicFilter: read_filter);

impl Wire for bool {
    fn put(&self, out: &mut impl BufMut) {
        out.put_u8(u8::from(*self));
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        read_bool(buf, what)
    }
}

/// One byte of flags, from the lowest bit up. The other bits must be 0.
impl<const N: usize> Wire for [bool; N] {
    fn put(&self, out: &mut impl BufMut) {
        out.put_u8(self.iter().rfold(0, |flags, it| flags << 1 | u8::from(*it)));
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        let flags = read_flags(buf, what, const { u8::MAX >> (8 - N) })?;
        Ok(std::array::from_fn(|bit| flags & (1 << bit) != 0))
    }
}

impl<const N: usize> Wire for [u8; N] {
    fn put(&self, out: &mut impl BufMut) {
        out.put_slice(self);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        read_array(buf, what)
    }
}

impl Wire for Bytes {
    fn put(&self, out: &mut impl BufMut) {
        put_bytes(out, self);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        read_bytes(buf, what)
    }
}

impl Wire for QoS {
    fn put(&self, out: &mut impl BufMut) {
        out.put_u8(*self as u8);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        Self::from_u8(read_u8(buf, what)?).ok_or_else(|| DecodeError::new(what, "QoS 3"))
    }
}

impl Wire for PacketId {
    fn put(&self, out: &mut impl BufMut) {
        self.number().put(out);
    }

    fn read(buf: &mut Bytes, _: &'static str) -> Decoded<Self> {
        read_packet_id(buf)
    }
}

/// A flag, and the value if the flag is set.
impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut impl BufMut) {
        self.is_some().put(out);
        put_some(out, self.as_ref());
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        read_if(read(buf, what)?, buf, what)
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut impl BufMut) {
        put_list(out, self);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        read_list(buf, what, |buf| read(buf, what))
    }
}

impl<T: Wire> Wire for Box<[T]> {
    fn put(&self, out: &mut impl BufMut) {
        put_list(out, self);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        read(buf, what).map(Vec::into_boxed_slice)
    }
}

impl<T: Wire> Wire for Box<T> {
    fn put(&self, out: &mut impl BufMut) {
        T::put(self, out);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        read(buf, what).map(Self::new)
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn put(&self, out: &mut impl BufMut) {
        self.0.put(out);
        self.1.put(out);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        Ok((read(buf, what)?, read(buf, what)?))
    }
}

impl<T: Wire> Wire for Range<T> {
    fn put(&self, out: &mut impl BufMut) {
        self.start.put(out);
        self.end.put(out);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        Ok(read(buf, what)?..read(buf, what)?)
    }
}

/// A value whose names can be copied out of the buffer that they were read from.
pub(crate) trait Compact {
    fn into_compact(self) -> Self;
}

impl Compact for ClientId {
    fn into_compact(self) -> Self {
        Self(self.0.compact())
    }
}

impl<T: Compact> Compact for Option<T> {
    fn into_compact(self) -> Self {
        self.map(T::into_compact)
    }
}

impl<T: Compact> Compact for Vec<T> {
    fn into_compact(self) -> Self {
        self.into_iter().map(T::into_compact).collect()
    }
}

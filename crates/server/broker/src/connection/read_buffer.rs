//! Chooses the buffer for a read from the socket, and what a connection keeps of it.
//!
//! Small packets share the thread's buffer. A large packet gets one of its own size, so that it is
//! not copied, and no other message keeps that buffer alive. Between reads, a connection's buffer
//! follows the bytes that have arrived: an announced length reserves no memory.

use bytes::BytesMut;

use super::buffer_pool::{self, READ_BYTES};

/// An incomplete packet up to this size is copied into the next read's buffer. A larger one keeps
/// its own buffer until it is complete.
pub(super) const COPIED_BYTES_MAX: usize = 16 * 1024;
/// A larger packet is read alone. Smaller ones would take too many system calls that way.
const SHARED_BYTES_MAX: usize = READ_BYTES / 2;
/// The largest buffer that one read may try to fill at the start of a packet.
const FIRST_BYTES_MAX: usize = 2 << 20;
/// A read goes this far beyond a large packet, to learn the size of the next one.
const AHEAD_BYTES: usize = 64;
/// The factor by which the buffer of an incomplete packet grows.
const GROWTH: usize = 4;

/// The undecoded bytes of a connection during one read.
pub(super) struct ReadBuffer {
    pub(super) bytes: BytesMut,
    /// Whether `bytes` is the thread's buffer.
    is_borrowed: bool,
}

impl ReadBuffer {
    /// Returns a buffer with the bytes of `unread`, and with capacity for more. `announced` is the
    /// size of their first packet. Afterwards, `unread` is valid only after [`close`](Self::close).
    #[inline]
    pub(super) fn open(
        unread: &mut BytesMut,
        announced: Option<usize>,
        is_memory_short: bool,
    ) -> Self {
        let incomplete = announced.filter(|it| *it > unread.len());
        if unread.len() > COPIED_BYTES_MAX {
            let wanted = incomplete.unwrap_or(unread.len() + READ_BYTES) + AHEAD_BYTES;
            let capacity = earned_capacity(unread.len(), wanted);
            let mut own = std::mem::take(unread);
            if own.capacity() < capacity {
                own = copy(&own, capacity);
            }
            return Self::of(own);
        }
        if let Some(size) = incomplete.filter(|it| *it > SHARED_BYTES_MAX && !is_memory_short) {
            return Self::of(copy(unread, (size + AHEAD_BYTES).min(FIRST_BYTES_MAX)));
        }
        let mut bytes = buffer_pool::take_read();
        bytes.extend_from_slice(unread);
        Self {
            bytes,
            is_borrowed: true,
        }
    }

    /// Wraps bytes that the connection owns.
    pub(super) const fn of(bytes: BytesMut) -> Self {
        Self {
            bytes,
            is_borrowed: false,
        }
    }

    /// Returns the undecoded bytes, for the connection to keep.
    #[inline]
    pub(super) fn close(self) -> BytesMut {
        let Self { bytes, is_borrowed } = self;
        if bytes.len() > COPIED_BYTES_MAX {
            let capacity = earned_capacity(bytes.len(), bytes.capacity());
            if capacity < bytes.capacity() {
                return copy(&bytes, capacity);
            }
            return bytes;
        }
        let unread = BytesMut::from(&bytes[..]);
        if is_borrowed {
            buffer_pool::give_read(bytes);
        }
        unread
    }
}

/// The capacity that `received` bytes justify, on the way to `wanted`. The steps count down from
/// there, so that the last copy is a small part of the packet.
fn earned_capacity(received: usize, mut wanted: usize) -> usize {
    while wanted > received * GROWTH + READ_BYTES {
        wanted = wanted.div_ceil(GROWTH);
    }
    wanted
}

fn copy(bytes: &[u8], capacity: usize) -> BytesMut {
    let mut copy = BytesMut::with_capacity(capacity);
    copy.extend_from_slice(bytes);
    copy
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use bytes::Bytes;
    use magpie_codec::{
        Decoder, Limits, Message, Packet, ProtocolVersion, PublishHeader, TopicName, encode_publish,
    };
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const VERSION: ProtocolVersion = ProtocolVersion::V3_1_1;

    #[derive(Default)]
    struct Work {
        reads: usize,
        copied_bytes: usize,
    }

    /// Reads messages of these sizes from a socket that has `arrivals` bytes in turn, and checks
    /// their content and the connection's memory.
    fn read_all(sizes: &[usize], arrivals: &[usize], is_memory_short: bool) -> Work {
        let payload = |size: &usize| Bytes::from(vec![*size as u8; *size]);
        let sent: Vec<_> = sizes.iter().map(payload).collect();
        let mut wire = BytesMut::new();
        for payload in &sent {
            let message = Message::new(TopicName::from_static("t"), payload.clone());
            encode_publish(VERSION, &PublishHeader::default(), &message, &mut wire).unwrap();
        }
        let mut decoder = Decoder::client(VERSION, Limits::default());
        let mut unread = BytesMut::new();
        let mut received = Vec::new();
        let mut work = Work::default();
        while !wire.is_empty() {
            let before = unread.as_ptr();
            let announced = decoder.announced_bytes(&unread);
            let mut buffer = ReadBuffer::open(&mut unread, announced, is_memory_short);
            let bytes = &mut buffer.bytes;
            work.copied_bytes += bytes.len() * usize::from(bytes.as_ptr() != before);
            let spare = bytes.capacity() - bytes.len();
            assert!(spare > 0, "the read would look like the end of the stream");
            let arrived = arrivals[work.reads % arrivals.len()];
            bytes.extend_from_slice(&wire.split_to(arrived.min(spare).min(wire.len())));
            work.reads += 1;
            let capacity = bytes.capacity();
            while let Some(Packet::Publish(publish)) = decoder.decode(bytes).unwrap() {
                let size = publish.payload.len();
                // The broker copies smaller payloads before it keeps them.
                let is_kept = size >= magpie_inbox::SLICE_BYTES_MIN;
                assert!(!is_kept || capacity <= size + 2 * READ_BYTES);
                received.push(publish.payload);
            }
            let before = bytes.as_ptr();
            unread = buffer.close();
            work.copied_bytes += unread.len() * usize::from(unread.as_ptr() != before);
            assert!(unread.capacity() <= unread.len() * GROWTH + READ_BYTES);
            assert!(unread.len() > COPIED_BYTES_MAX || unread.capacity() == unread.len());
        }
        assert!(received == sent);
        work
    }

    #[test]
    fn a_stream_of_large_packets_takes_one_read_for_each_and_is_not_copied() {
        for size in [40_000, 65_536, 300_000, 1_000_000] {
            let work = read_all(&[size; 20], &[usize::MAX], false);
            assert!(work.reads <= 22, "{size}: {}", work.reads);
            assert!(work.copied_bytes < size + READ_BYTES, "{size}");
        }
    }

    #[test]
    fn a_large_packet_on_a_slow_link_is_copied_less_than_once() {
        let work = read_all(&[1_000_000], &[1400], false);
        assert!(work.copied_bytes < 1_000_000, "{}", work.copied_bytes);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn any_packets_arrive_intact_and_memory_follows_the_received_bytes(
            sizes in vec(prop_oneof![0..100_usize, 0..70_000_usize, 0..1_000_000_usize], 1..8),
            mut arrivals in vec(prop_oneof![0..10_usize, 0..100_000_usize, Just(usize::MAX)], 0..5),
            is_memory_short: bool,
        ) {
            arrivals.push(1400);
            read_all(&sizes, &arrivals, is_memory_short);
        }
    }
}

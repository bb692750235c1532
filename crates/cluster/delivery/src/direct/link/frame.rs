//! The wire encoding of a direct-class message on a peer link.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use magpie_codec::TopicFilter;
use magpie_partitions::{Direct, ShareTarget};
use magpie_state::{Epoch, Extensions, NodeId, PublishHead, Reach, Record, encode_publish};

/// No link reaches this sequence number. A higher one from a peer closes the link, so that counting cannot overflow.
pub(super) const NUMBER_MAX: u64 = u64::MAX / 2;

const PLAIN: u8 = 1;
/// Each share group is followed by the nodes that have declined the message.
const REDIRECTED: u8 = 2;
/// Space for flags, numbers and lengths, so that a message without share groups is encoded without reallocating.
const HEAD_BYTES: usize = 72;

/// Encodes a message for `node`: flags, the share groups assigned to that node, and the message as a publish record.
pub(crate) fn encode(message: &Direct, node: NodeId, plain: bool) -> Bytes {
    let bytes = HEAD_BYTES + message.publisher.0.len() + message.message.bytes();
    let mut out = BytesMut::with_capacity(bytes);
    let shares = || message.shares.iter().filter(|share| share.node == node);
    let is_redirected = shares().any(|share| !share.declined_by.is_empty());
    out.put_u8(if plain { PLAIN } else { 0 } | if is_redirected { REDIRECTED } else { 0 });
    out.put_u8(u8::try_from(shares().count().min(255)).unwrap_or(255));
    for share in shares().take(255) {
        let filter = share.filter.as_str();
        out.put_u16_le(
            u16::try_from(filter.len()).expect("an MQTT string has at most 65,535 bytes"),
        );
        out.put_slice(filter.as_bytes());
        if is_redirected {
            let count = u8::try_from(share.declined_by.len()).unwrap_or(u8::MAX);
            out.put_u8(count);
            for node in &share.declined_by[..count.into()] {
                out.put_u64_le(node.0);
            }
        }
    }
    let head = PublishHead {
        client: &message.publisher,
        epoch: Epoch::default(),
        qos: message.qos,
        retain: message.retain,
        reach: Reach::Subscribers,
        published_ms: message.published_ms,
        dedup: None,
        key: None,
        owner: None,
        original: None,
        condition: None,
        is_exempt: false,
        extensions: Extensions::NONE,
    };
    encode_publish(&head, &message.message, &mut out);
    out.freeze()
}

/// Decodes one message from the front of `buf`, as received by node `ours`. Returns `None` if it is malformed or from a newer version.
pub(super) fn decode(buf: &mut Bytes, ours: NodeId) -> Option<Direct> {
    if buf.remaining() < 2 {
        return None;
    }
    let flags = buf.get_u8();
    let count = buf.get_u8();
    let mut shares = Vec::new();
    for _ in 0..count {
        let len = if buf.remaining() < 2 {
            return None;
        } else {
            usize::from(buf.get_u16_le())
        };
        if buf.remaining() < len {
            return None;
        }
        let filter = TopicFilter::try_from(buf.split_to(len)).ok()?;
        let mut declined_by = Vec::new();
        if flags & REDIRECTED != 0 {
            for _ in 0..buf.try_get_u8().ok()? {
                declined_by.push(NodeId(buf.try_get_u64_le().ok()?));
            }
        }
        shares.push(ShareTarget {
            filter,
            node: ours,
            declined_by,
        });
    }
    let Ok(Record::Publish(publish)) = Record::decode(buf) else {
        return None;
    };
    Some(Direct {
        publisher: publish.client,
        qos: publish.qos,
        retain: publish.retain,
        published_ms: publish.published_ms,
        message: publish.message,
        plain: flags & PLAIN != 0,
        shares,
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::sync::Arc;

    use magpie_codec::{Message, QoS, Text, TopicName};
    use magpie_state::ClientId;

    use super::*;

    #[test]
    fn a_message_arrives_with_the_share_groups_of_its_node() {
        let share = |node| ShareTarget {
            filter: TopicFilter::from_static("$share/g/a/+"),
            node: NodeId(node),
            declined_by: (1..node).map(NodeId).collect(),
        };
        let topic = TopicName::from_static("a/b");
        let message = Direct {
            publisher: ClientId(Text::from_static("phone")),
            qos: QoS::AtLeastOnce,
            retain: true,
            published_ms: 7,
            message: Arc::new(Message {
                topic,
                payload: Bytes::from_static(b"x"),
                properties: None,
                stamp: None,
                sender: None,
            }),
            plain: true,
            shares: vec![share(1), share(2)],
        };
        let first = decode(&mut encode(&message, NodeId(1), true), NodeId(1));
        assert_eq!(first.unwrap().shares, [share(1)]);
        let bytes = encode(&message, NodeId(2), false);
        let mut buf = bytes.clone();
        let got = decode(&mut buf, NodeId(2)).unwrap();
        assert!(buf.is_empty() && !got.plain && got.retain);
        assert_eq!(got.shares, [share(2)]);
        assert_eq!(got.message, message.message);
        assert!((0..bytes.len()).all(|cut| decode(&mut bytes.slice(..cut), NodeId(2)).is_none()));
    }
}

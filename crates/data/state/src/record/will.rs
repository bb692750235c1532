//! A Will Message, as it is stored with its connection.

use bytes::{BufMut, Bytes};
use magpie_access::KeyHash;
use magpie_codec::Will;

use super::publish::{decode_properties, encode_properties};
use super::{CertificateChain, Permit, Publish};
use crate::wire::{
    Decoded, Wire, layout, put_bytes, put_some, put_text, read, read_bytes, read_flags, read_if,
    read_topic, read_u32, read_u64,
};

/// A Will Message, as it is stored with its connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredWill {
    /// The message and its Will Delay Interval.
    pub will: Will,
    /// The time of the CONNECT, in Unix milliseconds. It is the message's publish time until the leader that sends it replaces it.
    pub publish_ms: u64,
    /// Decides how the permission is checked again when the will is due. Without it, the will is
    /// published in any case.
    pub permit: Option<Permit>,
    /// The key of the client's certificate. A will with a permit is checked against its bans too.
    pub client_key: Option<KeyHash>,
    /// See [`Publish::is_exempt`](super::Publish::is_exempt).
    pub is_exempt: bool,
    /// Present if the will has a delay, and so becomes a [`DelayedWill`].
    pub certificates: Option<CertificateChain>,
}

/// A will that may become due long after its connection has ended. Like a scheduled message, it is
/// dropped if its client has lost its credentials by then.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DelayedWill {
    /// A revocation list that names one of these drops the will.
    pub certificates: CertificateChain,
    /// The will, with its permit.
    pub publish: Publish,
}

layout! { struct DelayedWill { certificates, publish } }

impl Wire for StoredWill {
    fn put(&self, out: &mut impl BufMut) {
        let Will {
            topic,
            payload,
            qos,
            retain,
            delay_interval_s,
            properties,
        } = &self.will;
        out.put_u64_le(self.publish_ms);
        out.put_u8(*qos as u8);
        out.put_u8(
            u8::from(*retain)
                | u8::from(properties.is_some()) << 1
                | u8::from(self.permit.is_some()) << 2
                | u8::from(self.client_key.is_some()) << 4
                | u8::from(self.is_exempt) << 5
                | u8::from(self.certificates.is_some()) << 6,
        );
        out.put_u32_le(*delay_interval_s);
        put_text(out, topic.as_str());
        if let Some(properties) = properties {
            encode_properties(properties, out);
        }
        put_bytes(out, payload);
        put_some(out, self.permit.as_ref());
        put_some(out, self.client_key.as_ref());
        put_some(out, self.certificates.as_ref());
    }

    fn read(buf: &mut Bytes, _: &'static str) -> Decoded<Self> {
        let publish_ms = read_u64(buf, "publish time")?;
        let qos = read(buf, "will QoS")?;
        let flags = read_flags(buf, "will flags", 1 | 2 | 4 | 16 | 32 | 64)?;
        let delay_interval_s = read_u32(buf, "will delay")?;
        let topic = read_topic(buf, "will topic")?;
        let properties = match flags & 2 {
            0 => None,
            _ => Some(Box::new(decode_properties(buf)?)),
        };
        Ok(Self {
            will: Will {
                topic,
                payload: read_bytes(buf, "will payload")?,
                qos,
                retain: flags & 1 != 0,
                delay_interval_s,
                properties,
            },
            publish_ms,
            permit: read_if(flags & 4 != 0, buf, "will permit")?,
            client_key: read_if(flags & 16 != 0, buf, "client key")?,
            is_exempt: flags & 32 != 0,
            certificates: read_if(flags & 64 != 0, buf, "certificates")?,
        })
    }
}

//! What a bench message carries at the front of its payload, so that its receiver can tell loss, repetition, disorder
//! and age.

/// The publisher, sequence number and send time of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    /// It is below 2^24.
    pub(super) publisher: u32,
    /// Counted from 0 per publisher. It is below 2^40.
    pub(super) seq: u64,
    /// Nanoseconds of the bench's own clock.
    pub(super) sent_ns: u64,
}

impl Stamp {
    /// The smallest payload.
    pub(super) const BYTES: usize = 16;
    const SEQ_BITS: u32 = 40;

    /// Writes the stamp to the front of a payload of at least [`Self::BYTES`].
    pub(super) fn write(self, payload: &mut [u8]) {
        let id = u64::from(self.publisher) << Self::SEQ_BITS | self.seq;
        payload[..8].copy_from_slice(&id.to_le_bytes());
        payload[8..16].copy_from_slice(&self.sent_ns.to_le_bytes());
    }

    /// Reads what [`write`](Self::write) wrote; `None` from a payload that is too short.
    pub(super) fn read(payload: &[u8]) -> Option<Self> {
        let (id, rest) = payload.split_first_chunk()?;
        let id = u64::from_le_bytes(*id);
        let (sent_ns, _) = rest.split_first_chunk()?;
        Some(Self {
            publisher: (id >> Self::SEQ_BITS) as u32,
            seq: id & ((1 << Self::SEQ_BITS) - 1),
            sent_ns: u64::from_le_bytes(*sent_ns),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_survives_its_payload() {
        let stamp = Stamp {
            publisher: (1 << 24) - 2,
            seq: (1 << 40) - 2,
            sent_ns: 1 << 40,
        };
        let mut payload = [0xff; 64];
        stamp.write(&mut payload);
        assert_eq!(Stamp::read(&payload), Some(stamp));
        assert_eq!(Stamp::read(&payload[..Stamp::BYTES]), Some(stamp));
        assert_eq!(Stamp::read(&payload[..Stamp::BYTES - 1]), None);
    }
}

//! The Bloom filter of a run's topics. A look-up reads one page of it, so that a search for a quiet topic need not read a block of every run.
//!
//! ```text
//! filter = page*
//! page   = bits crc      the CRC-32 of the bits, little-endian
//! ```
//! A topic's CRC-32 chooses the page and all of its bits there.

/// The size of a page, with its checksum.
pub(super) const PAGE_BYTES: usize = 512;
const BITS_BYTES: usize = PAGE_BYTES - 4;
/// With 16 bits for each topic, about one look-up in 1,500 wrongly finds it.
const TOPICS_PER_PAGE: usize = BITS_BYTES / 2;
const PROBES: usize = 8;

/// The hash of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TopicHash(u32);

impl TopicHash {
    pub(crate) fn of(topic: &[u8]) -> Self {
        Self(crc32fast::hash(topic))
    }

    /// The index of its page, in a filter with at least one.
    pub(super) const fn page(self, pages: u64) -> u64 {
        self.mixed(0) % pages
    }

    /// Tests a page. Returns `None` if that fails its checksum.
    pub(super) fn is_in(self, page: &[u8; PAGE_BYTES]) -> Option<bool> {
        is_intact(page).then(|| self.bits().all(|(byte, bit)| page[byte] & bit != 0))
    }

    fn bits(self) -> impl Iterator<Item = (usize, u8)> {
        let bits =
            (1..=PROBES as u64).map(move |probe| self.mixed(probe) as usize % (BITS_BYTES * 8));
        bits.map(|bit| (bit / 8, 1 << (bit % 8)))
    }

    /// SplitMix64, because the CRCs of similar topics are correlated. The result is part of the stored format.
    const fn mixed(self, probe: u64) -> u64 {
        let mixed = (probe << 32 | self.0 as u64).wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }
}

pub(super) fn is_intact(page: &[u8; PAGE_BYTES]) -> bool {
    page[BITS_BYTES..] == crc32fast::hash(&page[..BITS_BYTES]).to_le_bytes()
}

pub(super) fn encode(topics: &[TopicHash]) -> Vec<u8> {
    let mut pages = vec![[0; PAGE_BYTES]; topics.len().div_ceil(TOPICS_PER_PAGE)];
    for topic in topics {
        let page = topic.page(pages.len() as u64) as usize;
        topic
            .bits()
            .for_each(|(byte, bit)| pages[page][byte] |= bit);
    }
    for page in &mut pages {
        let crc = crc32fast::hash(&page[..BITS_BYTES]);
        page[BITS_BYTES..].copy_from_slice(&crc.to_le_bytes());
    }
    pages.into_flattened()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_has_its_topics_and_few_others() {
        let hash = |number: u32| TopicHash::of(format!("chats/{number}").as_bytes());
        let filter = encode(&Vec::from_iter((0..10_000).map(hash)));
        let (pages, _) = filter.as_chunks();
        let has = |number: &u32| {
            hash(*number).is_in(&pages[hash(*number).page(pages.len() as u64) as usize])
                == Some(true)
        };
        assert_eq!((0..10_000).filter(has).count(), 10_000);
        assert!((10_000..110_000).filter(has).count() < 200);
        // Stored files depend on the exact bits.
        assert_eq!(
            crc32fast::hash(&encode(&[hash(1)])[..BITS_BYTES]),
            2_230_571_648
        );
    }
}

//! Rules out most topics that a filter cannot match, without loading their text from memory.

use magpie_codec::TopicFilter;

/// The byte of a level that the topic does not have. No hash has this value.
const ABSENT: u8 = 0;

/// One byte for each of a topic's levels 2 to 5. An ordered map finds the first level by itself.
#[derive(Debug, Clone, Copy, Default)]
pub struct LevelHashes([u8; 4]);

/// The [`LevelHashes`] that the topics of one filter can have.
#[derive(Debug, Clone, Copy)]
pub struct LevelPattern {
    bytes: u32,
    /// It selects the bytes that must be equal.
    mask: u32,
}

impl LevelHashes {
    /// Hashes the levels of a topic.
    pub fn of(topic: &str) -> Self {
        let mut levels = topic.split('/').skip(1);
        Self(std::array::from_fn(|_| levels.next().map_or(ABSENT, hash)))
    }
}

impl LevelPattern {
    /// The pattern of a filter.
    pub fn of(filter: &TopicFilter) -> Self {
        let text = filter.filter();
        let mut levels = text.split('/').skip(1);
        let mask = std::array::from_fn(|_| match levels.next() {
            Some("+" | "#") => 0,
            None if text.ends_with('#') => 0,
            Some(_) | None => u8::MAX,
        });
        let mask = u32::from_ne_bytes(mask);
        let bytes = u32::from_ne_bytes(LevelHashes::of(text).0) & mask;
        Self { bytes, mask }
    }

    /// False only if the filter does not match the topic.
    #[inline]
    pub const fn admits(self, topic: LevelHashes) -> bool {
        u32::from_ne_bytes(topic.0) & self.mask == self.bytes
    }
}

fn hash(level: &str) -> u8 {
    let mix = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x9e37_79b1);
    level.bytes().fold(1, mix).to_be_bytes()[0].max(ABSENT + 1)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::BTreeMap;

    use magpie_codec::TopicName;

    use super::*;
    use crate::candidates;

    /// All texts of up to `depth` of these levels.
    fn paths(levels: &[&str], depth: usize) -> Vec<String> {
        let mut all = Vec::from_iter(levels.iter().map(ToString::to_string));
        if depth > 1 {
            for rest in paths(levels, depth - 1) {
                all.extend(levels.iter().map(|first| format!("{first}/{rest}")));
            }
        }
        all
    }

    #[test]
    fn the_candidates_that_a_pattern_admits_include_every_match() {
        let texts = [paths(&["a", ""], 6), paths(&["a", "a0", "a."], 2)].concat();
        let topics = texts.into_iter().flat_map(TopicName::try_from);
        let topics =
            BTreeMap::from_iter(topics.map(|it| (it.clone(), LevelHashes::of(it.as_str()))));
        let filters = paths(&["a", "", "+", "#"], 6).into_iter();
        for filter in filters.flat_map(TopicFilter::try_from) {
            let pattern = LevelPattern::of(&filter);
            let admitted = candidates(&topics, &filter, None).filter(|it| pattern.admits(*it.1));
            let found = admitted.map(|it| it.0).filter(|it| filter.matches(it));
            assert!(
                found.eq(topics.keys().filter(|it| filter.matches(it))),
                "{filter}"
            );
        }
    }

    #[test]
    fn another_level_or_another_depth_is_ruled_out() {
        let pattern = LevelPattern::of(&TopicFilter::try_from("last/+/alarm").unwrap());
        for topic in ["last/1/state", "last/1", "last/1/alarm/text"] {
            assert!(!pattern.admits(LevelHashes::of(topic)), "{topic}");
        }
    }
}

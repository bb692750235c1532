//! Compares the memory that an index counts against its ceiling with what it allocates.

#![expect(clippy::unwrap_used, reason = "tests")]

#[path = "../../../../../data/state/tests/memory/counting.rs"]
mod counting;

use magpie_codec::TopicName;
use magpie_state::Position;
use proptest::prelude::*;

use self::counting::measure;
use super::{Found, LOST_BYTES_MAX, TopicIndex};

/// The last blocks of the columns, which are partly empty.
const CONSTANT_BYTES: u64 = 64 << 10;

/// An index whose messages are all kept, as after a start.
fn loaded(topics: usize, name_bytes: usize, messages_each: usize) -> TopicIndex {
    let mut index = TopicIndex::new(u64::from(u32::MAX));
    let padding = "t".repeat(name_bytes);
    for number in 0..topics * messages_each {
        let topic = TopicName::try_from(format!("{}{padding}", number % topics)).unwrap();
        let found = Found {
            position: Position::at(number as u64 + 1, 0),
            offset: 0,
            bytes: 1,
        };
        index.add(&topic, found);
    }
    index
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn the_estimate_covers_the_index(
        topics in 1000..6000_usize,
        name_bytes in prop_oneof![0..40_usize, 0..2000_usize, 0..65_000_usize],
        messages_each in prop_oneof![Just(1), 1..8_usize],
    ) {
        let topics = topics.min((2 << 20) / (name_bytes + 1));
        let (index, allocated) = measure(|| loaded(topics, name_bytes, messages_each));
        let estimated = index.charged_bytes();
        prop_assert!(allocated <= estimated + CONSTANT_BYTES, "{allocated} bytes are estimated as {estimated}");
    }
}

#[test]
fn lost_messages_keep_few_of_their_long_topics() {
    let (index, allocated) = measure(|| {
        let mut index = loaded(100, 33_000, 1);
        index.lose(Position::end_of(100));
        index
    });
    assert_eq!(index.charged_bytes(), 0);
    assert!(
        allocated <= LOST_BYTES_MAX as u64 + CONSTANT_BYTES,
        "{allocated}"
    );
}

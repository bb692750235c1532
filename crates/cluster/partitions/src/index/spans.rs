//! Measures and selects kept messages by topic and range, for the partition's size limits.

use magpie_codec::TopicName;
use magpie_state::Position;

use super::{PLACES, PartitionIndex};

/// The kept messages of one topic between two positions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    /// The topic of the messages.
    pub topic: TopicName,
    /// The exclusive start.
    pub after: Position,
    /// The inclusive end.
    pub upto: Position,
}

impl PartitionIndex {
    /// The bytes of a span's messages.
    pub async fn weigh_span(&self, span: &Span) -> u64 {
        let whole = self.followed.lock().index.bytes_if_whole(span);
        match whole {
            Some(bytes) => bytes,
            None => {
                self.visit_oldest(std::slice::from_ref(span), u64::MAX, drop)
                    .await
            }
        }
    }

    /// Visits the messages of disjoint spans in log order, until they total at least `bytes` or none
    /// is left. Returns their total. The index lock is released between steps.
    pub async fn visit_oldest(
        &self,
        spans: &[Span],
        bytes: u64,
        mut visit: impl FnMut(Position),
    ) -> u64 {
        let mut total = 0;
        magpie_task::scan(Position::START, |mut after| {
            let followed = self.followed.lock();
            let mut messages = followed.index.kept_in(spans, after);
            for _ in 0..PLACES.get() {
                let message = messages.next().filter(|_| total < bytes)?;
                visit(message.position);
                total += u64::from(message.bytes);
                after = message.position;
            }
            Some(after)
        })
        .await;
        total
    }
}

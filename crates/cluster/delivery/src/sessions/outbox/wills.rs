//! Leaves out of an outbox's batches the wills that their clients may no longer publish.
//!
//! Every will passes here, whatever made it due. Two attempts to send a batch may decide
//! differently. That is safe, because the target applies only the first that it gets.

use std::sync::Arc;

use bytes::BytesMut;
use futures::future::BoxFuture;
use magpie_state::partition::OutboxBatch;
use magpie_state::{Condition, Permit, Publish, Record};
use tokio::time::Instant;

/// Decides for each due will whether it is published, by a policy that is no older than the given
/// time. The result ends before the first will for which that is unknown for now.
pub type WillCheck = Arc<
    dyn Fn(Vec<(Permit, Publish)>, Instant) -> BoxFuture<'static, Option<Vec<bool>>> + Send + Sync,
>;

/// Checks the wills of one outbox.
pub(super) struct WillFilter {
    check: WillCheck,
    /// The last batch of an incomplete check, and the start of that check. A retry asks for the
    /// same time, or a confirmation that takes longer than one attempt would always be too old.
    undecided: Option<(u64, Instant)>,
}

impl WillFilter {
    pub(super) const fn new(check: WillCheck) -> Self {
        Self {
            check,
            undecided: None,
        }
    }

    /// Removes the denied wills, and returns the batch number of each. Only the batches before the
    /// first undecided will remain. A batch that becomes empty must still be sent, because the
    /// target accepts no gap.
    pub(super) async fn apply(&mut self, batches: &mut Vec<OutboxBatch>) -> Vec<u64> {
        let is_open =
            |(last, _): &(u64, Instant)| batches.first().is_some_and(|it| it.seq <= *last);
        let since = match self.undecided.take().filter(is_open) {
            Some((last, since)) => {
                batches.retain(|it| it.seq <= last);
                since
            }
            None => Instant::now(),
        };
        let wills = batches.iter().flat_map(records).filter_map(|it| match it {
            Record::Publish(will) => Some((permit_of(&will)?, will)),
            _ => None,
        });
        let wills = Vec::from_iter(wills);
        let mut denied = Vec::new();
        if wills.is_empty() {
            return denied;
        }
        let decisions = (self.check)(wills, since).await;
        let mut decisions = decisions.unwrap_or_default().into_iter();
        for at in 0..batches.len() {
            let batch = &mut batches[at];
            let Some(count) = remove_denied(batch, &mut decisions) else {
                self.undecided = batches.last().map(|it| (it.seq, since));
                batches.truncate(at);
                break;
            };
            denied.extend(std::iter::repeat_n(batch.seq, count));
        }
        denied
    }
}

/// Returns the number of removed wills, or `None` if the decisions end before the batch does.
fn remove_denied(
    batch: &mut OutboxBatch,
    decisions: &mut impl Iterator<Item = bool>,
) -> Option<usize> {
    let mut kept = BytesMut::with_capacity(batch.records.len());
    let mut denied = 0;
    for mut record in records(batch) {
        if let Record::Publish(will) = &mut record
            && permit_of(will).is_some()
        {
            will.condition = None;
            if !decisions.next()? {
                batch.count -= 1;
                denied += 1;
                continue;
            }
        }
        record.encode(&mut kept);
    }
    batch.records = kept.freeze();
    Some(denied)
}

fn records(batch: &OutboxBatch) -> impl Iterator<Item = Record> + use<> {
    let mut rest = batch.records.clone();
    (0..batch.count).map_while(move |_| Record::decode(&mut rest).ok())
}

const fn permit_of(publish: &Publish) -> Option<Permit> {
    match publish.condition {
        Some(Condition::Permitted(permit, _)) => Some(permit),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use magpie_codec::{Message, QoS, Text, TopicName};
    use magpie_state::{ClientId, Epoch, Extensions, PartitionId, Reach};
    use parking_lot::Mutex;

    use super::*;

    fn batch(seq: u64, wills: u32) -> OutboxBatch {
        let will = Record::Publish(Publish {
            client: ClientId(Text::from_static("phone")),
            epoch: Epoch(1),
            qos: QoS::AtLeastOnce,
            retain: false,
            reach: Reach::Subscribers,
            published_ms: 0,
            dedup: None,
            key: None,
            owner: None,
            original: None,
            condition: Some(Condition::Permitted(Permit::Client, None)),
            is_exempt: false,
            extensions: Extensions::NONE,
            message: Arc::new(Message {
                topic: TopicName::from_static("will"),
                payload: "gone".into(),
                properties: None,
                stamp: None,
                sender: None,
            }),
        });
        let mut records = BytesMut::new();
        (0..wills).for_each(|_| will.encode(&mut records));
        OutboxBatch {
            target: PartitionId(0),
            seq,
            count: wills,
            records: records.freeze(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_undecided_will_holds_only_later_batches_and_keeps_its_time() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let next = Arc::new(Mutex::new((start, None)));
        let answer = Arc::clone(&next);
        let mut filter = WillFilter::new(Arc::new(move |_, since| {
            let (expected, decisions) = answer.lock().clone();
            assert_eq!(since, expected);
            Box::pin(std::future::ready(decisions))
        }));
        let outbox = [batch(1, 0), batch(2, 1), batch(3, 2), batch(4, 1)];
        // Returns the number and size of each batch to send, and the batches of the denied wills.
        let mut check = async |batches: &[OutboxBatch], since, decisions| {
            *next.lock() = (since, decisions);
            let mut batches = batches.to_vec();
            let denied = filter.apply(&mut batches).await;
            tokio::time::advance(second).await;
            (
                Vec::from_iter(batches.iter().map(|it| (it.seq, it.count))),
                denied,
            )
        };
        let sent = check(&outbox[..3], start, None).await;
        assert_eq!(sent, (vec![(1, 0)], vec![]));
        let sent = check(&outbox[1..], start, Some(vec![true, true])).await;
        assert_eq!(sent, (vec![(2, 1)], vec![]));
        let sent = check(&outbox[2..], start, Some(vec![true, false, true])).await;
        assert_eq!(
            sent,
            (vec![(3, 1)], vec![3]),
            "the last will is newer than that time"
        );
        let sent = check(&outbox[3..], start + 3 * second, Some(vec![true])).await;
        assert_eq!(sent, (vec![(4, 1)], vec![]));
    }
}

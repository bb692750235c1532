//! Leaves out of an outbox's batches the wills that their clients may no longer publish.
//!
//! Every will passes here, whatever made it due. Two attempts to send a batch may decide
//! differently. That is safe, because the target applies only the first that it gets.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use magpie_codec::Message;
use magpie_state::partition::OutboxBatch;
use magpie_state::{CertificateChain, Condition, Extensions, Permit, Publish, Record};
use tokio::time::Instant;

/// Decides for each due will whether it is published, by a policy that is no older than the given
/// time. The result ends before the first will for which that is unknown for now.
pub type WillCheck =
    Arc<dyn Fn(Vec<DueWill>, Instant) -> BoxFuture<'static, Option<Vec<WillFate>>> + Send + Sync>;

/// A will whose permission is to be checked again.
pub struct DueWill {
    /// The source of that permission.
    pub permit: Permit,
    /// The will.
    pub publish: Publish,
    /// The client's certificates, which are present if the will had a delay.
    pub certificates: Option<CertificateChain>,
}

/// The result of checking a will.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WillFate {
    /// It is published.
    Published,
    /// It is dropped.
    Dropped,
    /// It is dropped, but it clears the retained message that its client has left in its topic.
    Clears,
}

impl DueWill {
    fn of(record: &Record) -> Option<Self> {
        let publish = record.publish()?;
        let Some(Condition::Permitted(permit, _)) = publish.condition else {
            return None;
        };
        Some(Self {
            permit,
            publish: publish.clone(),
            certificates: match record {
                Record::DelayedWill(will) => Some(will.certificates.clone()),
                _ => None,
            },
        })
    }

    /// The record that takes its place in the batch.
    fn settled(self, fate: WillFate) -> Option<Record> {
        let will = self.publish;
        Some(Record::Publish(match fate {
            WillFate::Dropped => return None,
            WillFate::Published => Publish {
                condition: None,
                ..will
            },
            WillFate::Clears => Publish {
                client: will.client,
                epoch: will.epoch,
                retain: true,
                extensions: Extensions {
                    clears_own: Some(true),
                    ..Extensions::NONE
                },
                ..Publish::from_broker(
                    Message::new(will.message.topic.clone(), Bytes::new()).into(),
                )
            },
        }))
    }
}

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
        let all = batches.iter().flat_map(records);
        let wills = Vec::from_iter(all.filter_map(|it| DueWill::of(&it)));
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
    decisions: &mut impl Iterator<Item = WillFate>,
) -> Option<usize> {
    let mut kept = BytesMut::with_capacity(batch.records.len());
    let mut denied = 0;
    for record in records(batch) {
        let settled = match DueWill::of(&record) {
            Some(will) => {
                let fate = decisions.next()?;
                denied += usize::from(fate != WillFate::Published);
                will.settled(fate)
            }
            None => Some(record),
        };
        match settled {
            Some(record) => record.encode(&mut kept),
            None => batch.count -= 1,
        }
    }
    batch.records = kept.freeze();
    Some(denied)
}

fn records(batch: &OutboxBatch) -> impl Iterator<Item = Record> + use<> {
    let mut rest = batch.records.clone();
    (0..batch.count).map_while(move |_| Record::decode(&mut rest).ok())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use magpie_codec::{QoS, Text, TopicName};
    use magpie_state::{ClientId, Epoch, PartitionId, Reach};
    use parking_lot::Mutex;

    use super::WillFate::{Dropped, Published};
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
        let sent = check(&outbox[1..], start, Some(vec![Published; 2])).await;
        assert_eq!(sent, (vec![(2, 1)], vec![]));
        let sent = check(
            &outbox[2..],
            start,
            Some(vec![Published, Dropped, Published]),
        )
        .await;
        assert_eq!(
            sent,
            (vec![(3, 1)], vec![3]),
            "the last will is newer than that time"
        );
        let sent = check(&outbox[3..], start + 3 * second, Some(vec![Published])).await;
        assert_eq!(sent, (vec![(4, 1)], vec![]));
    }
}

//! Leaves out of an outbox's batches the wills that their clients may no longer publish.
//!
//! Every will passes here, whatever made it due. Two attempts to send a batch may decide
//! differently. That is safe, because the target applies only the first that it gets.

use std::sync::Arc;

use bytes::BytesMut;
use futures::future::BoxFuture;
use magpie_state::partition::OutboxBatch;
use magpie_state::{Condition, Permit, Publish, Record};

/// Decides for each due will whether it is published. Returns `None` if that is unknown for now.
pub type WillCheck =
    Arc<dyn Fn(Vec<(Permit, Publish)>) -> BoxFuture<'static, Option<Vec<bool>>> + Send + Sync>;

/// Returns the batch number of each will that it has removed, or `None` if the check has failed.
/// A batch that becomes empty must still be sent, because the target accepts no gap.
pub(super) async fn remove_denied(
    batches: &mut [OutboxBatch],
    check: &WillCheck,
) -> Option<Vec<u64>> {
    let wills = batches.iter().flat_map(records).filter_map(|it| match it {
        Record::Publish(will) => Some((permit_of(&will)?, will)),
        _ => None,
    });
    let wills = Vec::from_iter(wills);
    let mut denied = Vec::new();
    if wills.is_empty() {
        return Some(denied);
    }
    let mut allowed = check(wills).await?.into_iter();
    for batch in batches {
        let mut kept = BytesMut::with_capacity(batch.records.len());
        for mut record in records(batch) {
            if let Record::Publish(will) = &mut record
                && permit_of(will).is_some()
            {
                will.condition = None;
                if !allowed.next()? {
                    batch.count -= 1;
                    denied.push(batch.seq);
                    continue;
                }
            }
            record.encode(&mut kept);
        }
        batch.records = kept.freeze();
    }
    Some(denied)
}

fn records(batch: &OutboxBatch) -> impl Iterator<Item = Record> + use<> {
    let mut rest = batch.records.clone();
    (0..batch.count).map_while(move |_| Record::decode(&mut rest).ok())
}

const fn permit_of(publish: &Publish) -> Option<Permit> {
    match publish.condition {
        Some(Condition::Permitted(permit)) => Some(permit),
        _ => None,
    }
}

//! The leader's end of a stream: proposes a batch as an `Append` command, and reports the result once it is applied.
//!
//! Local streams, remote streams and outboxes all pass through here. The state machine checks the sequence numbers.

use bytes::Bytes;
use magpie_failpoint::fail_point;
use magpie_raft::{ProposeError, RaftGroup};
use magpie_state::partition::{Append, AppendAnswer, PartitionAnswer, PartitionState};
use magpie_state::{DecodeError, NodeIncarnation, PartitionId, Record};

use crate::index::PartitionIndex;
use crate::interface::publish::PendingWill;
use crate::proto;

/// The leader's response to a batch.
pub struct Appended {
    /// Log index of the entry.
    pub index: u64,
    /// The result of applying it.
    pub answer: PartitionAnswer,
    /// The pending wills of the clients that the batch attached.
    pub last_words: Vec<PendingWill>,
}

/// Checks that this version can read another node's batch. Call it before proposing: an unreadable entry would stop every replica.
pub fn check(stream: NodeIncarnation, batch: &proto::AppendBatch) -> Result<(), DecodeError> {
    let append = Append {
        stream,
        seq: batch.seq,
        has_control: batch.has_control,
        count: batch.count,
        records: batch.records.clone(),
    };
    append.check()
}

/// Proposes a batch of `stream` on the leader. The replica's `index` refuses the messages that it has no memory for.
pub async fn propose_append(
    group: &RaftGroup<PartitionState>,
    index: Option<&PartitionIndex>,
    stream: NodeIncarnation,
    batch: proto::AppendBatch,
    done: impl FnOnce(Result<Appended, ProposeError>) + Send + 'static,
) {
    propose_parts(group, index, stream, batch, &[], done).await;
}

/// As [`propose_append`], for a batch whose records continue in `parts`.
pub(super) async fn propose_parts(
    group: &RaftGroup<PartitionState>,
    index: Option<&PartitionIndex>,
    stream: NodeIncarnation,
    batch: proto::AppendBatch,
    parts: &[Bytes],
    done: impl FnOnce(Result<Appended, ProposeError>) + Send + 'static,
) {
    let proto::AppendBatch {
        seq,
        count,
        has_control,
        records,
        ..
    } = batch;
    let mut append = Append {
        stream,
        seq,
        has_control,
        count,
        records,
    };
    let mut command = append.encode_with(parts);
    fail_point!("leader.taken", [&append.records]);
    if index.is_some_and(|index| index.mark_refused(&mut append)) {
        command = append.encode_with(&[]);
    }
    let asked = group.clone();
    let done = move |outcome: Result<(u64, PartitionAnswer), ProposeError>| {
        done(outcome.map(|(index, answer)| Appended {
            index,
            last_words: last_words(&asked, &append, &answer),
            answer,
        }));
    };
    group.submit(command, done).await;
}

fn last_words(
    group: &RaftGroup<PartitionState>,
    append: &Append,
    answer: &PartitionAnswer,
) -> Vec<PendingWill> {
    let PartitionAnswer::Append(
        AppendAnswer::Accepted(outcome) | AppendAnswer::Duplicate { outcome, .. },
    ) = answer
    else {
        return Vec::new();
    };
    if outcome.attached.is_empty() || !group.with_state(|it| it.outbox().has_messages()) {
        return Vec::new();
    }
    let is_attached = |attach: u32| {
        let attached = &outcome.attached;
        attached
            .binary_search_by_key(&attach, |it| it.ordinal)
            .is_ok()
    };
    let attaches = (0..)
        .zip(append.records())
        .filter_map(|(attach, record)| match record {
            Record::Attach { client, .. } if is_attached(attach) => Some((attach, client)),
            _ => None,
        });
    let attaches: Vec<_> = attaches.collect();
    group.with_state(|state| {
        let of = |(attach, client)| {
            let waiting = state.outbox().of_client(client).iter();
            waiting.map(move |(target, seq)| PendingWill {
                attach,
                target: *target,
                seq: *seq,
            })
        };
        attaches
            .iter()
            .map(|(attach, client)| (*attach, client))
            .flat_map(of)
            .collect()
    })
}

impl From<PendingWill> for proto::LastWords {
    fn from(words: PendingWill) -> Self {
        Self {
            attach: words.attach,
            target: u32::from(words.target.0),
            seq: words.seq,
        }
    }
}

impl From<proto::LastWords> for PendingWill {
    fn from(words: proto::LastWords) -> Self {
        Self {
            attach: words.attach,
            // A correct node never sends a number that large.
            target: PartitionId(u16::try_from(words.target).unwrap_or(u16::MAX)),
            seq: words.seq,
        }
    }
}

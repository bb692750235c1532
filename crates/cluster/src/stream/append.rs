//! A batch of a stream becomes a command.

use magpie_failpoint::fail_point;
use magpie_state::partition::{
    Append, AppendAnswer, PartitionAnswer, PartitionCommand, PartitionState,
};
use magpie_state::{DecodeError, NodeLife, PartitionId, Record};

use crate::proto;
use crate::raft::{ProposeError, RaftGroup};

/// What a leader answers to a batch.
pub(crate) struct Appended {
    /// Where in the log.
    pub(crate) index: u64,
    pub(crate) answer: PartitionAnswer,
    /// Of the clients that the batch attached.
    pub(crate) last_words: Vec<LastWords>,
}

/// A message that earlier connections of a client left, above all a will, and that is on its way to its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LastWords {
    /// Ordinal (0-based) of the client's attach in the batch.
    pub(crate) attach: u32,
    pub(crate) target: PartitionId,
    /// The batch of the outbox that has it.
    pub(crate) seq: u64,
}

/// Whether this version knows what is in a batch of another node. To be asked before it is proposed: in the log it would stop every replica.
pub(crate) fn check(stream: NodeLife, batch: &proto::AppendBatch) -> Result<(), DecodeError> {
    let append = Append {
        stream,
        seq: batch.seq,
        has_control: batch.has_control,
        count: batch.count,
        records: batch.records.clone(),
    };
    append.check()
}

/// Proposes a batch of `stream` on the leader.
pub(crate) async fn propose_append(
    group: &RaftGroup<PartitionState>,
    stream: NodeLife,
    batch: proto::AppendBatch,
    done: impl FnOnce(Result<Appended, ProposeError>) + Send + 'static,
) {
    let proto::AppendBatch {
        seq,
        count,
        has_control,
        records,
        ..
    } = batch;
    fail_point!("leader.taken", [&records]);
    let append = Append {
        stream,
        seq,
        has_control,
        count,
        records,
    };
    let command = PartitionCommand::Append(append.clone()).encode();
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
) -> Vec<LastWords> {
    let PartitionAnswer::Append(
        AppendAnswer::Taken(outcome) | AppendAnswer::Repeat { outcome, .. },
    ) = answer
    else {
        return Vec::new();
    };
    if outcome.attached.is_empty() || !group.with_state(PartitionState::outbox_has_messages) {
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
            let waiting = state.outbox_of(client).iter();
            waiting.map(move |(target, seq)| LastWords {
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

impl From<LastWords> for proto::LastWords {
    fn from(words: LastWords) -> Self {
        Self {
            attach: words.attach,
            target: u32::from(words.target.0),
            seq: words.seq,
        }
    }
}

impl From<proto::LastWords> for LastWords {
    fn from(words: proto::LastWords) -> Self {
        Self {
            attach: words.attach,
            // No partition has a higher number; an answer of no correct node names one.
            target: PartitionId(u16::try_from(words.target).unwrap_or(u16::MAX)),
            seq: words.seq,
        }
    }
}

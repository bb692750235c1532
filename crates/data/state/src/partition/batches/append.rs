//! The `Append` command: a numbered batch of records from one stream. It carries every message of the replicated class.
//!
//! Every replica applies a batch after Raft has committed it. A batch takes effect once and in sequence, so its sender can safely retry.
//! Duplicate, fenced and rejected messages stay in the log, but are marked for readers to skip. The sender's node acknowledges publishes
//! from the resulting [`Outcome`]. Nothing is delivered here: tails read the entry afterwards.

mod attachments;
mod sessions;
mod share_groups;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::streams::Sequence;
use crate::partition::archive::history_quota::{Charge, HistoryQuota};
use crate::partition::{AppendAnswer, Outcome, PartitionState, PendingErasure, Rejection};
use crate::record::{is_archive_only, skim};
use crate::wire::{Wire, finish, read, read_bool, read_u32, read_u64};
use crate::{DecodeError, Erasure, NodeIncarnation, Position, Publish, Reach, Record, Version};

/// A batch of records, number `seq` of its stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    /// The sender: a node incarnation, or a partition's outbox.
    pub stream: NodeIncarnation,
    /// Sequence number within the stream, from 1, without gaps.
    pub seq: u64,
    /// Whether `apply` must decode the records, because at least one of them [affects the state](Record::must_read).
    pub has_control: bool,
    /// The number of records.
    pub count: u32,
    /// The encoded records, concatenated.
    pub records: Bytes,
}

impl Append {
    /// Decodes the records in order. Use it only on an applied batch, for which decoding cannot fail: an unreadable record would have
    /// [stopped](crate::StateMachine::unreadable) the replica.
    pub fn records(&self) -> impl Iterator<Item = Record> {
        let mut rest = self.records.clone();
        (0..self.count).map_while(move |_| Record::decode(&mut rest).ok())
    }

    /// Decodes the messages that subscribers receive from the log, each with its ordinal. As for
    /// [`records`](Self::records), the batch must be applied.
    pub fn deliverable(&self) -> impl Iterator<Item = (u32, Publish)> {
        self.deliverable_where(|_| true)
    }

    /// Like [`deliverable`](Self::deliverable), but skips the records whose ordinal is not wanted,
    /// without decoding them if possible. `is_wanted` is called with each ordinal in turn.
    pub fn deliverable_where(
        &self,
        mut is_wanted: impl FnMut(u32) -> bool,
    ) -> impl Iterator<Item = (u32, Publish)> {
        let mut rest = self.records.clone();
        let records = (0..self.count).map_while(move |ordinal| {
            let is_wanted = is_wanted(ordinal) && !is_archive_only(&rest);
            if !is_wanted && let Some(skimmed) = skim(&rest) {
                rest.advance(skimmed.bytes);
                return Some(None);
            }
            Some(match Record::decode(&mut rest).ok()? {
                Record::Publish(it) if is_wanted && it.reach == Reach::Subscribers => {
                    Some((ordinal, it))
                }
                _ => None,
            })
        });
        records.flatten()
    }

    /// Checks that this release can decode the whole batch. Call it before proposing another node's batch, because an unreadable entry
    /// stops every replica. A batch without [`has_control`](Self::has_control) is not decoded: it holds only plain publishes, which every
    /// member can read.
    ///
    /// # Errors
    /// The first decoding error.
    pub fn check(&self) -> Result<(), DecodeError> {
        if !self.has_control {
            return Ok(());
        }
        let mut rest = self.records.clone();
        for _ in 0..self.count {
            Record::decode(&mut rest)?;
        }
        finish(&rest, "batch")
    }

    /// Returns the encoded record at `ordinal`, counted from 0.
    pub(crate) fn record_bytes(&self, ordinal: u32) -> Option<Bytes> {
        if ordinal >= self.count {
            return None;
        }
        let mut rest = self.records.clone();
        let skip = |rest: &mut Bytes| match skim(rest) {
            Some(publish) => {
                rest.advance(publish.bytes);
                Some(())
            }
            None => Record::decode(rest).ok().map(|_| ()),
        };
        for _ in 0..ordinal {
            skip(&mut rest)?;
        }
        let start = rest.clone();
        skip(&mut rest)?;
        Some(start.slice(..start.len() - rest.len()))
    }

    /// Encodes the batch, without the command's kind byte.
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        self.stream.put(out);
        out.put_u64_le(self.seq);
        out.put_u8(u8::from(self.has_control));
        out.put_u32_le(self.count);
        out.put_slice(&self.records);
    }

    /// Decodes a batch, consuming the rest of `buf`. The records stay encoded.
    pub(crate) fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        let stream = read(buf, "stream")?;
        let seq = read_u64(buf, "sequence number")?;
        let has_control = read_bool(buf, "batch flags")?;
        let count = read_u32(buf, "record count")?;
        Ok(Self {
            stream,
            seq,
            has_control,
            count,
            records: buf.split_off(0),
        })
    }
}

impl PartitionState {
    /// Applies the batch committed at `index` if it is the next one of its stream. Otherwise marks the whole entry as skipped.
    pub(crate) fn append(
        &mut self,
        index: u64,
        append: &Append,
    ) -> Result<AppendAnswer, DecodeError> {
        let answer = match self.streams.check_sequence(append.stream, append.seq) {
            Sequence::Next => return self.apply_batch(index, append).map(AppendAnswer::Accepted),
            Sequence::Repeat { outcome, index } => AppendAnswer::Duplicate { outcome, index },
            Sequence::Gap { last } => AppendAnswer::Gap { last },
            Sequence::Ended => AppendAnswer::Ended,
        };
        self.skipped.whole(index, &mut self.changed);
        Ok(answer)
    }

    fn apply_batch(&mut self, index: u64, append: &Append) -> Result<Outcome, DecodeError> {
        if let Some(older) = self.streams.older_stream(append.stream) {
            // A batch from a newer incarnation proves that the older one is down.
            self.end_stream(older);
        }
        let mut outcome = Outcome::default();
        // Most batches hold only plain publishes. They are not decoded unless there is a fence to check them against.
        let is_plain = !append.has_control && self.fences.is_empty();
        let is_counted =
            self.version >= Version::FAIR_SHARES && HistoryQuota::counts(&self.history, append);
        if !is_plain || is_counted {
            let mut rest = append.records.clone();
            for ordinal in 0..append.count {
                if is_plain && let Some(skimmed) = skim(&rest) {
                    if let Some(charge) = Charge::of_skimmed(&skimmed, &rest) {
                        match self.history_quota.check(&self.history, charge) {
                            Ok(()) => {
                                self.history_quota
                                    .add(&self.history, charge, &mut self.changed)
                            }
                            Err(why) => outcome.rejected.push((ordinal, why)),
                        }
                    }
                    rest.advance(skimmed.bytes);
                    continue;
                }
                let before = rest.len();
                let record = Record::decode(&mut rest)?;
                let bytes = before - rest.len();
                self.raise(record.version());
                self.apply_record(index, ordinal, append.stream, record, bytes, &mut outcome);
            }
            finish(&rest, "batch")?;
        }
        if self.limits.is_disk_short {
            // The rules know only their headroom, and not its cause.
            let rejections = outcome.rejected.iter_mut().map(|(_, why)| why);
            rejections
                .filter(|why| **why == Rejection::MemoryFull)
                .for_each(|why| *why = Rejection::DiskFull);
        }
        let skipped = outcome.skipped();
        if !skipped.is_empty() {
            self.skipped.records(index, skipped, &mut self.changed);
        }
        let stream = append.stream;
        let seq = append.seq;
        let reported_index = self.reports_positions().then_some(index);
        self.streams
            .taken(stream, seq, &outcome, reported_index, &mut self.changed);
        Ok(outcome)
    }

    /// Applies one record. A subject with many kinds of records has a module for them.
    fn apply_record(
        &mut self,
        index: u64,
        ordinal: u32,
        stream: NodeIncarnation,
        record: Record,
        record_bytes: usize,
        outcome: &mut Outcome,
    ) {
        let position = Position::at(index, ordinal);
        let headroom = self.headroom(stream, &record);
        let changed = &mut self.changed;
        match record {
            Record::Publish(publish) => {
                self.message_handler().within(headroom).apply_publish(
                    position,
                    stream,
                    &publish,
                    record_bytes,
                    outcome,
                );
            }
            // No correct node sends one unchecked.
            Record::DelayedWill(_) => outcome.refused.push(ordinal),
            Record::Schedule(record) => self.message_handler().within(headroom).apply_schedule(
                position,
                *record,
                record_bytes,
                outcome,
            ),
            Record::Release {
                client,
                session,
                packet_id,
            } => {
                if packet_id.is_none() {
                    self.share_groups.end_session(&client, session, changed);
                }
                self.received.release(&client, session, packet_id, changed);
            }
            Record::Erase { erasure, at_ms } => {
                self.apply_erasure(position, PendingErasure::new(erasure, at_ms, None), outcome);
            }
            Record::EraseRetained { topic, owner } => {
                if !self.retained.erase(topic.as_str(), &owner) {
                    outcome.refused.push(ordinal);
                }
            }
            Record::Qos0Lost { loss, preceding } => {
                self.history.lose_qos0(position, preceding, loss, changed);
            }
            Record::Connection(record) => {
                if !self.apply_connection(position, stream, *record) {
                    outcome.refused.push(ordinal);
                }
            }
            Record::TopicMembership(record) => {
                self.membership_handler()
                    .apply(position, stream, *record, headroom, outcome);
            }
            Record::Attach { .. }
            | Record::Detach { .. }
            | Record::SetExpiry { .. }
            | Record::ClientSeen { .. }
            | Record::NodeAlive { .. }
            | Record::MarkDeleted { .. }
            | Record::Fence { .. }
            | Record::Unfence { .. }
            | Record::FenceStream { .. } => {
                attachments::apply(self, position, stream, record, headroom, outcome);
            }
            Record::Subscribe { .. }
            | Record::Unsubscribe { .. }
            | Record::SubscribeOffline { .. }
            | Record::Bind { .. }
            | Record::Received { .. }
            | Record::Progress { .. }
            | Record::SettleShare { .. }
            | Record::Replay(_)
            | Record::ReportLost { .. }
            | Record::Loss(_)
            | Record::CountLost { .. } => {
                sessions::apply(self, position, stream, record, headroom, outcome);
            }
            Record::JoinShare { .. }
            | Record::LeaveShare { .. }
            | Record::DetachShare { .. }
            | Record::PauseShare { .. }
            | Record::ResumeShare { .. }
            | Record::ShareDone { .. }
            | Record::ShareFailed(_)
            | Record::ShareTooLarge { .. } => {
                share_groups::apply(self, position, stream, record, headroom, outcome);
            }
        }
    }

    fn apply_erasure(&mut self, position: Position, new: PendingErasure, outcome: &mut Outcome) {
        if !self.erasures.has_capacity_for(&new, self.version) {
            return outcome.refused.push(position.ordinal());
        }
        if let Erasure::Sender(user) = &new.erasure {
            self.erase_heavy_users(|it| it == user.as_str().as_bytes());
        }
        self.message_handler().add_erasure(position, new);
    }
}

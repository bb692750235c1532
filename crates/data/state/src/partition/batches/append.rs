//! The `Append` command: a numbered batch of records from one stream. It carries every message of the replicated class.
//!
//! Every replica applies a batch after Raft has committed it. A batch takes effect once and in sequence, so its sender can safely retry.
//! Duplicate, fenced and rejected messages stay in the log, but are marked for readers to skip. The sender's node acknowledges publishes
//! from the resulting [`Outcome`]. Nothing is delivered here: tails read the entry afterwards.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::partition::archive::history_quota::{Charge, HistoryQuota};
use crate::partition::command::answer::{AppendAnswer, Attached, Outcome, Rejection};
use crate::partition::{PartitionState, PendingErasure};

use super::streams::Sequence;
use crate::partition::sessions::{AttachError, Ending, NewConnection, SubscribeError, Superseded};
use crate::partition::share_groups::{Joining, ShareMemberId, TooLarge};

use crate::record::{is_archive_only, skim};
use crate::wire::{Wire, finish, read, read_bool, read_u32, read_u64};
use crate::{
    DecodeError, Epoch, Erasure, NodeIncarnation, Position, Publish, Reach, Record, Version,
};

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
        let skipped = outcome.skipped();
        if !skipped.is_empty() {
            self.skipped.records(index, skipped, &mut self.changed);
        }
        let (stream, seq) = (append.stream, append.seq);
        let reported_index = self.reports_positions().then_some(index);
        self.streams
            .taken(stream, seq, &outcome, reported_index, &mut self.changed);
        Ok(outcome)
    }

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
        let reports_positions = self.reports_positions();
        let headroom = self.headroom(stream, &record);
        let memory_full = (ordinal, Rejection::MemoryFull);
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
            Record::Attach {
                client,
                session_expiry_s,
                clean_start,
                will,
                owner,
                replaces_foreign,
                replaces,
            } => {
                if let Some(expected) = replaces
                    && self
                        .sessions
                        .attachment(&client)
                        .is_some_and(|(epoch, _)| epoch != expected)
                {
                    return outcome.conflicting.push(ordinal);
                }
                let epoch = Epoch::at(index, ordinal);
                let new = NewConnection {
                    client: &client,
                    epoch,
                    holder: stream,
                    clean_start,
                    session_expiry_s,
                    will: will.as_deref(),
                    owner: owner.as_deref(),
                    replaces_foreign,
                    will_owner: owner.as_ref().filter(|_| reports_positions),
                };
                match self.sessions.attach(&new, &self.limits, headroom, changed) {
                    Ok(attaching) => {
                        magpie_failpoint::case!(
                            "a connect follows an unfinished takeover",
                            self.predecessors
                                .of(&client)
                                .iter()
                                .any(|it| Some(it.holder)
                                    != attaching.superseded.map(|old| old.holder))
                        );
                        outcome.attached.push(Attached {
                            ordinal,
                            epoch,
                            session_present: attaching.session_present,
                            superseded: attaching.superseded,
                            supersedes_clean: attaching.superseded.is_some()
                                && !attaching.was_persistent
                                && self.version >= Version::CLEAN_TAKEOVERS,
                            earlier: self.predecessors.of(&client),
                            owned: attaching.owned,
                        });
                        if let Some(old) = attaching.superseded
                            && self.version >= Version::PREDECESSORS
                        {
                            self.predecessors.insert(&client, old, changed);
                        }
                    }
                    // The missing entry in `attached` lets the sender distinguish a full partition from a takeover.
                    Err(AttachError::Full) => outcome.refused.push(ordinal),
                    Err(AttachError::MemoryFull) => outcome.rejected.push(memory_full),
                    Err(AttachError::Foreign) => outcome.foreign.push(ordinal),
                }
            }
            Record::Detach {
                client,
                epoch,
                close_kind,
                session_expiry_s,
                last,
            } => {
                let ending = Ending {
                    close_kind,
                    session_expiry_s,
                };
                self.sessions
                    .detach(&client, epoch, &ending, last.as_deref(), changed);
                self.predecessors.remove(&client, epoch, changed);
                self.connections.detach(&client, epoch, changed);
            }
            Record::SetExpiry {
                client,
                epoch,
                session_expiry_s,
            } => self
                .sessions
                .set_expiry(&client, epoch, session_expiry_s, changed),
            Record::ClientSeen { client, at_ms } => {
                self.sessions.seen(stream, &client, at_ms, changed)
            }
            Record::NodeAlive { at_ms } => self.sessions.alive(stream, at_ms, changed),
            Record::MarkDeleted { client } => {
                let attach = Epoch::at(index, ordinal.saturating_sub(1));
                if self.sessions.deleted(&client, attach) {
                    self.connections.session_deleted(&client, attach, changed);
                }
            }
            Record::Connection(record) => self.apply_connection(position, stream, *record),
            Record::Subscribe {
                client,
                epoch,
                subscriptions,
            } => {
                let done =
                    self.sessions
                        .subscribe(&client, epoch, &subscriptions, headroom, changed);
                outcome.note_subscribed(ordinal, done);
            }
            Record::Unsubscribe {
                client,
                epoch,
                filters,
                inflight,
            } => {
                let done = self
                    .sessions
                    .unsubscribe(&client, epoch, &filters, &inflight, changed);
                outcome.refused.extend(done.err().map(|Superseded| ordinal));
            }
            Record::SubscribeOffline {
                client,
                session,
                subscriptions,
                ended,
            } => {
                let sessions = &mut self.sessions;
                let done = sessions.subscribe_offline(
                    &client,
                    session,
                    &subscriptions,
                    &ended,
                    headroom,
                    changed,
                );
                outcome.note_subscribed(ordinal, done);
            }
            Record::Bind {
                client,
                epoch,
                bindings,
            } => {
                let done = self.sessions.bind(&client, epoch, &bindings, changed);
                outcome.refused.extend(done.err().map(|Superseded| ordinal));
            }
            Record::Received {
                client,
                epoch,
                packet_ids,
            } => {
                let done = self.sessions.received(&client, epoch, &packet_ids, changed);
                outcome.refused.extend(done.err().map(|Superseded| ordinal));
            }
            Record::Progress {
                floors,
                laggards,
                joined,
            } => self
                .sessions
                .progress(stream, &floors, &laggards, &joined, changed),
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
            Record::ReportLost { partition, topics } => {
                if stream.is_outbox() {
                    self.sessions.lost_elsewhere(partition, &topics, changed);
                }
            }
            Record::Loss(record) => {
                crate::partition::sessions::loss_flags::change(&mut self.sessions, &record, changed)
            }
            Record::Fence {
                client,
                epoch,
                against,
            } => {
                if !self.streams.is_ended(against) {
                    self.fences.raise(&client, epoch, against, changed);
                }
            }
            Record::Unfence { client, epoch } => self.fences.lower(&client, epoch, stream, changed),
            Record::FenceStream { stream } if stream.is_outbox() => {}
            Record::FenceStream { stream } => self.streams.end(stream, changed),
            Record::SettleShare {
                client,
                epoch,
                deliveries,
            } => self.sessions.settle(&client, epoch, &deliveries, changed),
            Record::JoinShare {
                filter,
                member,
                qos,
                session,
                in_order,
            } => {
                let at = ShareMemberId { stream, member };
                let joining = Joining {
                    at,
                    qos,
                    session,
                    in_order,
                };
                if headroom.admits(self.share_groups.growth(&filter, &joining)) {
                    self.share_groups.join(position, &filter, joining, changed);
                } else {
                    outcome.rejected.push(memory_full);
                }
            }
            Record::LeaveShare {
                filter,
                member,
                session,
                sent,
            } => {
                let at = ShareMemberId { stream, member };
                self.share_groups
                    .leave(&filter, at, session.as_ref(), sent.as_deref(), changed);
            }
            Record::DetachShare { member, sent } => {
                let at = ShareMemberId { stream, member };
                self.share_groups.part(at, sent.as_deref(), changed);
            }
            Record::PauseShare { member, sent } => {
                let at = ShareMemberId { stream, member };
                self.share_groups.pause(at, &sent, changed);
            }
            Record::ResumeShare { member } => {
                let at = ShareMemberId { stream, member };
                self.share_groups.set_paused(at, false, changed);
            }
            Record::ShareDone { done } => {
                for (join_id, positions) in done {
                    self.share_groups.done(join_id, &positions, changed);
                }
            }
            Record::ShareTooLarge {
                member,
                join_id,
                position,
                packet_bytes_max,
            } => {
                let at = ShareMemberId { stream, member };
                let too_large = TooLarge {
                    at,
                    join_id,
                    position,
                    packet_bytes_max,
                };
                let is_discarded = self.share_groups.reassign(index, &too_large, changed);
                outcome.refused.extend(is_discarded.then_some(ordinal));
            }
            Record::TopicMembership(record) => {
                self.membership_handler()
                    .apply(position, stream, *record, headroom, outcome);
            }
            Record::Qos0Lost { loss, preceding } => {
                self.history.lose_qos0(position, preceding, loss, changed);
            }
            Record::Replay(record) => {
                let is_refused = self.sessions.change_replays(*record, changed).is_err();
                outcome.refused.extend(is_refused.then_some(ordinal));
            }
            Record::CountLost {
                client,
                epoch,
                messages,
            } => self.sessions.count_lost(&client, epoch, messages, changed),
            Record::Erase { erasure, at_ms } => {
                let new = PendingErasure::new(erasure, at_ms, None);
                if !self.erasures.has_capacity_for(&new, self.version) {
                    return outcome.refused.push(ordinal);
                }
                if let Erasure::Sender(user) = &new.erasure {
                    self.erase_heavy_users(|it| it == user.as_str().as_bytes());
                }
                self.message_handler().add_erasure(position, new);
            }
            Record::Schedule(record) => self.message_handler().within(headroom).apply_schedule(
                position,
                *record,
                record_bytes,
                outcome,
            ),
            Record::EraseRetained { topic, owner } => {
                if !self.retained.erase(topic.as_str(), &owner, changed) {
                    outcome.refused.push(ordinal);
                }
            }
        }
    }
}

impl Outcome {
    fn note_subscribed(&mut self, ordinal: u32, result: Result<(), SubscribeError>) {
        match result {
            Ok(()) => {}
            Err(SubscribeError::Superseded) => self.refused.push(ordinal),
            Err(SubscribeError::MemoryFull) => self.rejected.push((ordinal, Rejection::MemoryFull)),
        }
    }
}

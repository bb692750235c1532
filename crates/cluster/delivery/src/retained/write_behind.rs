//! Commits retained QoS 0 messages after their delivery, keeping only the newest of each topic.
//!
//! A QoS 0 message is delivered in the direct class, and its publisher does not wait for a commit. While one submission is in the
//! partition's stream, later messages wait here, each replacing the previous one of its topic. So a topic that is set a thousand times a
//! second costs one record per commit, not a thousand.
//!
//! An answer to such a message can commit before it. The message's stamp then lets the partition ignore it. A message that the stream has not
//! proposed is [parked](super::parked), and submitted again.
//!
//! A later subscriber on any node must still find these messages. So a SUBSCRIBE asks every node to [settle](WriteBehind::settle) those
//! that match its filters, and reads retained messages as of the returned index. This costs a publisher nothing, and a SUBSCRIBE one call
//! to each node; it waits for a commit only if a message that may match is uncommitted.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::Bytes;
use foldhash::fast::RandomState;
use futures::FutureExt;
use magpie_codec::{Message, TopicFilter, TopicName};
use magpie_control::{Disk, Health};
use magpie_metrics::Counter;
use magpie_partitions::stream::{OnDone, Records, Stream};
use magpie_partitions::{Partitions, Submitted};
use magpie_state::{EncodedRecords, PartitionId, Publish};
use magpie_task::Backoff;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::parked::Parked;
use super::write::RetainedWrite;

/// At this size, waiting records are submitted even if others are in flight. Each client's current socket read may exceed it.
const BYTES_MAX: usize = 256 * 1024;
/// Maximum number of records in a submission.
const RECORDS_MAX: usize = 4096;
/// A submission also ends with the record that reaches this size.
const RECORDS_BYTES: usize = 256 << 10;
const _: () = assert!(RECORDS_MAX <= magpie_state::RECORDS_PER_BATCH_MAX as usize);
/// With more topics than this, a wildcard filter is assumed to match, to avoid a long scan.
const SCANNED_MAX: usize = 4096;
/// With more filters than this, one of them is assumed to match.
const FILTERS_SCANNED_MAX: usize = 256;

/// Resolves when the write-behind queue has capacity again.
pub type RetainedCapacity = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Marks a retained message that a connection has delivered in the direct class, until it is committed or queued for write-behind.
pub struct RetainedSlot {
    queue: WriteBehind,
    number: u64,
}

impl fmt::Debug for RetainedSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RetainedSlot").finish_non_exhaustive()
    }
}

impl Drop for RetainedSlot {
    fn drop(&mut self) {
        self.queue.answered(self.number);
    }
}

/// The write-behind queue of one partition. Cheap to clone.
#[derive(Clone)]
pub(crate) struct WriteBehind {
    shared: Arc<RetainedQueue>,
}

struct RetainedQueue {
    partition: PartitionId,
    partitions: Partitions,
    stream: Stream,
    disk: Disk,
    health: Health,
    table: Mutex<Table>,
    /// Present while a task waits to submit them again.
    parked: Mutex<Option<Parked>>,
    /// Notified when the stream has accepted the last submission.
    queued: Notify,
    replaced: Counter,
}

#[derive(Default)]
struct Table {
    waiting: HashMap<TopicName, RetainedWrite, RandomState>,
    /// The size of `waiting`.
    bytes: usize,
    /// Cancelled when the submission of the records now in `waiting` completes.
    answered: CancellationToken,
    /// Submissions from this queue that are in the stream, by number.
    in_flight: HashMap<u64, InFlight, RandomState>,
    /// Messages that connections submit themselves or hold back, by number. A SUBSCRIBE waits for them, but they do not delay `waiting`.
    noted: HashMap<u64, InFlight, RandomState>,
    last: u64,
    /// Whether the stream has yet to accept the last submission. Until it does, no other one starts.
    is_queuing: bool,
    /// Number of completed submissions.
    answers: u64,
    /// A cached pair of `answers` and a log index that includes everything completed at that count.
    upto: (u64, u64),
}

/// Submitted writes. Dropping this parks them, unless they may have been proposed.
struct Unanswered {
    queue: WriteBehind,
    number: u64,
    writes: Vec<RetainedWrite>,
}

impl Unanswered {
    fn into_callback(mut self) -> OnDone {
        Box::new(move |outcome| {
            if !matches!(outcome, Submitted::NotProposed | Submitted::Unavailable(_)) {
                self.writes.clear();
            }
            drop(self);
        })
    }
}

impl Drop for Unanswered {
    fn drop(&mut self) {
        self.queue.park(std::mem::take(&mut self.writes));
        self.queue.answered(self.number);
    }
}

struct InFlight {
    topics: HashSet<TopicName, RandomState>,
    answered: CancellationToken,
}

impl WriteBehind {
    /// Queues a message, and returns true if the caller must then call [`go_on`](Self::go_on). If the client's messages are held back, the
    /// message is submitted behind them instead.
    pub(crate) fn take(&self, message: RetainedWrite) -> bool {
        if self.shared.stream.holds(&message.client) {
            self.submit_held(message);
            return false;
        }
        if self.shared.table.lock().put(message) {
            self.shared.replaced.increment(1);
        }
        true
    }

    /// Whether publishers must wait for [`has_room`](Self::has_room).
    pub(crate) fn is_full(&self) -> bool {
        self.shared.table.lock().is_queuing
    }

    pub(crate) fn new(
        partitions: &Partitions,
        partition: PartitionId,
        disk: Disk,
        health: Health,
    ) -> Self {
        Self {
            shared: Arc::new(RetainedQueue {
                partition,
                partitions: partitions.clone(),
                stream: partitions.stream(partition).clone(),
                disk,
                health,
                table: Mutex::default(),
                parked: Mutex::default(),
                queued: Notify::new(),
                replaced: magpie_metrics::RETAINED_REPLACED_TOTAL.handle(),
            }),
        }
    }

    /// Submits the waiting records if none are in flight, if they have reached [`BYTES_MAX`], or if `at_once` is set.
    pub(crate) fn go_on(&self, at_once: bool) {
        let mut table = self.shared.table.lock();
        if !table.is_due(at_once) {
            return;
        }
        let (number, mut records, writes) = table.take();
        drop(table);
        if !self.shared.disk.has_space_for(self.shared.partition) {
            records.encoded = self.removals(records.encoded);
        }
        if records.encoded.count() == 0 {
            self.queued();
            return self.answered(number);
        }
        let this = self.clone();
        let done = self.unanswered(number, writes).into_callback();
        let mut submitting = Box::pin(tokio::task::unconstrained(async move {
            // This fails only if the node is stopping.
            let _ = this.shared.stream.submit(records, done).await;
            this.queued();
        }));
        // The stream usually has capacity. Polling here orders these records before any that are submitted after this call.
        let mut now = Context::from_waker(Waker::noop());
        if submitting.as_mut().poll(&mut now).is_pending() {
            magpie_task::spawn(submitting);
        }
    }

    fn unanswered(&self, number: u64, writes: Vec<RetainedWrite>) -> Unanswered {
        Unanswered {
            queue: self.clone(),
            number,
            writes,
        }
    }

    fn park(&self, writes: Vec<RetainedWrite>) {
        let Partitions { config, stop, .. } = &self.shared.partitions;
        if writes.is_empty() || stop.is_cancelled() {
            return;
        }
        magpie_failpoint::case!("a retained message is parked");
        let mut parked = self.shared.parked.lock();
        let parked = parked.get_or_insert_with(|| {
            magpie_task::spawn(
                stop.clone()
                    .run_until_cancelled_owned(self.clone().await_return()),
            );
            Parked::new(config.buffer_bytes(config.queue_bytes, config.partitions))
        });
        let dropped = writes.into_iter().map(|it| parked.add(it));
        magpie_metrics::RETAINED_DROPPED_TOTAL.increment(dropped.sum());
    }

    /// Submits the parked writes when their partition is available.
    async fn await_return(self) {
        let RetainedQueue {
            partitions,
            partition,
            health,
            ..
        } = &*self.shared;
        let returned = async {
            Backoff::Background.pause().await;
            partitions.outages().until_available(*partition).await;
        };
        // A node that is out of service misses erasures, which these writes could undo.
        let is_out = tokio::select! {
        biased;
        () = health.taken_out() => true,
        () = returned => false,
        };
        let parked = self.shared.parked.lock().take();
        let writes = parked.map(|mut it| it.take()).unwrap_or_default();
        if is_out {
            magpie_metrics::RETAINED_DROPPED_TOTAL.increment(writes.len() as u64);
        } else {
            self.retake(writes);
        }
    }

    /// Submits the parked writes at once if their partition is available.
    fn unpark(&self) {
        let is_available = !self
            .shared
            .partitions
            .outages()
            .contains(self.shared.partition);
        if is_available && !self.shared.health.is_out() {
            let writes = self.shared.parked.lock().as_mut().map(Parked::take);
            writes.into_iter().for_each(|it| self.retake(it));
        }
    }

    fn retake(&self, writes: Vec<RetainedWrite>) {
        for write in writes {
            self.take(write);
        }
        self.go_on(false);
    }

    /// Turns writes for which the disk has no space into removals, so that no outdated message
    /// stays retained. A topic that has none in this node's replica needs no record at all.
    fn removals(&self, writes: EncodedRecords) -> EncodedRecords {
        let replica = self.shared.partitions.groups.current(self.shared.partition);
        let mut rest = writes.into_bytes();
        let mut removals = EncodedRecords::default();
        while let Ok(write) = Publish::decode(&mut rest) {
            let topic = &write.message.topic;
            let may_have_one = replica
                .as_ref()
                .is_none_or(|it| it.with_state(|state| state.retained().contains(topic)));
            if may_have_one {
                removals.push_publish(&write.head(), &Message::new(topic.clone(), Bytes::new()));
            }
        }
        removals
    }

    /// Records that the stream has accepted the last submission.
    fn queued(&self) {
        self.shared.table.lock().is_queuing = false;
        self.shared.queued.notify_waiters();
        self.go_on(false);
    }

    fn answered(&self, number: u64) {
        let answered = self.shared.table.lock().answered(number);
        if let Some(answered) = answered {
            answered.answered.cancel();
        }
        self.go_on(false);
    }

    /// Submits or discards the waiting record of `topic`, so that it cannot overwrite the newer one that the caller submits next.
    pub(crate) fn precede(&self, topic: &TopicName) {
        let mut table = self.shared.table.lock();
        if table.is_queuing {
            table.forget(topic);
        } else if table.waiting.contains_key(topic) {
            drop(table);
            self.go_on(true);
            // It may not have fit into the submission.
            self.shared.table.lock().forget(topic);
        }
    }

    /// Returns when the stream has all messages that were queued or noted before the call.
    pub(crate) async fn submit_all(&self) {
        let noted = self.shared.table.lock().noted(None);
        for given_up in noted {
            given_up.cancelled().await;
        }
        self.go_on(true);
        let is_submitted = {
            let table = self.shared.table.lock();
            table.waiting.is_empty() && !table.is_queuing
        };
        if !is_submitted {
            self.answers(None).await;
        }
    }

    /// Registers a message of `topic` that is delivered in the direct class. Its connection will submit it, or queue it here later.
    pub(crate) fn note(&self, topic: &TopicName) -> RetainedSlot {
        RetainedSlot {
            queue: self.clone(),
            number: self.shared.table.lock().note(topic),
        }
    }

    /// Submits a message behind its client's held messages. It is parked if the stream has no capacity.
    fn submit_held(&self, mut message: RetainedWrite) {
        message.topic = message.topic.compact();
        let number = self.shared.table.lock().note(&message.topic);
        let records = Records::new(message.record.clone(), Some(message.client.clone()));
        let done = self.unanswered(number, vec![message]).into_callback();
        let submitting = tokio::task::unconstrained(self.shared.stream.submit(records, done));
        let _ = submitting.now_or_never();
    }

    /// Returns the completion tokens of all matching messages that were queued before the call.
    fn unsettled(&self, filters: Option<&[TopicFilter]>) -> Vec<CancellationToken> {
        self.shared.table.lock().unsettled(filters)
    }

    pub(crate) async fn answers(&self, filters: Option<&[TopicFilter]>) {
        for answered in self.unsettled(filters) {
            answered.cancelled().await;
        }
    }

    /// Waits until the matching messages queued before the call are committed, parked or lost. Returns a log index that includes them.
    pub(crate) async fn settle(&self, filters: &[TopicFilter]) -> Option<u64> {
        self.unpark();
        // A held-back message is queued here before its slot is dropped, so the next wait covers it.
        let noted = self.shared.table.lock().noted(Some(filters));
        for given_up in noted {
            given_up.cancelled().await;
        }
        self.answers(Some(filters)).await;
        let answers = {
            let table = self.shared.table.lock();
            if table.upto.0 == table.answers {
                return Some(table.upto.1);
            }
            table.answers
        };
        let index = self
            .shared
            .partitions
            .read_indexes(self.shared.partition)
            .ask()
            .await?;
        let mut table = self.shared.table.lock();
        table.upto = (answers, index).max(table.upto);
        Some(index)
    }

    /// Returns when the stream has accepted the last submission.
    pub(crate) async fn has_room(&self) {
        if !self.is_full() {
            return;
        }
        let mut queued = std::pin::pin!(self.shared.queued.notified());
        // Register before checking the table, so that no notification is missed.
        queued.as_mut().enable();
        if self.shared.table.lock().is_queuing {
            queued.await;
        }
    }
}

impl Table {
    /// Keeps the newest message of a topic, and returns whether that has replaced another.
    fn put(&mut self, mut new: RetainedWrite) -> bool {
        if let Some(known) = self.waiting.get_mut(&new.topic) {
            if new.stamp >= known.stamp {
                self.bytes = self.bytes + new.weight() - known.weight();
                std::mem::swap(&mut new.topic, &mut known.topic);
                *known = new;
            }
            return true;
        }
        self.bytes += new.weight();
        // The topic must not keep the connection's read buffer alive.
        new.topic = new.topic.compact();
        self.waiting.insert(new.topic.clone(), new);
        false
    }

    fn is_due(&self, at_once: bool) -> bool {
        let may_go = at_once || self.in_flight.is_empty() || self.bytes >= BYTES_MAX;
        may_go && !self.waiting.is_empty() && !self.is_queuing
    }

    fn unsettled(&self, filters: Option<&[TopicFilter]>) -> Vec<CancellationToken> {
        let mut unsettled = self.noted(filters);
        unsettled.extend(matching(&self.in_flight, filters));
        if !self.waiting.is_empty() && any_matches(&self.waiting, filters) {
            unsettled.push(self.answered.clone());
        }
        unsettled
    }

    fn noted(&self, filters: Option<&[TopicFilter]>) -> Vec<CancellationToken> {
        matching(&self.noted, filters).collect()
    }

    fn forget(&mut self, topic: &TopicName) -> bool {
        let forgotten = self.waiting.remove(topic);
        self.bytes -= forgotten.as_ref().map_or(0, RetainedWrite::weight);
        forgotten.is_some()
    }

    /// Registers a message that its connection submits.
    fn note(&mut self, topic: &TopicName) -> u64 {
        self.last += 1;
        let one = InFlight {
            topics: HashSet::from_iter([topic.compact()]),
            answered: CancellationToken::new(),
        };
        self.noted.insert(self.last, one);
        self.last
    }

    fn answered(&mut self, number: u64) -> Option<InFlight> {
        self.answers += 1;
        let taken = self.in_flight.remove(&number);
        taken.or_else(|| self.noted.remove(&number))
    }

    /// Removes waiting records for one submission, and returns its number, its records and their writes.
    fn take(&mut self) -> (u64, Records, Vec<RetainedWrite>) {
        let mut writes = Vec::new();
        let mut topics = HashSet::default();
        let mut records = EncodedRecords::default();
        let (mut count, mut length) = (0, 0);
        let may_go = |_: &TopicName, waiting: &mut RetainedWrite| {
            let has_room = count < RECORDS_MAX && length < RECORDS_BYTES;
            if has_room {
                count += 1;
                length += waiting.record.size();
            }
            has_room
        };
        for (topic, write) in self.waiting.extract_if(may_go) {
            self.bytes -= write.weight();
            records.append(&write.record);
            writes.push(write);
            topics.insert(topic);
        }
        let is_all = self.waiting.is_empty();
        if is_all {
            // Free the capacity that a burst allocated.
            self.waiting = HashMap::default();
        }
        self.last += 1;
        self.is_queuing = true;
        let answered = match is_all {
            true => std::mem::take(&mut self.answered),
            // Waiters keep the current token, which the last submission of the remaining records cancels.
            false => CancellationToken::new(),
        };
        self.in_flight
            .insert(self.last, InFlight { topics, answered });
        (self.last, Records::new(records, None), writes)
    }
}

/// The completion tokens of the submissions that have a matching topic.
fn matching(
    submissions: &HashMap<u64, InFlight, RandomState>,
    filters: Option<&[TopicFilter]>,
) -> impl Iterator<Item = CancellationToken> {
    let matching = (submissions.values()).filter(move |it| any_matches(&it.topics, filters));
    matching.map(|it| it.answered.clone())
}

/// Without filters, everything matches.
fn any_matches(topics: &impl Topics, filters: Option<&[TopicFilter]>) -> bool {
    filters.is_none_or(|filters| {
        filters.len() > FILTERS_SCANNED_MAX || filters.iter().any(|it| topics.any_matches(it))
    })
}

/// A set of topics: an exact filter is a lookup, a wildcard filter a scan.
trait Topics {
    fn any_matches(&self, filter: &TopicFilter) -> bool;
}

impl Topics for HashSet<TopicName, RandomState> {
    fn any_matches(&self, filter: &TopicFilter) -> bool {
        if filter.is_exact() {
            return self.contains(filter.filter());
        }
        self.len() > SCANNED_MAX || self.iter().any(|topic| filter.matches(topic))
    }
}

impl<T> Topics for HashMap<TopicName, T, RandomState> {
    fn any_matches(&self, filter: &TopicFilter) -> bool {
        if filter.is_exact() {
            return self.contains_key(filter.filter());
        }
        self.len() > SCANNED_MAX || self.keys().any(|topic| filter.matches(topic))
    }
}

#[cfg(test)]
mod tests {
    use magpie_state::Record;

    use super::*;

    fn record(at_ms: u64) -> EncodedRecords {
        EncodedRecords::of(&[Record::NodeAlive { at_ms }])
    }

    fn unstamped(topic: &str, record: EncodedRecords) -> RetainedWrite {
        RetainedWrite {
            client: magpie_state::ClientId(Default::default()),
            partition: PartitionId(0),
            topic: topic.try_into().expect("a topic"),
            stamp: None,
            record,
            will: None,
        }
    }

    fn put(table: &mut Table, topic: &'static str, at_ms: u64) -> bool {
        table.put(unstamped(topic, record(at_ms)))
    }

    fn is_unsettled(table: &Table, filter: &'static str) -> bool {
        let filters = [TopicFilter::from_static(filter)];
        let unsettled = table.unsettled(Some(&filters));
        unsettled.iter().any(|answered| !answered.is_cancelled())
    }

    #[test]
    fn the_newest_of_each_topic_goes_when_those_before_are_answered() {
        let mut table = Table::default();
        assert!(!table.is_due(true));
        assert!(!put(&mut table, "a", 1));
        assert!(put(&mut table, "a", 2));
        assert!(table.is_due(false));
        let (first, records, _) = table.take();
        assert_eq!(records.encoded, record(2));
        put(&mut table, "b", 1);
        assert!(!table.is_due(true), "the stream does not have the first");
        table.is_queuing = false;
        assert!(table.is_due(true) && !table.is_due(false));
        for (filter, matches) in [
            ("a", true),
            ("+", true),
            ("b", true),
            ("c", false),
            ("a/+", false),
        ] {
            assert_eq!(is_unsettled(&table, filter), matches, "{filter}");
        }
        let answered = table.in_flight.remove(&first);
        answered.expect("it was under way").answered.cancel();
        assert!(table.is_due(false) && !is_unsettled(&table, "a"));
        assert!(table.forget(&TopicName::from_static("b")));
        assert_eq!((table.bytes, table.is_due(true)), (0, false));
    }

    #[test]
    fn a_message_that_is_queued_late_does_not_replace_its_answer() {
        let mut table = Table::default();
        for stamp in [1, 3, 2] {
            table.put(RetainedWrite {
                stamp: Some(stamp),
                ..unstamped("a", record(stamp))
            });
        }
        assert_eq!(table.take().1.encoded, record(3));
        assert_eq!(table.bytes, 0);
    }

    #[test]
    fn what_clients_submit_holds_nothing_back_and_is_waited_for() {
        let mut table = Table::default();
        let number = table.note(&TopicName::from_static("a"));
        put(&mut table, "b", 1);
        assert!(table.is_due(false));
        assert!(is_unsettled(&table, "a"));
        table.answered(number);
        assert!(!is_unsettled(&table, "a") && is_unsettled(&table, "b"));
    }

    #[test]
    fn what_waits_is_bounded() {
        let mut table = Table::default();
        put(&mut table, "a", 1);
        table.take();
        table.is_queuing = false;
        let long = vec![Record::NodeAlive { at_ms: 1 }; BYTES_MAX / 4 / record(1).size()];
        let long = EncodedRecords::of(&long);
        for topic in ["a", "a", "a", "a", "a", "b", "c"] {
            table.put(unstamped(topic, long.clone()));
        }
        assert!(!table.is_due(false), "of three topics, three messages");
        table.put(unstamped("d", long));
        assert!(table.is_due(false));
    }

    #[test]
    fn what_does_not_fit_into_a_submission_is_waited_for_too() {
        let mut table = Table::default();
        for number in 0..=RECORDS_MAX {
            table.put(unstamped(&number.to_string(), record(1)));
        }
        let unsettled = table.unsettled(None);
        let (number, records, _) = table.take();
        assert_eq!(records.encoded.count() as usize, RECORDS_MAX);
        assert_eq!(
            (table.waiting.len(), table.bytes),
            (1, unstamped("a", record(1)).weight())
        );
        table.in_flight[&number].answered.cancel();
        assert!(!unsettled[0].is_cancelled());
        let (_, rest, _) = table.take();
        assert_eq!(rest.encoded.count(), 1);
        assert_eq!(table.bytes, 0);
    }
}

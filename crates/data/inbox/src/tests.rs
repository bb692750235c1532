//! Tests the inbox through its public methods. A list stands in for the logs, and a fake client records its deliveries.
#![expect(clippy::unwrap_used, reason = "tests")]

mod groups;
mod log;
mod memory;
mod random;
mod replays;
mod retained;

use std::cell::RefCell;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

use magpie_codec::{
    Message, PacketId, QoS, Stamp, SubscriptionOptions, Text, TopicFilter, TopicName,
};
use magpie_session::{Delivery, Published, Restored, RestoredStage, Session};
use magpie_state::partition::{Assigned, StoredSession};
use magpie_state::{
    ClientId, Epoch, JoinId, LogMessage, PartitionId, Position, SessionProgress,
    StoredSubscription, partition_of,
};

use crate::grant::state_of;
use crate::*;

const PARTITIONS: u16 = 4;
const QOS1: QoS = QoS::AtLeastOnce;
const NOTHING: [u64; 0] = [];
const GROUP: &str = "$share/g/jobs";

impl QueueLock for RefCell<Queue> {
    fn with_queue<T>(&self, with: impl FnOnce(&mut Queue) -> T) -> T {
        with(&mut self.borrow_mut())
    }
}

/// One client, its inbox and their environment. Messages are numbered from 1; the number is also the index in their partition's log.
struct World {
    log: Vec<LogMessage>,
    /// The tails have offered, or lost, the messages up to this one.
    passed: u64,
    /// The logs hold the messages up to this one only for persistent sessions.
    trimmed: u64,
    subscriptions: Vec<StoredSubscription>,
    replays: magpie_state::StoredReplays,
    capacity: usize,
    ahead_max: usize,
    queue: RefCell<Queue>,
    inbox: Inbox,
    /// The messages that the client has received and not acknowledged.
    open: Vec<Delivery>,
}

impl World {
    /// A non-persistent session, whose queue holds `capacity` messages.
    fn clean(capacity: usize) -> Self {
        Self {
            log: Vec::new(),
            passed: 0,
            trimmed: 0,
            subscriptions: Vec::new(),
            replays: magpie_state::StoredReplays::default(),
            capacity,
            ahead_max: 0,
            queue: queue(capacity, usize::MAX),
            inbox: Inbox::default(),
            open: Vec::new(),
        }
    }

    fn persistent(capacity: usize, ahead_max: usize) -> Self {
        let mut world = Self {
            ahead_max,
            ..Self::clean(capacity)
        };
        world.inbox.make_persistent(&world.queue, ahead_max);
        world
    }

    fn subscribed(mut self, filter: &'static str) -> Self {
        self.subscribe(filter, options(QOS1), None);
        self
    }

    fn subscribe(&mut self, filter: &'static str, options: SubscriptionOptions, id: Option<u32>) {
        let filter = TopicFilter::from_static(filter);
        let begun: Vec<_> = magpie_state::partitions_of(&filter, PARTITIONS)
            .map(|it| (it, self.passed))
            .collect();
        let mut since = begun.clone();
        if !filter.is_shared() && options.qos > QoS::AtMostOnce {
            self.queue.get_mut().open_lanes(&begun, &mut since);
        }
        let since = since
            .iter()
            .map(|(of, index)| (*of, Position::end_of(*index)))
            .collect();
        let mut new = StoredSubscription {
            filter,
            options,
            id,
            since,
            basis: magpie_state::Basis::Own,
        };
        let old = self
            .subscriptions
            .extract_if(.., |it| it.filter == new.filter)
            .next();
        self.inbox
            .handle_subscribed(&self.queue, &new, old.as_ref().map(state_of));
        let mut read = RetainedRead::default();
        if !new.filter.is_shared() {
            read.add(&new);
        }
        self.fill(&mut read, usize::MAX);
        read.mark_pending(std::slice::from_mut(&mut new), &HashSet::new());
        self.inbox.handle_retained(&self.queue, read);
        new.since = old.map_or(new.since, |old| old.since);
        self.subscriptions.push(new);
    }

    /// Commits messages, which the tails have not offered yet.
    fn commit(&mut self, topic: &'static str, count: usize) {
        for _ in 0..count {
            let position = Position::at(self.end() + 1, 0);
            self.log.push(LogMessage {
                position,
                publisher: client(),
                qos: QOS1,
                retain: false,
                published_ms: 0,
                message: Arc::new(Message {
                    stamp: Stamp::new(0, position.0, 0),
                    ..Message::clone(&message(topic))
                }),
            });
        }
    }

    fn publish(&mut self, topic: &'static str, count: usize) {
        self.commit(topic, count);
        self.offer(usize::MAX);
    }

    /// The tails offer their next messages.
    fn offer(&mut self, count: usize) {
        for item in self.log.iter().skip(self.passed as usize).take(count) {
            self.passed += 1;
            let matching = self.subscriptions.iter().filter(|it| {
                let mut since = it.since.iter();
                let is_newer = since.any(|(of, since)| *of == home(item) && *since < item.position);
                is_newer && !it.filter.is_shared() && it.filter.matches(&item.message.topic)
            });
            if let Some(grant) = Grant::of(matching.map(state_of)) {
                let delivery =
                    grant.delivery(item, QOS1, Origin::Log(home(item), item.position), now());
                self.queue
                    .get_mut()
                    .offer(delivery, &mut Compactor::default());
            }
        }
    }

    /// The tails cannot offer their next messages.
    fn lose(&mut self, count: u64) {
        let after = self.passed;
        self.passed = self.end().min(after + count);
        for (partition, upto) in everywhere(self.passed) {
            self.queue
                .get_mut()
                .miss(partition, Position::end_of(after), upto);
        }
    }

    /// The share group assigns a message of the log to the client.
    fn assign(&mut self, number: u64, qos: QoS) -> AssignmentId {
        let item = &self.log[number as usize - 1];
        let (join_id, position) = (JoinId(Position(1)), item.position);
        let id = (home(item), join_id, position);
        let assigned = Assigned {
            failures: 0,
            index: 0,
            member: 1,
            join_id,
            filter: TopicFilter::from_static(GROUP),
            position,
            qos,
        };
        let delivery = Grant::default().delivery(item, qos, Origin::Shared(id), now());
        self.queue
            .get_mut()
            .offer_shared(id.0, &assigned, Some(delivery));
        id
    }

    fn ask(&mut self) -> Option<ReadRequest> {
        self.inbox.exchange(self.queue.get_mut(), false);
        self.inbox
            .poll_read(&self.queue, &self.session(), PARTITIONS, false)
    }

    /// The result that the partitions would return now, with at most `most` messages. With 0, the read fails.
    fn read(&self, request: ReadRequest, most: usize) -> ReadResult {
        let page = |partition, after: Position, wanted: &dyn Fn(&LogMessage) -> bool| {
            let items = self
                .log
                .iter()
                .filter(|it| home(it) == partition && it.position > after && wanted(it));
            let items: Vec<_> = items.take(most).cloned().collect();
            let upto = match items.len() == most {
                true => items.last()?.position,
                false => Position::end_of(self.end()),
            };
            Some(Page {
                items,
                upto,
                is_whole: after.index() >= self.trimmed,
            })
        };
        match request {
            ReadRequest::Log(read) => {
                let matches = |it: &LogMessage| {
                    read.filters
                        .iter()
                        .any(|filter| filter.matches(&it.message.topic))
                };
                let page = page(read.partition, read.after, &matches);
                ReadResult::Log(read, page)
            }
            ReadRequest::Shared(read) => {
                let is_named = |it: &LogMessage| read.positions().contains(&it.position);
                let page = page(read.partition, Position::end_of(self.trimmed), &is_named);
                ReadResult::Shared(read, page)
            }
            ReadRequest::Retained(mut read) => {
                self.fill(&mut read, most);
                ReadResult::Retained(read)
            }
        }
    }

    /// Reads a number of pages of retained messages, one per partition. No message replaces another.
    fn fill(&self, read: &mut RetainedRead, pages: usize) {
        for _ in 0..pages {
            let Some(query) = read.poll_page() else {
                return;
            };
            let items = self.log.iter().filter(|it| {
                it.retain && home(it) == query.partition && query.filter.matches(&it.message.topic)
            });
            let items: Vec<_> = items.map(|it| (it.clone(), false)).collect();
            read.handle_page(&client(), items, None, now());
        }
    }

    fn answer(&mut self, answer: ReadResult) -> Result<Vec<AssignmentId>, Gap> {
        self.inbox
            .handle_read(&self.queue, answer, &client(), &self.session(), now())
    }

    /// Executes the next read, without passing its result to the inbox.
    fn start_read(&mut self, most: usize) -> ReadResult {
        let request = self.ask().expect("a question");
        self.read(request, most)
    }

    /// The client takes a limited number of the messages in memory.
    fn take(&mut self, most: usize) -> Vec<u64> {
        let next = || {
            self.inbox.exchange(self.queue.get_mut(), true);
            let delivery = self.inbox.poll_delivery(&self.queue, |_| true)?.0;
            self.open.push(delivery);
            self.open.last().map(number)
        };
        std::iter::from_fn(next).take(most).collect()
    }

    /// The client takes all that it can get. The log is read one message at a time.
    fn receive(&mut self) -> Vec<u64> {
        let mut came = Vec::new();
        for _ in 0..10_000 {
            came.extend(self.take(usize::MAX));
            let Some(request) = self.ask() else {
                return came;
            };
            self.answer(self.read(request, 1)).unwrap();
        }
        panic!("it asks for ever");
    }

    fn acknowledge(&mut self, which: u64) -> Option<Done> {
        let at = self.open.iter().position(|it| number(it) == which).unwrap();
        let done = self
            .inbox
            .handle_done(&self.queue, self.open.remove(at).token);
        self.inbox.exchange(self.queue.get_mut(), false);
        done
    }

    /// The connection closes normally, and a new one resumes. Unacknowledged messages are resent, and stay unacknowledged.
    fn reconnect(&mut self) {
        let progress = self.close();
        self.restore(progress);
    }

    fn close(&mut self) -> SessionProgress {
        let mut inbox = std::mem::take(&mut self.inbox);
        inbox
            .close(
                &self.queue,
                Some(&self.session()),
                |_| Position::end_of(self.passed),
                || true,
            )
            .unwrap()
    }

    /// The node dies right after a progress report, and a new connection resumes from it.
    fn crash(&mut self) {
        let cursors = self
            .queue
            .get_mut()
            .cursors(|_| Position::end_of(self.passed), || true)
            .unwrap();
        self.restore(SessionProgress {
            cursors,
            inflight: Vec::new(),
        });
    }

    fn restore(&mut self, progress: SessionProgress) {
        self.resume(&self.stored(progress));
    }

    fn resume(&mut self, stored: &StoredSession) {
        let mut resends = Resends::default();
        for (partition, positions) in resends.missing(stored, |_| true) {
            for position in positions.iter().filter(|it| it.index() > self.trimmed) {
                resends.insert(partition, self.log[position.index() as usize - 1].clone());
            }
        }
        (self.queue, self.inbox) = (queue(self.capacity, usize::MAX), Inbox::default());
        self.inbox.make_persistent(&self.queue, self.ahead_max);
        let session =
            self.inbox
                .restore(&self.queue, &client(), stored, &resends, PARTITIONS, now());
        self.open
            .retain(|it| session.inflight().any(|sent| sent.token == it.token));
    }

    fn stored(&self, progress: SessionProgress) -> StoredSession {
        StoredSession {
            last_seen_ms: None,
            is_restored: false,
            session: Epoch(1),
            attached: None,
            session_expiry_s: 60,
            subscriptions: self.subscriptions.clone(),
            earlier: Vec::new(),
            cursors: progress.cursors,
            inflight: progress.inflight,
            lost: 0,
            has_loss: false,
            replays: self.replays.clone(),
            owner: None,
        }
    }

    fn activate(&mut self) {
        self.queue.get_mut().activate(&everywhere(self.passed));
    }

    fn session(&self) -> Session {
        let open = (1..).zip(self.open.clone()).map(|(id, it)| Restored {
            packet_id: PacketId::new(id).unwrap(),
            token: it.token,
            stage: RestoredStage::Published(Published {
                message: it.message,
                qos: it.qos,
                retain: it.retain,
                subscription_ids: it.subscription_ids,
                expires_at: None,
            }),
        });
        let subscriptions = self
            .subscriptions
            .iter()
            .map(|it| (it.filter.clone(), state_of(it)));
        Session::restore(60, subscriptions, open.collect())
    }

    fn unacknowledged(&self) -> Vec<u64> {
        self.open.iter().map(number).collect()
    }

    fn end(&self) -> u64 {
        self.log.len() as u64
    }
}

fn queue(messages: usize, bytes: usize) -> RefCell<Queue> {
    RefCell::new(Queue::new(Weight { messages, bytes }))
}

fn options(qos: QoS) -> SubscriptionOptions {
    SubscriptionOptions {
        qos,
        ..SubscriptionOptions::default()
    }
}

fn message(topic: &'static str) -> Arc<Message> {
    Arc::new(Message {
        topic: TopicName::from_static(topic),
        payload: "12345678".into(),
        properties: None,
        stamp: None,
        sender: None,
    })
}

fn number(delivery: &Delivery) -> u64 {
    Origin::from(delivery.token).place().1.index()
}

fn home(item: &LogMessage) -> PartitionId {
    partition_of(item.message.topic.as_str(), PARTITIONS)
}

/// A topic in another partition than `t/a`.
fn elsewhere() -> &'static str {
    let is_elsewhere =
        |topic: &&str| partition_of(topic, PARTITIONS) != partition_of("t/a", PARTITIONS);
    ["t/b", "t/c", "t/d", "t/e"]
        .into_iter()
        .find(is_elsewhere)
        .unwrap()
}

fn everywhere(index: u64) -> Positions {
    (0..PARTITIONS)
        .map(|it| (PartitionId(it), Position::end_of(index)))
        .collect()
}

fn client() -> ClientId {
    ClientId(Text::from_static("ann"))
}

#[expect(
    clippy::disallowed_methods,
    reason = "there is no other way to an instant"
)]
pub(crate) fn now() -> Now {
    Now {
        instant: Instant::now(),
        wall_ms: 0,
    }
}

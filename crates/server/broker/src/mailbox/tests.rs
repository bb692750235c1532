#![expect(clippy::unwrap_used, reason = "tests")]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Wake;

use magpie_cluster::Submitted;
use magpie_codec::{Message, QoS, TopicName};
use magpie_inbox::Origin;
use magpie_session::{Delivery, Ticket};
use magpie_state::{PartitionId, Position};
use tokio::sync::oneshot;

use super::*;

#[derive(Default)]
struct Woken(AtomicUsize);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl Mailbox {
    /// The deliveries that the connection would get now.
    pub(crate) fn take_all(&self, inbox: &mut Inbox) -> Vec<Delivery> {
        self.with_queue(|queue| inbox.exchange(queue, true));
        let all = std::iter::from_fn(|| inbox.poll_delivery(self, |_| true));
        all.flat_map(|it| it.check(|_, _, _| None)).collect()
    }
}

fn mailbox(messages_max: usize, bytes_max: u64) -> Arc<Mailbox> {
    Arc::new(Mailbox::new(&MailboxConfig {
        messages_max,
        bytes_max: ByteSize::b(bytes_max),
    }))
}

fn offer(mailbox: &Mailbox, qos: QoS, wakes: &mut Wakes) -> Offered {
    let delivery = Delivery {
        message: Arc::new(Message::new(TopicName::from_static("t"), "x".into())),
        qos,
        retain: false,
        subscription_ids: Default::default(),
        token: Origin::Nowhere.into(),
        expires_at: None,
        overlapping: None,
        published: Default::default(),
    };
    mailbox.offer(wakes, |queue, compactor| queue.offer(delivery, compactor))
}

fn take(mailbox: &Mailbox, waker: &Arc<Woken>, taken: &mut Taken, wants: bool) -> Poll<()> {
    let waker = Waker::from(Arc::clone(waker));
    mailbox.poll_take(
        &Context::from_waker(&waker),
        taken,
        &mut Inbox::default(),
        wants,
    )
}

#[test]
fn a_burst_wakes_once_and_at_its_end() {
    let mailbox = mailbox(100, 1 << 20);
    let woken = Arc::new(Woken::default());
    let mut taken = Taken::default();
    assert!(take(&mailbox, &woken, &mut taken, true).is_pending());
    let mut wakes = Wakes::default();
    for _ in 0..10 {
        assert_eq!(
            offer(&mailbox, QoS::AtMostOnce, &mut wakes),
            Offered::Queued
        );
    }
    assert_eq!(woken.0.load(Ordering::SeqCst), 0);
    wakes.flush();
    assert_eq!(woken.0.load(Ordering::SeqCst), 1);
    assert_eq!(mailbox.take_all(&mut Inbox::default()).len(), 10);
}

#[test]
fn changed_rules_are_told_once_until_it_is_taken() {
    let mailbox = mailbox(100, 1 << 20);
    let woken = Arc::new(Woken::default());
    let mut taken = Taken::default();
    for _ in 0..2 {
        for _ in 0..3 {
            mailbox.post_rules_changed(&mut Wakes::default());
        }
        taken.events.clear();
        assert!(take(&mailbox, &woken, &mut taken, true).is_ready());
        assert_eq!(taken.events.len(), 1);
    }
}

#[test]
fn deliveries_do_not_wake_who_cannot_take_them() {
    let mailbox = mailbox(100, 1 << 20);
    let woken = Arc::new(Woken::default());
    let mut taken = Taken::default();
    assert!(take(&mailbox, &woken, &mut taken, false).is_pending());
    let mut wakes = Wakes::default();
    offer(&mailbox, QoS::AtMostOnce, &mut wakes);
    wakes.flush();
    assert_eq!(woken.0.load(Ordering::SeqCst), 0);
    mailbox
        .post(MailboxEvent::Watched {
            number: 0,
            watched: Vec::new(),
        })
        .unwrap();
    assert_eq!(woken.0.load(Ordering::SeqCst), 1);
    assert!(take(&mailbox, &woken, &mut taken, false).is_ready());
    assert_eq!(taken.events.len(), 1);
    assert_eq!(
        mailbox.take_all(&mut Inbox::default()).len(),
        1,
        "it was left there"
    );
}

#[test]
fn a_full_mailbox_drops_qos_0_and_ends_on_qos_1() {
    let mailbox = mailbox(2, 1 << 20);
    let woken = Arc::new(Woken::default());
    let mut wakes = Wakes::default();
    let mut taken = Taken::default();
    let mut push = |qos| offer(&mailbox, qos, &mut wakes);
    assert_eq!(push(QoS::AtMostOnce), Offered::Queued);
    assert_eq!(push(QoS::AtLeastOnce), Offered::Queued);
    assert_eq!(push(QoS::AtMostOnce), Offered::Dropped);
    assert_eq!(push(QoS::AtLeastOnce), Offered::Overflowed);
    assert_eq!(push(QoS::AtMostOnce), Offered::Ignored);
    assert!(take(&mailbox, &woken, &mut taken, true).is_ready());
    assert_eq!(taken.eviction, Some(Eviction::QuotaExceeded));
}

/// Nothing else would make an idle task read the log.
#[test]
fn a_gap_wakes_the_task() {
    let (mailbox, woken) = (mailbox(100, 1 << 20), Arc::new(Woken::default()));
    Inbox::default().make_persistent(&*mailbox, 1000);
    mailbox.with_queue(|queue| queue.open_lanes(&[(PartitionId(0), 0)], &mut []));
    assert!(take(&mailbox, &woken, &mut Taken::default(), false).is_pending());
    let (after, upto) = (Position::end_of(0), Position::end_of(9));
    mailbox.offer(&mut Wakes::default(), |queue, _| {
        queue.miss(PartitionId(0), after, upto)
    });
    assert_eq!(woken.0.load(Ordering::SeqCst), 1);
}

/// As many as a hundred publishers may have under way, and more.
#[test]
fn the_default_has_room_for_many_small_messages() {
    let (mailbox, mut wakes) = (Mailbox::new(&MailboxConfig::default()), Wakes::default());
    for _ in 0..25_000 {
        assert_eq!(
            offer(&mailbox, QoS::AtLeastOnce, &mut wakes),
            Offered::Queued
        );
    }
}

#[test]
fn a_closed_mailbox_gives_posts_back() {
    let mailbox = mailbox(100, 1 << 20);
    mailbox
        .post(MailboxEvent::Watched {
            number: 1,
            watched: Vec::new(),
        })
        .unwrap();
    assert_eq!(mailbox.close().len(), 1);
    assert!(
        mailbox
            .post(MailboxEvent::Watched {
                number: 2,
                watched: Vec::new()
            })
            .is_err()
    );
    let mut wakes = Wakes::default();
    assert_eq!(
        offer(&mailbox, QoS::AtMostOnce, &mut wakes),
        Offered::Ignored
    );
}

#[tokio::test]
async fn gone_is_told_when_closed_and_all_appends_ended() {
    let mailbox = mailbox(100, 1 << 20);
    let own = mailbox.begin_append();
    let submission = mailbox.begin_append();
    let (tell, mut told) = oneshot::channel();
    mailbox.when_gone(HandoverSender::new(tell));
    mailbox.close();
    drop(own);
    assert!(told.try_recv().is_err());
    submission.answer(Submitted::NotProposed);
    told.await.unwrap();
}

/// A submission that was dropped unanswered may have gone anywhere.
#[test]
fn a_dropped_submission_is_of_unknown_outcome() {
    let mailbox = mailbox(100, 1 << 20);
    let mut session = ticket();
    drop(
        mailbox
            .begin_append()
            .with_tickets(PartitionId(0), vec![session.remove(0)]),
    );
    let events = mailbox.close();
    assert!(matches!(
        &events[..],
        [MailboxEvent::Published {
            submitted: Submitted::Unknown,
            ..
        }]
    ));
}

#[test]
fn a_submission_to_the_wills_topic_keeps_the_will_if_it_is_discarded_silently() {
    for (has_will_topic, is_closed, submitted, expected) in [
        (true, true, None, true),
        (true, true, Some(Submitted::NotProposed), true),
        (true, false, Some(Submitted::NotProposed), false),
        (true, true, Some(Submitted::Unknown), false),
        (false, true, None, false),
    ] {
        let mailbox = mailbox(100, 1 << 20);
        let append = mailbox.begin_append().with_will_topic(has_will_topic);
        if is_closed {
            mailbox.close();
        }
        match submitted {
            Some(submitted) => append.answer(submitted),
            None => drop(append),
        }
        assert_eq!(mailbox.keeps_will(), expected);
    }
}

/// Tickets are made by a session only.
fn ticket() -> Vec<Ticket> {
    use std::time::Instant;

    use magpie_codec::{Connect, Packet, ProtocolVersion, Text};
    use magpie_session::{Connection, Limits, Output};

    let now = Instant::now();
    let mut connection = Connection::new(Arc::new(Limits::default()), 1, now);
    let connect = Connect {
        version: ProtocolVersion::V5,
        is_bridge: false,
        client_id: Text::from_static("c"),
        clean_start: true,
        keep_alive_s: 0,
        username: None,
        password: None,
        will: None,
        properties: None,
    };
    connection.handle_packet(Packet::Connect(Box::new(connect)), now);
    std::iter::from_fn(|| connection.poll_output())
        .filter_map(|output| match output {
            Output::Authenticate { ticket, .. } => Some(ticket),
            _ => None,
        })
        .collect()
}

#[test]
fn an_event_does_not_wait_for_the_wake_up_of_a_crowd() {
    let (mailbox, woken) = (mailbox(10, 10_000), Arc::new(Woken::default()));
    assert!(take(&mailbox, &woken, &mut Taken::default(), true).is_pending());
    let mut wakes = Wakes::default();
    wakes.is_for_many = true;
    for _ in 0..3 {
        offer(&mailbox, QoS::AtMostOnce, &mut wakes);
    }
    mailbox.post_rules_changed(&mut wakes);
    assert_eq!(woken.0.load(Ordering::SeqCst), 0);
    mailbox.post(MailboxEvent::Stalled).unwrap();
    assert_eq!(woken.0.load(Ordering::SeqCst), 1);
    wakes.flush();
    assert_eq!(woken.0.load(Ordering::SeqCst), 3, "the messages share one");
}

//! Connects a connection's [receipts](super::receipts) and [notices](super::caught_up) to its driver.
//!
//! Their state exists only while one is pending, so other connections pay for one pointer.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Instant;

use magpie_cluster::Error;
use magpie_codec::{Message, SubAck, Subscribe};
use magpie_inbox::RetainedRead;
use magpie_session::{CAUGHT_UP_TOPIC, Eviction, Token};

use super::Driver;
use super::caught_up::CaughtUp;
use super::receipts::{Receipts, Step};
use crate::config::CLOSE_TIMEOUT;
use crate::unavailable;

/// The confirmations of deliveries that publishers and the client have asked for.
#[derive(Default)]
pub(super) struct Confirmations {
    receipts: Receipts,
    caught_up: CaughtUp,
}

/// Notes that the client has accepted a message whose publisher wants a receipt.
#[cold]
pub(super) fn note_accepted(driver: &mut Driver, token: Token, message: &Message) {
    let receipts = &mut driver.confirmations.get_or_insert_default().receipts;
    receipts.add(&driver.node.cluster, &driver.handle, token, message);
}

/// Whether deliveries must wait for the commit of receipts.
#[inline]
pub(super) fn hold_deliveries(driver: &Driver) -> bool {
    (driver.confirmations.as_ref()).is_some_and(|it| it.receipts.is_full())
}

/// Takes the step of a delivery, as soon as its receipt is committed if it has one.
#[inline]
pub(super) fn step(driver: &mut Driver, token: Token, step: Step) {
    let confirmations = driver.confirmations.as_mut();
    match confirmations.and_then(|it| it.receipts.steps_after(token)) {
        Some(waiting) => waiting.push(step),
        None => take_step(driver, step),
    }
}

#[inline]
fn take_step(driver: &mut Driver, step: Step) {
    match (step, &mut driver.persistent) {
        (Step::Done(token), _) => driver.finish_delivery(token),
        (Step::Received(ticket, packet_id), Some(persistent)) => {
            persistent.qos2.received(ticket, packet_id);
        }
        (Step::Received(..), None) => {}
    }
}

/// Begins the wait for the queue, if the session has one.
pub(super) fn await_queue(driver: &mut Driver) {
    if driver.session.is_resumed() {
        let confirmations = driver.confirmations.get_or_insert_default();
        confirmations.caught_up.await_queue();
    }
}

/// Call it before the session gets the packet.
pub(super) fn note_subscribe(driver: &mut Driver, subscribe: &Subscribe) {
    if !driver.session.wants_caught_up() {
        let mut filters = subscribe.filters.iter();
        if !filters.any(|(filter, _)| filter.as_str() == CAUGHT_UP_TOPIC) {
            return;
        }
        await_queue(driver);
    }
    let confirmations = driver.confirmations.get_or_insert_default();
    confirmations.caught_up.note_subscribe(subscribe);
}

pub(super) fn note_suback(driver: &mut Driver, suback: &SubAck, now: Instant) {
    let confirmations = driver.confirmations.as_mut();
    if confirmations.is_some_and(|it| !it.caught_up.note_suback(suback)) {
        driver.session.handle_close(Eviction::QuotaExceeded, now);
    }
}

/// Call it before the inbox gets the read.
pub(super) fn note_read(driver: &mut Driver, read: &RetainedRead) {
    if let Some(it) = &mut driver.confirmations {
        it.caught_up.note_read(&driver.node.cluster, read);
    }
}

/// Returns whether anything has happened. If a commit fails, the connection closes, and the next
/// one gets the messages again.
#[cold]
pub(super) fn poll(driver: &mut Driver, cx: &mut Context<'_>, now: Instant) -> bool {
    let committed = poll_commit(driver, cx);
    if let Poll::Ready(Some(Err(error))) = &committed {
        unavailable::close(error.outage(), &mut driver.session, now);
        driver.drain(now);
    }
    if let Some(it) = &mut driver.confirmations {
        it.caught_up.poll_tails(cx);
    }
    let has_sent = send_notice(driver);
    let is_idle = |it: &mut Box<Confirmations>| it.receipts.is_empty() && it.caught_up.is_empty();
    driver.confirmations.take_if(is_idle);
    has_sent || matches!(committed, Poll::Ready(Some(_)))
}

/// Gives the pending receipts some time before the connection reports its progress. Otherwise a
/// client that acknowledges and disconnects would get its messages again.
pub(super) async fn finish(driver: &mut Driver) {
    if driver.confirmations.is_some() {
        let all = async { while let Some(Ok(())) = poll_fn(|cx| poll_commit(driver, cx)).await {} };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, all).await;
    }
}

/// Commits the next receipts, and takes the steps that wait for them. Returns `None` if there are none.
fn poll_commit(driver: &mut Driver, cx: &mut Context<'_>) -> Poll<Option<Result<(), Error>>> {
    let Some(confirmations) = &mut driver.confirmations else {
        return Poll::Ready(None);
    };
    let receipts = &mut confirmations.receipts;
    let committed = receipts.poll_commit(&driver.node.cluster, &driver.handle, cx);
    committed.map_ok(|steps| steps.into_iter().for_each(|it| take_step(driver, it)))
}

/// Sends the next notice if it is due, and returns whether it did.
fn send_notice(driver: &mut Driver) -> bool {
    let (node, handle, connection) = (&driver.node, &driver.handle, &driver.session);
    if driver.is_accepted
        && driver.end.is_none()
        && driver.out.can_write(node)
        && let (Some(it), Some(session)) = (&mut driver.confirmations, connection.session())
        && let Some(notices) = (it.caught_up).take_due(&driver.inbox, &*handle.mailbox, session)
    {
        let mut notices = notices.iter();
        notices.any(|it| driver.out.send_notice(node, handle, connection, it));
        return true;
    }
    false
}

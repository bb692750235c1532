//! Delivers the QoS 0 messages of a log (wills and scheduled messages) to share groups, and counts them for the sinks that skip them.
//!
//! Partition leaders do not assign QoS 0 messages from the log to members. As for any other QoS 0 message, the publishing node chooses the
//! member.

use std::sync::Arc;

use magpie_codec::QoS;
use magpie_partitions::{Direct, Event, ShareTarget};
use magpie_state::Publish;
use tokio::sync::{mpsc, oneshot};

use crate::direct::forwarder::Forwarder;

/// Sends each QoS 0 message among `messages`, which the target has just committed, to one member of each matching share group.
pub(crate) async fn hand_over(
    forwarder: &Forwarder,
    events: &mpsc::Sender<Event>,
    messages: &[Publish],
) {
    let at_most_once = messages.iter().filter(|it| it.qos == QoS::AtMostOnce);
    (forwarder.count_skipped)(&mut at_most_once.clone().map(|it| (&it.message.topic, it.qos)));
    let (mut here, mut elsewhere) = (Vec::new(), Vec::new());
    for publish in at_most_once {
        let shares = forwarder.choose_shares(&publish.message.topic);
        let is_here = |share: &ShareTarget| share.node == forwarder.node;
        let (ours, others): (Vec<_>, Vec<_>) = shares.into_iter().partition(is_here);
        here.extend(direct(publish, ours));
        elsewhere.extend(direct(publish, others));
    }
    if !elsewhere.is_empty() {
        forwarder.send(elsewhere, None);
    }
    if !here.is_empty() {
        let (taken, is_taken) = oneshot::channel();
        let messages = here;
        // Both fail only when the node stops.
        let _ = events.send(Event::Direct { messages, taken }).await;
        // The client's next messages use another queue, and must not overtake its will.
        let _ = is_taken.await;
    }
}

fn direct(publish: &Publish, shares: Vec<ShareTarget>) -> Option<Direct> {
    (!shares.is_empty()).then(|| Direct {
        publisher: publish.client.clone(),
        qos: publish.qos,
        retain: publish.retain,
        published_ms: publish.published_ms,
        message: Arc::clone(&publish.message),
        // Non-shared subscribers receive it from the log.
        plain: false,
        shares,
    })
}

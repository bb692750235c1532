//! Handles the cluster's requests to this node: session takeovers, changed memberships and markers, presence, direct messages from other nodes, and closing all clients.
//!
//! For a direct message, this is the step between the peer link and `delivery::fan_out`. Replicated messages come through `delivery::tail` instead.

use std::sync::Arc;
use std::time::Duration;

use magpie_cluster::{Cluster, Direct, Event};
use magpie_codec::Text;
use magpie_router::CacheLimits;
use magpie_session::Eviction;
use magpie_state::ClientId;
use tokio::sync::{mpsc, oneshot};
use tracing::info;

use crate::chats::request::notices_of;
use crate::chats::sessions::update_memberships;
use crate::chats::watches::Watches;
use crate::delivery::clients::Clients;
use crate::delivery::fan_out::{Deliverer, Published};
use crate::handle::Handle;
use crate::mailbox::MailboxEvent;
use crate::operator::clients::is_online;
use crate::registry::Registry;
use crate::sessions::attach;
use crate::{abandoned, task};

/// The cache of subscriber lookups is large, because all direct messages of another node pass through it.
const CACHE: CacheLimits = CacheLimits {
    entries_max: 64 * 1024,
    bytes_max: 16 << 20,
};

/// How often a closing connection is polled while a caller waits for it.
const POLL_EVERY: Duration = Duration::from_millis(1);

/// Handles the events of one queue in order until the node stops. No handler waits, so one event cannot delay the others.
pub(crate) async fn run(
    mut events: mpsc::Receiver<Event>,
    cluster: Cluster,
    clients: Clients,
    watches: Arc<Watches>,
) {
    let (mut deliverer, registry) = (clients.deliverer(CACHE), &clients.registry);
    while let Some(event) = events.recv().await {
        match event {
            Event::Supersede {
                client,
                epoch,
                gone,
            } => registry.supersede(&client, epoch, gone),
            Event::Leaving {
                client,
                waited,
                left,
            } => {
                task::spawn(leaving(Arc::clone(registry), client, waited, left));
            }
            Event::Direct { messages, taken } => {
                let deliver = |direct| deliver(&cluster, &mut deliverer, direct);
                let redirected: Vec<_> = messages.iter().filter_map(deliver).collect();
                if !redirected.is_empty() {
                    cluster.direct.forward(redirected, None);
                }
                deliverer.flush();
                // The sender may have stopped waiting.
                let _ = taken.send(());
            }
            Event::MembershipsChanged { users, updated } => {
                task::spawn(update_memberships(
                    cluster.clone(),
                    clients.clone(),
                    users,
                    updated,
                ));
            }
            Event::MarkersChanged(changes) => {
                for change in &changes {
                    let mut others = registry.of_user(&change.user);
                    others.retain(|it| it.client() != Some(&change.by));
                    for notice in (!others.is_empty())
                        .then(|| notices_of(&cluster, change))
                        .into_iter()
                        .flatten()
                    {
                        for handle in &others {
                            handle.notify(MailboxEvent::ChatNotice(Arc::clone(&notice)));
                        }
                    }
                }
            }
            Event::ChatActivity(activity) => watches.handle(activity),
            Event::ChatActivityLost => watches.handle_loss(),
            Event::Presence { users, online } => {
                task::spawn(presence(Arc::clone(registry), users, online));
            }
            Event::CloseAll { why } => {
                info!(why, "closing all client connections");
                registry.evict_all(Eviction::Busy);
            }
        }
    }
}

/// Answers [`Event::Presence`], whose thousands of lookups would delay the notices behind it.
async fn presence(registry: Arc<Registry>, users: Vec<Text>, online: oneshot::Sender<Vec<bool>>) {
    // The sender may have stopped waiting.
    let _ = online.send(users.iter().map(|it| is_online(&registry, it)).collect());
}

/// Answers [`Event::Leaving`]. The wait is bounded by the caller, which times out.
async fn leaving(
    registry: Arc<Registry>,
    client: ClientId,
    waited: Duration,
    left: oneshot::Sender<bool>,
) {
    let is_newer = |it: &Arc<Handle>| abandoned::is_retry(it, waited);
    let has_newer = registry.of(&client).iter().any(is_newer);
    if !has_newer {
        until_closed(&registry, &client, || left.is_closed()).await;
    }
    let _ = left.send(has_newer);
}

/// Waits until no connection of the client is in the middle of closing.
async fn until_closed(registry: &Registry, client: &ClientId, is_cancelled: impl Fn() -> bool) {
    let is_undecided = |it: &Arc<Handle>| abandoned::is_undecided(it);
    while registry.of(client).iter().any(is_undecided) && !is_cancelled() {
        tokio::time::sleep(POLL_EVERY).await;
    }
    let mut connections = registry.of(client);
    // A connection that is not attached yet may itself be waiting for this.
    connections.retain(|it| it.epoch().is_some());
    // Their unprocessed packets may include a DISCONNECT.
    attach::ask(&connections, MailboxEvent::Finish).await;
    attach::ask(&connections, MailboxEvent::TakeoverFollows).await;
    while registry.is_leaving(client) && !is_cancelled() {
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// Delivers a message locally. Returns it again for the share groups that must get it on another node.
fn deliver(cluster: &Cluster, deliverer: &mut Deliverer, direct: &Direct) -> Option<Direct> {
    let published = Published::new(
        &deliverer.clock,
        &direct.publisher,
        direct.qos,
        direct.retain,
        direct.published_ms,
        &direct.message,
    );
    if direct.plain {
        deliverer.deliver(published);
    }
    let mut shares = Vec::new();
    for share in &direct.shares {
        let redirect = || cluster.direct.redirect_share(share, &direct.message.topic);
        shares.extend(deliverer.deliver_to_group(cluster, &share.filter, published, redirect));
    }
    (!shares.is_empty()).then(|| Direct {
        plain: false,
        shares,
        ..direct.clone()
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::future::poll_fn;
    use std::task::{Context, Waker};

    use magpie_cluster::Attach;
    use magpie_state::Epoch;

    use super::*;
    use crate::mailbox::Taken;

    /// The unprocessed packets may include a DISCONNECT.
    #[tokio::test]
    async fn whether_a_connection_leaves_is_told_when_it_has_done_what_it_received() {
        let registry = Arc::new(Registry::new());
        let client = ClientId(Text::from_static("phone"));
        let [older, newer] = [1, 2].map(|number| {
            let handle = Handle::connected(number, "phone", 0);
            registry.enter(&client, &handle);
            handle
        });
        assert!(registry.attached(&client, &older, Epoch(10)));
        let (tell, mut left) = oneshot::channel();
        tokio::spawn(leaving(registry, client, Duration::ZERO, tell));

        let mut taken = Taken::default();
        let asked = poll_fn(|cx| older.mailbox.poll_events(cx, &mut taken));
        let asked = tokio::time::timeout(Duration::from_secs(20), asked).await;
        asked.expect("it is asked");
        assert!(matches!(taken.events[..], [MailboxEvent::Finish(_)]));
        assert!(left.try_recv().is_err());
        let cx = Context::from_waker(Waker::noop());
        let asked = newer.mailbox.poll_events(&cx, &mut Taken::default());
        assert!(asked.is_pending(), "it waits for its attach");
        taken.events.clear();
        poll_fn(|cx| older.mailbox.poll_events(cx, &mut taken)).await;
        assert!(matches!(
            taken.events[..],
            [MailboxEvent::TakeoverFollows(_)]
        ));
        taken.events.clear();
        assert!(!left.await.unwrap());
    }

    #[tokio::test]
    async fn a_connection_that_was_opened_during_a_slow_attach_is_newer() {
        let registry = Arc::new(Registry::new());
        let client = ClientId(Text::from_static("phone"));
        let handle = Handle::connected(1, "phone", 0);
        registry.enter(&client, &handle);
        for (waited, is_newer) in [
            (Attach::GIVES_UP_AFTER / 2, false),
            (Attach::GIVES_UP_AFTER * 600, true),
        ] {
            let (tell, left) = oneshot::channel();
            leaving(Arc::clone(&registry), client.clone(), waited, tell).await;
            assert_eq!(left.await, Ok(is_newer));
        }
    }
}

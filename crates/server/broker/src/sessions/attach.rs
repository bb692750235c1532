//! Attaches a connection to its session: takes over from the client's older connections, and loads the stored session if there is one.
//!
//! This happens between authentication and CONNACK. It runs in a task of its own and knows nothing of the connection's state; `connection::attach`
//! receives the result through the mailbox.

use std::sync::Arc;
use std::time::Duration;

use futures::future;
use magpie_access::Action;
use magpie_audit::What;
use magpie_cluster::{Attach, Cluster, Error};
use magpie_codec::{QoS, ReasonCode};
use magpie_inbox::Resends;
use magpie_session::Ticket;
use magpie_state::partition::StoredSession;
use magpie_state::{ClientId, Epoch, StoredSubscription};
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tracing::debug;

use crate::chats::sessions as memberships;
use crate::delivery::inbox_reads;
use crate::handle::Handle;
use crate::mailbox::{AttachRefusal, AttachResult, MailboxEvent};
use crate::sessions::{Sessions, connection_events, discards, suspension};
use crate::subscribe::replay;
use crate::task;
use crate::watched_filters::WatchedFilters;

/// How long a new connection waits for an older one of the same client to process the packets that it has already received.
const FINISHED_WITHIN: Duration = Duration::from_secs(1);
/// How long a CONNECT waits for a paused node. Its client has not given up and reconnected by then.
const RESUMED_WITHIN: Duration = Duration::from_millis(500);

/// Attaches the connection and posts the result. If the connection has closed by then, it is detached again. `older` are the client's other
/// connections on this node.
pub(crate) async fn run(
    sessions: Arc<Sessions>,
    handle: Arc<Handle>,
    older: SmallVec<[Arc<Handle>; 1]>,
    mut attach: Attach,
    will_needs_membership: bool,
    ticket: Ticket,
) {
    let lease = &sessions.cluster.health.lease;
    if tokio::time::timeout(RESUMED_WITHIN, lease.valid())
        .await
        .is_err()
    {
        let result = Err(refusal(&Error::NotProposed("the node is paused")));
        return handle.notify(MailboxEvent::Attached { ticket, result });
    }
    if will_needs_membership {
        let reason = match memberships::allows_will(&sessions, &handle, &attach).await {
            Ok(is_allowed) => (!is_allowed).then_some((ReasonCode::NotAuthorized, None)),
            Err(error) => Some(refusal(&error)),
        };
        if let Some(result) = reason.map(Err) {
            return handle.notify(MailboxEvent::Attached { ticket, result });
        }
    }
    if let Some(stored) = &mut attach.will
        && sessions.checker.covers(&stored.will.topic)
    {
        let checking =
            (sessions.checker).check_will(&attach.client, attach.owner.as_ref(), &mut stored.will);
        if let Err(reason) = Box::pin(checking).await {
            let why = "the publish check does not allow it";
            let topic = Some(stored.will.topic.as_str());
            sessions.access.refused(What::Will, why, &handle, topic);
            let result = Err((reason, None));
            return handle.notify(MailboxEvent::Attached { ticket, result });
        }
    }
    // This comes first: after the attach, the older connections can no longer change the session.
    ask(&older, MailboxEvent::Finish).await;
    drop(older);
    let client = attach.client.clone();
    let cluster = &sessions.cluster;
    let result = begin(&sessions, &handle, attach).await.map(Box::new);
    if let Err(Error::Foreign) = result {
        let why = "the session belongs to another user";
        sessions.access.refused(What::Connect, why, &handle, None);
    }
    let result = result.map_err(|error| refusal(&error));
    if let Err(event) = handle
        .mailbox
        .post(MailboxEvent::Attached { ticket, result })
    {
        undo(cluster, &client, event);
        // Reactivated subscriptions may have joined share groups after the closing connection left its groups.
        sessions.shares.member_closed(&handle, None);
    }
}

/// Posts an event to these connections, and waits until they have dropped its sender, for at most [`FINISHED_WITHIN`].
pub(crate) async fn ask(older: &[Arc<Handle>], event: fn(oneshot::Sender<()>) -> MailboxEvent) {
    let finishing = older.iter().filter_map(|older| {
        let (reply_to, reply) = oneshot::channel();
        // A closed connection has either finished or never will.
        older.mailbox.post(event(reply_to)).ok().map(|()| reply)
    });
    let finished = future::join_all(finishing);
    let _ = tokio::time::timeout(FINISHED_WITHIN, finished).await;
}

async fn begin(
    sessions: &Arc<Sessions>,
    handle: &Arc<Handle>,
    attach: Attach,
) -> Result<AttachResult, Error> {
    let client = attach.client.clone();
    let cluster = &sessions.cluster;
    let mut watches = WatchedFilters::new(cluster);
    if !attach.clean_start {
        // The watches start in parallel with the attach, so that CONNACK waits for the slower of the two and not for their sum.
        watches.add(cluster.sessions.filters_known(&client));
    }
    // The flag must be set before the client's next attach continues, or that one could publish the will of an abandoned CONNECT.
    let starting = Arc::clone(handle);
    let on_commit = Box::new(move || starting.set_committed());
    let details = connection_events::details(cluster, handle);
    let mut attached = cluster
        .sessions
        .attach_then(attach, details, on_commit)
        .await?;
    if let Some(session) = attached.discarded.take() {
        task::spawn(discards::report(
            Arc::clone(sessions),
            Arc::clone(handle),
            session,
        ));
    }
    let epoch = attached.epoch;
    if let Err(error) = memberships::on_attach(sessions, handle, &mut attached, &mut watches).await
    {
        cluster.sessions.detach(attached.undo(client));
        return Err(error);
    }
    let resumed = match &mut attached.session {
        Some(session) => {
            let filters = session.subscriptions.iter();
            watches.add(filters.map(|it| it.filter.clone()));
            let resuming = resume(sessions, handle, &client, epoch, session);
            // A direct message that is published after the client appears as connected must reach it.
            let (resumed, ()) = tokio::join!(resuming, watches.routed());
            resumed
        }
        None => Ok(ResumedSession::default()),
    };
    match resumed {
        Ok(ResumedSession {
            suspended,
            ended,
            resends,
        }) => Ok(AttachResult {
            attached,
            resends,
            watches,
            suspended,
            ended,
        }),
        Err(error) => {
            cluster.sessions.detach(attached.undo(client));
            Err(error)
        }
    }
}

/// The data that resuming produces in addition to the stored session.
#[derive(Default)]
struct ResumedSession {
    suspended: Vec<StoredSubscription>,
    ended: Vec<StoredSubscription>,
    resends: Resends,
}

/// Loads the session's unacknowledged messages, and removes what the client is no longer authorized to read. Such subscriptions are suspended; such
/// messages count as delivered.
async fn resume(
    sessions: &Sessions,
    handle: &Arc<Handle>,
    client: &ClientId,
    epoch: Epoch,
    session: &mut StoredSession,
) -> Result<ResumedSession, Error> {
    let policy = sessions.access.policy();
    let (identity, memberships) = (handle.identity(), handle.memberships());
    let (suspended, ended) =
        suspension::on_resume(sessions, handle, client, epoch, session, &policy).await?;
    let mut resends = Resends::default();
    if !session.inflight.is_empty() {
        let reading = Box::pin(inbox_reads::resends(&sessions.cluster, session));
        let bytes_of = |it: &Result<Resends, _>| it.as_ref().map_or(0, Resends::bytes);
        resends = sessions.memory.read(reading, bytes_of).await?;
    }
    replay::find_resends(&sessions.cluster, session, &mut resends).await?;
    replay::authorize_resends(&sessions.access, handle, session, &mut resends);
    resends.retain(|item| {
        let subject = identity.as_ref().map(|identity| &identity.subject);
        let topic = item.message.topic.as_str();
        subject.is_some_and(|subject| {
            let granted = memberships
                .as_ref()
                .map(|it| it.modes(&policy, subject, Action::Subscribe, topic));
            policy.may_read(subject, topic)
                || granted.is_some_and(|it| it.contains(QoS::AtLeastOnce, false))
        })
    });
    if let Some(memberships) = &memberships {
        resends.retain_unshared(session, |it| {
            !memberships.has_cleared(&it.message, it.position)
        });
    }
    Ok(ResumedSession {
        suspended,
        ended,
        resends,
    })
}

/// Reverts an attach whose connection closed before it received the result.
pub(crate) fn undo(cluster: &Cluster, client: &ClientId, event: MailboxEvent) {
    if let MailboxEvent::Attached {
        result: Ok(outcome),
        ..
    } = event
    {
        cluster
            .sessions
            .detach(outcome.attached.undo(client.clone()));
    }
}

fn refusal(error: &Error) -> AttachRefusal {
    debug!(%error, "attach refused");
    let reason = match error {
        Error::Full(_) => ReasonCode::QuotaExceeded,
        // This applies regardless of Clean Start. MQTT 3.1.1 clients get return code 5.
        Error::Foreign => ReasonCode::NotAuthorized,
        _ => ReasonCode::ServerUnavailable,
    };
    (reason, error.outage())
}

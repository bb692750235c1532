//! Reports the queue that a Clean Start discards: in metrics, the log and packet traces.
//!
//! A session holds only cursors, and its messages outlast it until the next trim. So they are
//! counted after the attach, and CONNACK does not wait for that.

use std::sync::Arc;
use std::time::Duration;

use magpie_audit::{Refusal, What};
use magpie_state::partition::StoredSession;
use tokio::time::timeout;

use super::Sessions;
use crate::handle::Handle;

/// The most queues that a node counts at once.
pub(crate) const COUNTS_MAX: usize = 16;
/// A later count would include too many messages that followed the Clean Start.
const TURN_WITHIN: Duration = Duration::from_secs(1);
const COUNTED_WITHIN: Duration = Duration::from_secs(10);

/// Reports the queue of a `session` that this connection has ended, unless it was empty.
pub(super) async fn report(
    sessions: Arc<Sessions>,
    handle: Arc<Handle>,
    session: Box<StoredSession>,
) {
    let counting = async {
        let turn = timeout(TURN_WITHIN, sessions.discard_counts.acquire());
        let _turn = turn.await.ok()?;
        let queue = sessions.cluster.inspector.waiting(&session);
        timeout(COUNTED_WITHIN, queue).await.ok()?.ok()
    };
    let size = match counting.await {
        Some(queue) if queue.messages == 0 => return,
        Some(queue) => {
            magpie_metrics::SESSION_MESSAGES_DISCARDED_TOTAL.increment(queue.messages);
            let or_more = if queue.is_complete { "" } else { " or more" };
            format!("{}{or_more} messages", queue.messages)
        }
        None => "not counted in time, and possibly empty".to_owned(),
    };
    magpie_metrics::SESSION_QUEUES_DISCARDED_TOTAL.increment(1);
    let why = "Clean Start discarded the session's queue";
    let access = &sessions.access;
    if access.traces.is_on() {
        access.traces.discarded(&handle, format!("{why}: {size}"));
    }
    access.audit.notice(&Refusal {
        what: What::Connect,
        why,
        client: handle.client().map_or("", |client| &client.0),
        user: session.owner.as_deref(),
        remote: Some(handle.peer.remote),
        listener: access.listeners.name_of(&handle.peer),
        topic: Some(&size),
        certificate: None,
    });
}

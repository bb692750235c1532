//! The tasks that commit a connection's changes of subscriptions, and read their retained messages.

use std::collections::HashSet;
use std::sync::Arc;

use magpie_cluster::{Cluster, Error};
use magpie_codec::TopicFilter;
use magpie_inbox::RetainedRead;
use magpie_state::{ClientId, Record, ReplayChange};

use super::replay;
use crate::delivery::inbox_reads;
use crate::handle::Handle;
use crate::mailbox::{MailboxEvent, Settled};
use crate::memory::Memory;

pub(super) async fn note(cluster: Cluster, handle: Arc<Handle>, record: Record) {
    let Some(client) = handle.client() else {
        return;
    };
    let committed = cluster.sessions.commit(client, record).await;
    handle.notify(MailboxEvent::Settled(Box::new(Settled {
        committed,
        ..Settled::at_once()
    })));
}

pub(super) async fn settle(
    (cluster, memory): (Cluster, Memory),
    client: ClientId,
    mut commit: Option<Record>,
    mut retained: RetainedRead,
    owed: HashSet<TopicFilter>,
    mut planned: Vec<replay::Planned>,
    end: Option<ReplayChange>,
) -> Settled {
    if !retained.is_empty() {
        inbox_reads::begin_retained(&cluster, &mut retained).await;
    }
    // The read precedes the commit, which records whether retained messages are still to be delivered.
    let mut error = inbox_reads::retained(&cluster, &memory, &client, &mut retained)
        .await
        .err();
    for replay in &mut planned {
        if error.is_none() {
            error = replay::resolve(&cluster, replay).await.err();
        }
    }
    let replays: Vec<_> = planned.into_iter().map(|it| it.replay).collect();
    let mut cut = None;
    if error.is_none() && !replays.is_empty() {
        cut = replay::cut(&cluster, &replays).await;
    }
    if let Some(Record::Subscribe { subscriptions, .. }) = &mut commit {
        retained.mark_pending(subscriptions, &owed);
    }
    let committed = match (error, commit) {
        // The subscription fails if its retained messages or its starting point cannot be read.
        (Some(error), _) => Err(error),
        (None, Some(record)) => {
            let begin = (!replays.is_empty()).then(|| ReplayChange::Begin(replays.clone()));
            commit_with(&cluster, &client, record, begin.or(end)).await
        }
        (None, None) => Ok(true),
    };
    Settled {
        committed,
        retained,
        replays,
        cut,
    }
}

/// Commits a record, and then the beginning or the end of its subscriptions' replays.
pub(super) async fn commit_with(
    cluster: &Cluster,
    client: &ClientId,
    record: Record,
    change: Option<ReplayChange>,
) -> Result<bool, Error> {
    let (&(Record::Subscribe { epoch, .. } | Record::Unsubscribe { epoch, .. }), Some(change)) =
        (&record, change)
    else {
        return cluster.sessions.commit(client, record).await;
    };
    if !cluster.sessions.commit(client, record).await? {
        return Ok(false);
    }
    let record = replay::record_of(client, epoch, change);
    let committed = cluster.sessions.commit(client, record).await;
    committed.map_err(|_| Error::Unknown("a subscription may have changed without its replay"))
}

//! Commits an attach, after the node of the client's current connection has been [asked](super::disconnect).

use std::time::Duration;

use magpie_partitions::stream::PendingWill;
use magpie_partitions::{Attach, Error, Exception};
use magpie_state::partition::{Attached, StoredSession};
use magpie_state::{ClientId, Epoch, Position, Record};
use tokio::time::{Instant, timeout};

use super::Takeover;
use super::pending::Attaching;

/// After this many conflicts, an attach that is too young to be abandoned takes over any connection. Otherwise each round of many
/// simultaneous CONNECTs of one client would admit only one.
const CONFLICTS_MAX: usize = 2;
/// How long an attach waits for the final state of a session that it discards, beyond the cluster's latency.
const REREAD_WITHIN: Duration = Duration::from_millis(100);

/// The partition's response to an attach.
enum Response {
    Attached(Attached, Vec<PendingWill>),
    /// At this log index, the client had another connection than the expected one.
    Conflict(u64),
}

impl Takeover {
    /// Commits the attach, which `began` at that time. `notes` follow it in the same batch.
    /// The last value is the session that Clean Start has discarded.
    pub(super) async fn commit_attach(
        &self,
        attach: Attach,
        notes: Vec<Record>,
        began: Instant,
    ) -> Result<
        (
            Attaching,
            Attached,
            Vec<PendingWill>,
            Option<Box<StoredSession>>,
        ),
        Error,
    > {
        let client = &attach.client;
        let parts = &self.inner;
        let mut index = 0;
        let mut conflicts = 0;
        loop {
            let (known, mut discarded) = self.wait_for_closing(&attach, began, index).await?;
            if let Some(session) = discarded.take_if(|it| it.attached.is_some()) {
                discarded = self.reread(client, session).await;
            }
            let is_conditional = conflicts < CONFLICTS_MAX || Attach::is_overdue(began.elapsed());
            let attaching = self.inner.pending.begin(client, began);
            let replaces = is_conditional.then_some(known);
            match self
                .propose(attach.clone(), replaces, notes.clone())
                .await?
            {
                Response::Attached(answer, wills) => {
                    attaching.set_epoch(answer.epoch);
                    return Ok((attaching, answer, wills, discarded));
                }
                Response::Conflict(_)
                    if began.elapsed() >= parts.partitions.config.publish_deadline =>
                {
                    return Err(Error::NotProposed("the client has another connection"));
                }
                Response::Conflict(at) => (index, conflicts) = (at, conflicts + 1),
            }
        }
    }

    /// Reads a session again, because a detach may just have stored its last acknowledgements.
    async fn reread(
        &self,
        client: &ClientId,
        stale: Box<StoredSession>,
    ) -> Option<Box<StoredSession>> {
        let reading = async {
            let index = self.inner.partitions.index_now(self.partition_of(client));
            self.look_up(client, index.await).await
        };
        let within = REREAD_WITHIN + self.inner.members.idle_commit_time();
        match timeout(within, Box::pin(reading)).await {
            Ok(Ok(session)) => session,
            _ => Some(stale),
        }
    }

    async fn propose(
        &self,
        attach: Attach,
        replaces: Option<Epoch>,
        notes: Vec<Record>,
    ) -> Result<Response, Error> {
        let Attach {
            client,
            clean_start,
            session_expiry_s,
            will,
            owner,
            replaces_foreign,
            user_sessions_max: _,
        } = attach;
        let stream = self.stream_of(&client);
        let record = Record::Attach {
            client,
            clean_start,
            session_expiry_s,
            will,
            owner,
            replaces_foreign,
            replaces,
        };
        let records: Vec<_> = std::iter::once(record).chain(notes).collect();
        let committed = stream.commit_for_certain(&records).await?.or(
            "the client's partition has no leader",
            "the client's partition did not answer",
        )?;
        if let Some(attaches) = committed.attaches {
            let attached = attaches.attached.into_iter().next().ok_or(Error::Foreign)?;
            return Ok(Response::Attached(attached, attaches.last_words));
        }
        committed.check_growth()?;
        match committed.place(0) {
            Err(Exception::Conflicting) => Ok(Response::Conflict(
                committed.first.map_or(0, Position::index),
            )),
            Err(_) => {
                magpie_metrics::SESSIONS_REFUSED_TOTAL.increment(1);
                Err(Error::Full("sessions_max, or outbox_bytes_max"))
            }
            Ok(_) => Err(Error::Unknown("the partition returned no attach result")),
        }
    }
}

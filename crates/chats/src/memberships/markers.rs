//! Commits read markers and mutes, and tells the user's other devices.
//!
//! A mark is one record in the user's partition, and shares its log entry with the node's other submissions. Notices are best effort: the
//! node that took the request sends them to all nodes, in batches.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use magpie_codec::Text;
use magpie_partitions::{Error, Event, Exception, Mark, proto};
use magpie_rpc::Purpose;
use magpie_state::{
    ClientId, Position, Record, TopicMembership, TopicMembershipRecord, partition_of,
};
use parking_lot::Mutex;

use super::TopicMemberships;

/// Further notices are dropped while this many wait.
const NOTICES_MAX: usize = 65_536;
/// The most notices in one call.
const CALL_NOTICES_MAX: usize = 1024;
/// A node that takes longer misses the batch, and delays the next one no more.
const NOTIFY_WITHIN: Duration = Duration::from_millis(400);
/// The least interval between batches.
const NOTIFY_EVERY: Duration = Duration::from_millis(10);

/// The notices that are not sent yet; `None` while no task sends them.
#[derive(Default)]
pub(crate) struct Notices(Mutex<Option<Vec<proto::ChatNotice>>>);

impl TopicMemberships {
    /// Changes a marker, and returns its membership; `None` if there is none. The position must be committed.
    ///
    /// # Errors
    /// The change may still take effect; retrying is safe.
    pub fn mark(
        self: &Arc<Self>,
        mark: Mark,
    ) -> BoxFuture<'_, Result<Option<TopicMembership>, Error>> {
        Box::pin(async move {
            let partition = partition_of(&mark.user, self.partitions.count());
            let record = Record::TopicMembership(Box::new(TopicMembershipRecord::Mark {
                user: mark.user.clone(),
                chat: mark.chat.clone().into(),
                read: mark.read.unwrap_or(Position::START),
                muted_until_ms: mark.muted_until_ms,
            }));
            let committed = self
                .partitions
                .stream(partition)
                .commit(&[record])
                .await?
                .or(
                    "the user's partition has no leader",
                    "the user's partition did not answer",
                )?;
            let exception = committed.exceptions.first().map(|it| it.1);
            if exception == Some(Exception::Refused) {
                return Ok(None);
            }
            let index = committed.first.map(Position::index);
            let membership = self.one(&mark.user, mark.chat.as_str(), index).await?;
            if let (Some(membership), None) = (&membership, exception) {
                self.notify(proto::ChatNotice {
                    user: mark.user.to_string(),
                    chat: mark.chat.to_string(),
                    by: mark.by.to_string(),
                    read: mark.read.map(|_| membership.read().0),
                    muted_until_ms: mark
                        .muted_until_ms
                        .map(|_| membership.marker.muted_until_ms),
                });
            }
            Ok(membership)
        })
    }

    /// Reads one membership, once the log is applied up to `index`, or else linearizably.
    pub(crate) async fn one(
        &self,
        user: &Text,
        filter: &str,
        index: Option<u64>,
    ) -> Result<Option<TopicMembership>, Error> {
        let request = proto::TopicMembershipsRequest {
            user: Some(user.to_string()),
            filter: Some(filter.to_owned()),
            at_least: index.unwrap_or(0),
            ..Default::default()
        };
        Ok(self
            .read(partition_of(user, self.partitions.count()), request)
            .await?
            .1
            .pop())
    }

    /// Passes notices to this node's broker.
    pub async fn notify_connections(&self, notices: &[proto::ChatNotice]) {
        let decode = |it: &proto::ChatNotice| {
            Some(Mark {
                user: it.user.as_str().try_into().ok()?,
                chat: it.chat.as_str().try_into().ok()?,
                by: ClientId(it.by.as_str().try_into().ok()?),
                read: it.read.map(Position),
                muted_until_ms: it.muted_until_ms,
            })
        };
        // This fails only when the node stops.
        let _ = self
            .events
            .send(Event::Marked(notices.iter().filter_map(decode).collect()))
            .await;
    }

    fn notify(self: &Arc<Self>, notice: proto::ChatNotice) {
        match &mut *self.notices.0.lock() {
            Some(waiting) if waiting.len() >= NOTICES_MAX => {}
            Some(waiting) => waiting.push(notice),
            idle @ None => {
                *idle = Some(vec![notice]);
                magpie_task::spawn(Arc::clone(self).send_notices());
            }
        }
    }

    async fn send_notices(self: Arc<Self>) {
        while let Some(notices) = self.take_notices() {
            let to_node = async |node| {
                let mut sessions = proto::sessions_client::SessionsClient::new(
                    self.partitions.channels.to(node, Purpose::Waiting),
                );
                for some in notices.chunks(CALL_NOTICES_MAX) {
                    let _ = sessions
                        .notify_chats(proto::ChatNotices {
                            notices: some.to_vec(),
                        })
                        .await;
                }
            };
            let others = join_all(self.members.reachable_others().into_iter().map(to_node));
            let all = async { tokio::join!(self.notify_connections(&notices), others) };
            let _ = tokio::join!(
                tokio::time::timeout(NOTIFY_WITHIN, all),
                tokio::time::sleep(NOTIFY_EVERY)
            );
        }
    }

    fn take_notices(&self) -> Option<Vec<proto::ChatNotice>> {
        let mut waiting = self.notices.0.lock();
        let taken = waiting.take().filter(|it| !it.is_empty());
        *waiting = taken.as_ref().map(|_| Vec::new());
        taken
    }
}

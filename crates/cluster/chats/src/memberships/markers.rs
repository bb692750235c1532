//! Commits markers, mutes and private texts, and tells the user's other devices and the chat's
//! watchers.
//!
//! A mark is one record in the user's partition, and shares its log entry with the node's other submissions.

use futures::future::BoxFuture;
use magpie_codec::{Text, TopicName};
use magpie_partitions::stream::Stream;
use magpie_partitions::{Committed, Error, Exception, MarkerChange};
use magpie_state::control::Requirement;
use magpie_state::{
    ClientId, Position, Record, TextChange, TopicMembership, TopicMembershipRecord, partition_of,
};

use super::TopicMemberships;
use crate::proto;

/// Resolves when the connection needs its marker committed. Until then, the marker may wait for others to share its commit.
pub type Hurry = BoxFuture<'static, ()>;

/// A membership after a mark, and the index of the mark's log entry if that is known.
pub type MarkedMembership = (TopicMembership, Option<u64>);

/// The outcome of a committed mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Outcome {
    /// The index of its log entry, if known.
    index: Option<u64>,
    exception: Option<Exception>,
}

impl Outcome {
    pub(super) fn of(committed: &Committed, ordinal: u32) -> Self {
        let exception = committed.exceptions.iter().find(|it| it.0 == ordinal);
        Self {
            index: committed.first.map(Position::index),
            exception: exception.map(|it| it.1),
        }
    }

    /// The outcome of another mark that the same record stands for.
    pub(super) fn repeated(mut self) -> Self {
        self.exception.get_or_insert(Exception::Repeated(None));
        self
    }
}

/// One of a membership's markers.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MarkerKey {
    pub(super) user: Text,
    chat: TopicName,
    /// It is `delivered`, or else `read`.
    is_delivered: bool,
}

impl MarkerKey {
    pub(super) fn record(self, upto: Position, muted_until_ms: Option<u64>) -> Record {
        let (user, chat) = (self.user, self.chat.into());
        Record::TopicMembership(Box::new(match self.is_delivered {
            true => TopicMembershipRecord::Delivered { user, chat, upto },
            false => TopicMembershipRecord::Mark {
                user,
                chat,
                read: upto,
                muted_until_ms,
            },
        }))
    }
}

pub(super) async fn commit(stream: &Stream, records: &[Record]) -> Result<Committed, Error> {
    stream.commit(records).await?.or(
        "the user's partition has no leader",
        "the user's partition did not answer",
    )
}

impl TopicMemberships {
    /// Changes a marker, and returns its membership; `None` if there is none. The position must be committed. A mute, and a mark without a
    /// [`Hurry`], is committed at once.
    ///
    /// # Errors
    /// The change may still take effect; retrying is safe.
    pub fn mark(
        &self,
        change: MarkerChange,
        hurry: Option<Hurry>,
    ) -> BoxFuture<'_, Result<Option<MarkedMembership>, Error>> {
        Box::pin(async move {
            let key = MarkerKey {
                user: change.user.clone(),
                chat: change.chat.clone(),
                is_delivered: false,
            };
            let read = change.read.unwrap_or(Position::START);
            let committing = self.commit_marker(key, read, change.muted_until_ms, hurry);
            let Outcome { index, exception } = committing.await?;
            if exception == Some(Exception::Refused) {
                return Ok(None);
            }
            let membership = self.one(&change.user, change.chat.as_str(), index).await?;
            if let Some(membership) = &membership {
                self.notify(&change, membership, exception.is_none());
            }
            Ok(membership.map(|it| (it, index)))
        })
    }

    /// As [`mark`](Self::mark), for the marker `delivered`. Only the chat's watchers get a notice.
    ///
    /// # Errors
    /// Also [`Error::TooNew`].
    pub fn mark_delivered<'a>(
        &'a self,
        user: &'a Text,
        chat: &'a TopicName,
        upto: Position,
        hurry: Option<Hurry>,
    ) -> BoxFuture<'a, Result<Option<MarkedMembership>, Error>> {
        Box::pin(async move {
            if !self.control.allows(Requirement::DELIVERED_MARKERS.version) {
                return Err(Error::TooNew(Requirement::DELIVERED_MARKERS));
            }
            let key = MarkerKey {
                user: user.clone(),
                chat: chat.clone(),
                is_delivered: true,
            };
            let Outcome { index, .. } = self.commit_marker(key, upto, None, hurry).await?;
            let membership = self.one(user, chat.as_str(), index).await?;
            let shown = membership.as_ref().filter(|it| it.options.receipts);
            if let Some(delivered) = shown.and_then(|it| it.marker.delivered_upto()) {
                self.notices.send(proto::ChatNotice {
                    user: user.to_string(),
                    chat: chat.to_string(),
                    delivered: Some(delivered.0),
                    ..Default::default()
                });
            }
            Ok(membership.map(|it| (it, index)))
        })
    }

    async fn commit_marker(
        &self,
        key: MarkerKey,
        upto: Position,
        muted_until_ms: Option<u64>,
        hurry: Option<Hurry>,
    ) -> Result<Outcome, Error> {
        let partitions = &self.partitions;
        if let (Some(hurry), None) = (hurry, muted_until_ms) {
            return self
                .marker_rounds
                .commit(partitions, key, upto, hurry)
                .await;
        }
        let stream = partitions.stream(partition_of(&key.user, partitions.count()));
        let records = [key.record(upto, muted_until_ms)];
        Ok(Outcome::of(&commit(stream, &records).await?, 0))
    }

    /// Changes a user's private text, and returns its membership; `None` if there is none. The
    /// client `by` gets no notice.
    ///
    /// # Errors
    /// [`Error::Full`] at the ceiling of memory. After any other error, the change may still take
    /// effect.
    pub fn set_private<'a>(
        &'a self,
        user: &'a Text,
        chat: &'a TopicName,
        by: &'a ClientId,
        text: TextChange,
    ) -> BoxFuture<'a, Result<Option<MarkedMembership>, Error>> {
        Box::pin(async move {
            let record = TopicMembershipRecord::Private {
                user: user.clone(),
                chat: chat.clone().into(),
                text,
            };
            let records = [Record::TopicMembership(Box::new(record))];
            let partition = partition_of(user, self.partitions.count());
            let committed = commit(self.partitions.stream(partition), &records).await?;
            committed.check_growth()?;
            let Outcome { index, exception } = Outcome::of(&committed, 0);
            match exception {
                Some(Exception::Refused) => return Ok(None),
                Some(_) => {}
                None => self.notices.send(proto::ChatNotice {
                    user: user.to_string(),
                    chat: chat.to_string(),
                    by: by.to_string(),
                    is_updated: true,
                    ..Default::default()
                }),
            }
            let membership = self.one(user, chat.as_str(), index).await?;
            Ok(membership.map(|it| (it, index)))
        })
    }

    /// Reads one membership with its private text, once the log is applied up to `index`, or else
    /// linearizably.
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
            wants_private: true,
            ..Default::default()
        };
        Ok(self
            .read(partition_of(user, self.partitions.count()), request)
            .await?
            .1
            .pop())
    }

    /// Watchers also get a marker that has not moved: the attempt that moved it may have failed before its notice.
    fn notify(&self, change: &MarkerChange, membership: &TopicMembership, is_changed: bool) {
        let receipt = change
            .read
            .filter(|_| membership.options.receipts)
            .map(|_| membership.read_receipt().0);
        if is_changed || receipt.is_some() {
            self.notices.send(proto::ChatNotice {
                user: change.user.to_string(),
                chat: change.chat.to_string(),
                by: change.by.to_string(),
                read: change
                    .read
                    .filter(|_| is_changed)
                    .map(|_| membership.read().0),
                muted_until_ms: change
                    .muted_until_ms
                    .filter(|_| is_changed)
                    .map(|_| membership.marker.muted_until_ms),
                receipt,
                ..Default::default()
            });
        }
    }
}

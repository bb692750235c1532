//! Sets a user's marker in a chat, and reads those of the other members.

use magpie_cluster::{Error, Hurry, MarkerChange, WantedTexts};
use magpie_codec::{Text, TopicFilter, TopicName};
use magpie_state::{ClientId, PartitionId, Position, TextChange, TopicMembership};
use serde::{Deserialize, Serialize};

use super::Chats;
use crate::auth::permissions::Permissions;
use crate::delivery::history::{Code, Failure, unavailable};

/// The members that one request for readers looks at.
const READERS_MAX: u32 = 1000;

/// A user's marker in a chat.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MarkerState {
    /// The chat.
    pub topic: String,
    /// The id up to which the user has read.
    pub read: String,
    /// The end of the mute, in Unix milliseconds; `None` if it is not muted.
    pub muted_until_ms: Option<u64>,
    /// The id up to which the user has cleared the chat.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cleared: Option<String>,
    /// The id up to which the user's devices have received the chat, if that exceeds the receipt.
    /// A row of the chat list never has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivered: Option<String>,
    /// The user's own text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private: Option<String>,
    /// It includes the changes up to this index of the log of the user's partition.
    #[serde(skip)]
    pub(crate) index: Option<u64>,
}

/// A change of a marker, as the caller gave it.
#[derive(Debug, Clone, Default)]
pub struct MarkerRequest {
    /// The id up to which the user has read.
    pub read: Option<String>,
    /// The id up to which a device has received the messages.
    pub delivered: Option<String>,
    /// The end of the mute; 0 ends it.
    pub muted_until_ms: Option<u64>,
    /// The id up to which to hide the messages from the user.
    pub clear: Option<String>,
    /// The change of the user's own text.
    pub private: TextChange,
}

impl MarkerRequest {
    pub(crate) const fn only_reads(&self) -> bool {
        !self.is_ordered() && self.clear.is_none()
    }

    /// Whether it replaces a value. The positions only rise, so their order does not matter.
    pub(crate) const fn is_ordered(&self) -> bool {
        self.muted_until_ms.is_some() || !matches!(self.private, TextChange::Keep)
    }
}

/// The members of a chat that show their markers.
#[derive(Serialize)]
pub(super) struct Readers {
    pub(super) readers: Vec<MemberMarker>,
    pub(super) next: Option<String>,
}

#[derive(Serialize)]
pub(super) struct MemberMarker {
    pub(super) user: String,
    read: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delivered: Option<String>,
}

impl Chats {
    /// Changes a user's marker. `by` is the client that needs no notice of it. Without a [`Hurry`], it is committed at once.
    ///
    /// # Errors
    /// Chats are not enabled, the id is invalid, the user is no member, or a partition is unavailable.
    pub async fn mark(
        &self,
        user: Text,
        chat: TopicName,
        by: ClientId,
        request: MarkerRequest,
        mut hurry: Option<Hurry>,
    ) -> Result<MarkerState, Failure> {
        self.require_chats()?;
        let partition = self.cluster.partition_of(&chat);
        let has_private = request.private != TextChange::Keep;
        let read = self.committed(request.read, partition, "read").await?;
        let clear = self.committed(request.clear, partition, "clear").await?;
        let delivered = self
            .committed(request.delivered, partition, "delivered")
            .await?;
        let muted_until_ms = request.muted_until_ms;
        let memberships = &self.cluster.memberships;
        let mut marked = None;
        // Only the first two parts can be refused to a member.
        if let Some(upto) = delivered {
            let marking = memberships.mark_delivered(&user, &chat, upto, hurry.take());
            marked = marking.await.map_err(failure)?;
        }
        if has_private {
            let setting = memberships.set_private(&user, &chat, &by, request.private);
            marked = setting.await.map_err(failure)?;
        }
        if read.is_some() || muted_until_ms.is_some() {
            let mark = MarkerChange {
                user: user.clone(),
                chat: chat.clone(),
                by,
                read,
                muted_until_ms,
                is_updated: false,
            };
            marked = memberships.mark(mark, hurry).await.map_err(unavailable)?;
        } else if clear.is_none() && delivered.is_none() && !has_private {
            let error = "the request needs read, delivered, muted_until_ms, clear or private";
            return Err(Failure::new(Code::BadRequest, error));
        }
        if let Some(upto) = clear {
            let clearing = memberships.clear(&user, &chat, upto);
            marked = clearing.await.map_err(unavailable)?;
        }
        let (membership, index) = marked.ok_or_else(no_member)?;
        let delivered = membership.marker.delivered_upto();
        Ok(MarkerState {
            index,
            delivered: delivered.map(|it| self.history.id(partition, it)),
            ..self.marked(&membership, partition)
        })
    }

    /// The position of the id in `field`. A marker never moves back, so one beyond the end of the
    /// log could not be corrected.
    async fn committed(
        &self,
        id: Option<String>,
        partition: PartitionId,
        field: &'static str,
    ) -> Result<Option<Position>, Failure> {
        let Some(id) = id else {
            return Ok(None);
        };
        let position = self.history.position(&id, partition, field)?;
        let subscriptions = &self.cluster.subscriptions;
        let is_committed = subscriptions.has_committed(partition, position).await;
        if !is_committed.map_err(unavailable)? {
            return Err(Failure::invalid(field, "no message has this id yet"));
        }
        Ok(Some(position))
    }

    /// Refuses a mark by a connection's copy of the memberships, so that it is not written to the
    /// log. The partition checks again.
    pub(crate) fn authorize_mark(
        &self,
        permissions: &Permissions,
        chat: &TopicName,
    ) -> Result<(), Failure> {
        self.require_chats()?;
        let memberships = permissions.memberships();
        let membership = memberships.and_then(|it| it.has_receipts(chat.as_str()));
        membership.map(drop).ok_or_else(no_member)
    }

    pub(super) async fn readers(
        &self,
        user: &Text,
        chat: &TopicName,
        after: &str,
        with_delivered: bool,
    ) -> Result<Readers, Failure> {
        self.require_chats()?;
        let own = self
            .cluster
            .memberships
            .of_user_and_filter(user, chat.as_str())
            .await;
        require_receipts(own.map_err(unavailable)?.map(|it| it.options.receipts))?;
        let (filter, partition) = (
            TopicFilter::from(chat.clone()),
            self.cluster.partition_of(chat),
        );
        let members = self
            .cluster
            .memberships
            .of_filter(&filter, after, READERS_MAX, WantedTexts::None)
            .await;
        let members = members.map_err(unavailable)?;
        // A join counts as read for the member's own list, but not as a receipt.
        let id = |it| self.history.id(partition, it);
        let showing = members.iter().filter(|it| it.options.receipts);
        let readers = showing.filter_map(|it| {
            let read = Some(it.read_receipt()).filter(|it| *it > Position::START);
            let delivered = it
                .marker
                .delivered_upto()
                .or_else(|| read.filter(|_| with_delivered));
            (read.is_some() || (with_delivered && delivered.is_some())).then(|| MemberMarker {
                user: it.user.to_string(),
                read: read.map(id),
                delivered: delivered.map(id),
            })
        });
        let last = members.get(READERS_MAX as usize - 1);
        Ok(Readers {
            readers: readers.collect(),
            next: last.map(|it| it.user.to_string()),
        })
    }

    pub(super) fn marked(
        &self,
        membership: &TopicMembership,
        partition: PartitionId,
    ) -> MarkerState {
        MarkerState {
            topic: membership.filter.to_string(),
            read: self.history.id(partition, membership.read()),
            // Typed clients read a signed number.
            muted_until_ms: Some(
                membership
                    .marker
                    .muted_until_ms
                    .min(i64::MAX.unsigned_abs()),
            )
            .filter(|it| *it > self.cluster.clock.now_ms()),
            cleared: membership
                .marker
                .cleared_upto()
                .map(|it| self.history.id(partition, it)),
            delivered: None,
            private: membership.texts.private.as_ref().map(String::from),
            index: None,
        }
    }
}

/// Checks the option `receipts` of a user's membership; `None` stands for a user without one.
pub(crate) fn require_receipts(receipts: Option<bool>) -> Result<(), Failure> {
    let lacking = || {
        Failure::new(
            Code::NotAuthorized,
            "the user's membership does not allow receipts",
        )
    };
    receipts
        .ok_or_else(no_member)?
        .then_some(())
        .ok_or_else(lacking)
}

/// A refusal is a known outcome, so it must not close the connection.
fn failure(error: Error) -> Failure {
    let error = match error {
        Error::Full(Error::NO_MEMORY) => {
            "the nodes have no memory for a longer private text: retry later"
        }
        Error::Full(Error::NO_DISK) => {
            "the nodes have no disk space for a longer private text: retry later"
        }
        Error::TooNew(unmet) => return Failure::new(Code::NotEnabled, unmet.to_string()),
        _ => return unavailable(error),
    };
    Failure::new(Code::RateLimited, error)
}

fn no_member() -> Failure {
    Failure::new(Code::NotAuthorized, "the user is no member of this chat")
}

//! Verifies an edit or a delete against the original in history. The partition confirms the result when it applies the message (ADR 35).

use std::sync::Arc;

use magpie_cluster::Cluster;
use magpie_codec::{Amendment, AmendmentKind, Message, MessageId, QoS, Text};
use magpie_state::Position;
use magpie_state::partition::Rejection;

use super::refusal::{Cause, Refusal};
use super::{Outgoing, Purpose};
use crate::clock;
use crate::delivery::history::Reader;

/// A well-formed edit or delete on a topic whose rule enables them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Claim {
    amendment: Amendment,
    window_s: u64,
}

/// The publisher of a [`Claim`].
pub(crate) enum Editor<'a> {
    /// An MQTT client, with its authenticated user name.
    Client(Option<&'a Text>),
    /// The HTTP API, which may change any message.
    Backend,
}

/// A claim that holds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Verified {
    amendment: Amendment,
    /// The original existed at this position of the log.
    upto: Position,
    /// For an edit: when the original expires, in Unix milliseconds.
    expires_ms: Option<u64>,
}

impl Claim {
    /// Returns `None` for an ordinary message.
    #[inline]
    pub(crate) fn of(cluster: &Cluster, outgoing: &Outgoing) -> Option<Result<Self, Refusal>> {
        let window_s = cluster.history.edit_window_s(&outgoing.message)?;
        Some(
            Self::parse(cluster, outgoing, window_s)
                .map_err(|why| Cause::InvalidMessage.because(why)),
        )
    }

    #[cold]
    fn parse(cluster: &Cluster, outgoing: &Outgoing, window_s: u64) -> Result<Self, &'static str> {
        let message = &outgoing.message;
        if outgoing.qos == QoS::AtMostOnce || cluster.direct.is_direct(&message.topic) {
            return Err(
                "an edit or a delete needs QoS 1 or 2, and a topic that is not of the direct class",
            );
        }
        if matches!(outgoing.purpose, Purpose::Scheduled(_)) {
            return Err("an edit or a delete cannot be scheduled");
        }
        let mut claims = message
            .properties
            .iter()
            .flat_map(|it| it.claimed_amendments());
        let (Some((kind, id)), None) = (claims.next(), claims.next()) else {
            return Err(
                "a message can have only one of the user properties magpie-edits and magpie-deletes, once",
            );
        };
        let id = id
            .parse::<MessageId>()
            .map_err(|_| "the value of magpie-edits or magpie-deletes is not a message id")?;
        let place = cluster.position_of(id, Some(cluster.partition_of(&message.topic)));
        let (_, original) = place.map_err(
            |_| "the id in magpie-edits or magpie-deletes belongs to another topic or cluster",
        )?;
        Ok(Self {
            amendment: Amendment {
                kind,
                original: original.0,
            },
            window_s,
        })
    }

    /// Returns `None` for a delete of a message that is already gone.
    pub(crate) async fn verify(
        self,
        history: &Reader,
        message: &Message,
        editor: Editor<'_>,
    ) -> Result<Option<Verified>, Refusal> {
        let result = self.decide(history, message, editor).await;
        let (kind, outcome) = (
            if self.amendment.kind == AmendmentKind::Edit {
                "edit"
            } else {
                "delete"
            },
            match &result {
                Ok(Some(_)) => "verified",
                Ok(None) => "gone",
                Err(it) if it.cause == Cause::Unavailable => "failed",
                Err(_) => "refused",
            },
        );
        metrics::counter!("magpie_amendments_total", "kind" => kind, "result" => outcome)
            .increment(1);
        result
    }

    async fn decide(
        self,
        history: &Reader,
        message: &Message,
        editor: Editor<'_>,
    ) -> Result<Option<Verified>, Refusal> {
        let Self {
            amendment,
            window_s,
        } = self;
        let read = history
            .stored(&message.topic, Position(amendment.original))
            .await;
        let mut page = read.map_err(|_| {
            Cause::Unavailable.because("the original cannot be read from history: retry later")
        })?;
        let is_edit = amendment.kind == AmendmentKind::Edit;
        let Some(original) = page.messages.pop() else {
            return if is_edit {
                Err(Rejection::OriginalErased.into())
            } else {
                Ok(None)
            };
        };
        if let Editor::Client(user) = editor {
            if user.is_none() || original.message.sender.as_ref() != user {
                return Err(Cause::Forbidden
                    .because("only the authenticated sender of a message may edit or delete it"));
            }
            if clock::wall_ms().saturating_sub(original.published_ms) > window_s * 1000 {
                return Err(Cause::Forbidden
                    .because("the time for editing or deleting this message has passed"));
            }
        }
        if original.message.amendment().is_some() {
            return Err(
                Cause::Missing.because("the id is that of an edit or a delete: name the original")
            );
        }
        let lifetime_s = original.message.expiry_interval_s().filter(|_| is_edit);
        let expires_ms = lifetime_s.map(|it| original.published_ms + u64::from(it) * 1000);
        Ok(Some(Verified {
            amendment,
            upto: page.upto,
            expires_ms,
        }))
    }
}

impl Verified {
    /// Marks the message as verified. An edit expires with its original, or a version of the text would stay.
    pub(crate) fn mark(self, outgoing: &mut Outgoing) {
        let properties = Arc::make_mut(&mut outgoing.message)
            .properties
            .get_or_insert_default();
        let left_s = self
            .expires_ms
            .map(|at| (at.saturating_sub(clock::wall_ms()) / 1000) as u32);
        properties.expiry_interval_s = properties.expiry_interval_s.into_iter().chain(left_s).min();
        properties.amendment = Some(self.amendment);
        outgoing.purpose = Purpose::Amends(self.upto);
    }
}

//! Verifies an edit or a delete against the original in history, or a delete against the copies that are left. The partition confirms the result when it applies the message (ADR 35).

use std::sync::Arc;

use magpie_cluster::{Cluster, Copies, Error, HistoryWindow};
use magpie_codec::{Amendment, AmendmentKind, Message, MessageId, QoS, Text};
use magpie_state::partition::Rejection;
use magpie_state::{LogMessage, Position};

use crate::publish::check::Checker;
use crate::publish::refusal::{Cause, Refusal};
use crate::publish::{KEY_PROPERTY, Outgoing, Purpose};

/// The longest idempotency key of a [bare delete](Claim::is_bare_delete). A UUID fits.
const BARE_KEY_BYTES_MAX: usize = 64;

const UNREADABLE: Refusal =
    Cause::Unavailable.because("the original cannot be read from history: retry later");

const NO_WINDOW: Refusal = Cause::Forbidden.because(
    "no history rule enables edits and deletes for this topic: magpie ctl history set --edit-within does",
);

/// A well-formed edit or delete on a topic whose rule enables them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Claim {
    amendment: Amendment,
    window_s: u64,
}

/// The publisher of a [`Claim`].
#[derive(Clone, Copy)]
pub(crate) enum Editor<'a> {
    /// An MQTT client, with its authenticated user name and the windows in which it may change
    /// messages.
    Client(Option<&'a Text>, &'a [HistoryWindow]),
    /// The HTTP API, which may change any message.
    Backend,
}

/// A claim that holds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Verified {
    amendment: Amendment,
    /// The original existed at this position of the log.
    upto: Position,
    /// Whether the client has named the id that the original had while it was scheduled.
    is_renamed: bool,
    /// When the original expires, in Unix milliseconds.
    expires_ms: Option<u64>,
}

impl Claim {
    /// Returns `None` for an ordinary message.
    #[inline]
    pub(crate) fn of(cluster: &Cluster, outgoing: &Outgoing) -> Option<Result<Self, Refusal>> {
        if !cluster.history.has_false_claim(&outgoing.message) {
            return None;
        }
        let Some(window_s) = cluster.history.edit_window_s(&outgoing.message) else {
            return Some(Err(NO_WINDOW));
        };
        Some(
            Self::parse(cluster, outgoing, window_s)
                .map_err(|why| Cause::InvalidMessage.because(why)),
        )
    }

    /// Whether a message is a well-formed delete, before or after its verification.
    #[cold]
    pub(crate) fn is_delete(cluster: &Cluster, outgoing: &Outgoing) -> bool {
        let amendment = if matches!(outgoing.purpose, Purpose::Amends(_)) {
            outgoing.message.amendment()
        } else {
            Self::of(cluster, outgoing).and_then(|it| Some(it.ok()?.amendment))
        };
        amendment.is_some_and(|it| it.kind == AmendmentKind::Delete)
    }

    /// Whether a message is a delete that carries nothing else, apart from a short idempotency key.
    #[cold]
    pub(crate) fn is_bare_delete(cluster: &Cluster, outgoing: &Outgoing) -> bool {
        // A check may have changed the message since the client sent it.
        let message = outgoing.original.as_ref().unwrap_or(&outgoing.message);
        let Some(properties) = message.properties.as_deref() else {
            return false;
        };
        let is_bare = match properties.user_properties.as_slice() {
            [(name, _)] => name.as_str() == AmendmentKind::Delete.property(),
            [one, other] => [(one, other), (other, one)].iter().any(|(id, key)| {
                id.0.as_str() == AmendmentKind::Delete.property()
                    && key.0.as_str() == KEY_PROPERTY
                    && key.1.len() <= BARE_KEY_BYTES_MAX
            }),
            _ => false,
        };
        is_bare
            && !outgoing.retain
            && message.payload.is_empty()
            && properties.expiry_interval_s.is_none()
            && properties.content_type.is_none()
            && properties.response_topic.is_none()
            && properties.correlation_data.is_none()
            && Self::is_delete(cluster, outgoing)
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

    /// Returns `None` for a delete of a message that is already gone, or that it has cancelled.
    pub(crate) async fn verify(
        self,
        checker: &Checker,
        message: &Message,
        editor: Editor<'_>,
    ) -> Result<Option<Verified>, Refusal> {
        let result = self.decide(checker, message, editor).await;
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
        magpie_metrics::AMENDMENTS_TOTAL
            .with(kind, outcome)
            .increment(1);
        result
    }

    async fn decide(
        self,
        Checker {
            cluster, history, ..
        }: &Checker,
        message: &Message,
        editor: Editor<'_>,
    ) -> Result<Option<Verified>, Refusal> {
        let (topic, named) = (&message.topic, Position(self.amendment.original));
        let is_edit = self.amendment.kind == AmendmentKind::Edit;
        let read = history.stored(topic, named, !is_edit).await;
        let mut page = read.map_err(|_| UNREADABLE)?;
        let Copies {
            original, edits, ..
        } = match page.messages.pop() {
            None if is_edit => return Err(Rejection::OriginalErased.into()),
            None => cancel_or_find(cluster, message, named, editor).await?,
            original => Copies {
                original,
                ..Copies::default()
            },
        };
        // Without the original, its edits say whose it was.
        let own_edit = || {
            edits
                .iter()
                .rfind(|it| editor.may_change(it))
                .or_else(|| edits.last())
        };
        let Some(copy) = original.as_ref().or_else(own_edit) else {
            return Ok(None);
        };
        editor.check(copy)?;
        if matches!(editor, Editor::Client(..))
            && cluster.clock.later_ms().saturating_sub(copy.published_ms) > self.window_s * 1000
        {
            return Err(Cause::Forbidden
                .because("the time for editing or deleting this message has passed"));
        }
        if original
            .as_ref()
            .is_some_and(|it| it.message.amendment().is_some())
        {
            return Err(
                Cause::Missing.because("the id is that of an edit or a delete: name the original")
            );
        }
        if let Some(first) = copy.message.scheduled().filter(|_| !is_edit) {
            erase_scheduled(cluster, message, Position(first), editor).await?;
        }
        let position = original.as_ref().map_or(named, |it| it.position);
        Ok(Some(Verified {
            amendment: Amendment {
                original: position.0,
                ..self.amendment
            },
            upto: page.upto,
            is_renamed: position != named,
            expires_ms: copy.expires_ms(),
        }))
    }
}

impl Editor<'_> {
    fn may_change(self, copy: &LogMessage) -> bool {
        match self {
            Self::Client(user, _) => user.is_some() && copy.message.sender.as_ref() == user,
            Self::Backend => true,
        }
    }

    fn check(self, copy: &LogMessage) -> Result<(), Refusal> {
        if !self.may_change(copy) {
            return Err(Cause::Forbidden
                .because("only the authenticated sender of a message may edit or delete it"));
        }
        // The sender may be an earlier owner of the user name.
        if let Self::Client(_, windows) = self
            && !windows
                .iter()
                .any(|it| it.contains(copy.position, copy.published_ms))
        {
            return Err(Cause::Forbidden
                .because("the message is older than the history that the client may read"));
        }
        Ok(())
    }
}

/// Returns the published copies of a message that history does not have. There are none after it has cancelled a scheduled one.
async fn cancel_or_find(
    cluster: &Cluster,
    delete: &Message,
    position: Position,
    editor: Editor<'_>,
) -> Result<Copies, Refusal> {
    loop {
        let copies = cluster.erasures.copies(&delete.topic, position).await;
        let copies = copies.map_err(|_| UNREADABLE)?;
        let Some(waiting) = copies.original.as_ref().filter(|_| copies.is_waiting) else {
            return Ok(copies);
        };
        editor.check(waiting)?;
        if erase_scheduled(cluster, delete, position, editor).await? {
            return Ok(Copies::default());
        }
    }
}

/// Returns whether the message was still waiting.
async fn erase_scheduled(
    cluster: &Cluster,
    delete: &Message,
    position: Position,
    editor: Editor<'_>,
) -> Result<bool, Refusal> {
    let user = match editor {
        Editor::Client(user, _) => user.cloned(),
        Editor::Backend => None,
    };
    let erased = cluster
        .erasures
        .erase_scheduled(&delete.topic, position, user)
        .await;
    erased.map_err(|error| match error {
        Error::Full(_) => Rejection::ErasuresFull.into(),
        _ => {
            Cause::Unavailable.because("the topic's partition has not confirmed the delete: retry")
        }
    })
}

impl Verified {
    /// Marks the message as verified. An edit expires no later than its original, or a version of the text would stay. A delete expires no
    /// earlier, or an offline device would keep it.
    pub(crate) fn mark(self, cluster: &Cluster, outgoing: &mut Outgoing) {
        if self.is_renamed {
            outgoing
                .original
                .get_or_insert_with(|| Arc::clone(&outgoing.message));
        }
        let message = Arc::make_mut(&mut outgoing.message);
        let properties = message.properties.get_or_insert_default();
        let Amendment { kind, original } = self.amendment;
        let left_s = self
            .expires_ms
            .map(|at| (at.saturating_sub(cluster.clock.later_ms()) / 1000) as u32);
        let own_s = properties.expiry_interval_s;
        properties.expiry_interval_s = match kind {
            AmendmentKind::Edit => own_s.into_iter().chain(left_s).min(),
            AmendmentKind::Delete => own_s
                .zip(left_s)
                .map(|(own, left)| own.max(left.saturating_add(1))),
        };
        for (name, id) in &mut properties.user_properties {
            if self.is_renamed && name.as_str() == kind.property() {
                let new = MessageId::new(
                    cluster.partition_of(&message.topic).0,
                    original,
                    cluster.id_scheme(),
                );
                *id = Text::try_from(new.to_string()).expect("letters and digits are a text");
            }
        }
        properties.amendment = Some(self.amendment);
        outgoing.purpose = Purpose::Amends(self.upto);
    }
}

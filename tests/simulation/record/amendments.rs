//! Edits, deletes and scheduled messages.

use super::{At, Erased, Message, MessageId, Record, Span};
use crate::plan::Amend;
use crate::story::count;

/// The part of a message that edits or deletes another.
pub(crate) struct Amendment {
    pub(crate) original: MessageId,
    /// The broker's id of the original.
    pub(crate) id: String,
    pub(crate) deletes: bool,
    /// For a delete that is permitted: its index in [`Record::erasures`].
    erasure: Option<usize>,
    pub(crate) answer: Option<(Amended, At)>,
}

/// A final answer to an edit or a delete.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Amended {
    Published,
    /// It has succeeded without a message id.
    Needless,
    Missing,
    NotTheSender,
    TooLate,
    BeforeTheWindow,
    NotAnOriginal,
}

/// The part of a message that is published later. Its [span](Message::span) ends when anybody receives it.
pub(crate) struct Schedule {
    pub(crate) delay_s: u32,
    pub(crate) acknowledged: At,
    /// The id from the acknowledgement.
    pub(crate) id: Option<String>,
    pub(crate) may_be_cancelled: bool,
}

impl Amended {
    pub(crate) fn of_reason(text: &str) -> Option<Self> {
        let reasons = [
            ("no message with this id", Self::Missing),
            ("authenticated sender", Self::NotTheSender),
            ("has passed", Self::TooLate),
            ("older than the history", Self::BeforeTheWindow),
            ("name the original", Self::NotAnOriginal),
        ];
        reasons
            .into_iter()
            .find(|it| text.contains(it.0))
            .map(|it| it.1)
    }
}

impl Schedule {
    pub(crate) const fn new(delay_s: u32) -> Self {
        Self {
            delay_s,
            acknowledged: At::NEVER,
            id: None,
            may_be_cancelled: false,
        }
    }
}

impl Message {
    /// For the story.
    pub(crate) fn purpose(&self) -> String {
        match (&self.amendment, &self.schedule) {
            (Some(it), _) => format!(
                ", to {} {}",
                if it.deletes { "delete" } else { "edit" },
                it.original
            ),
            (_, Some(it)) => format!(", in {} s", it.delay_s),
            _ => String::new(),
        }
    }
}

impl Record {
    /// Adds `message` as an edit or a delete. Returns `None` if there is no original for it.
    pub(crate) fn add_amendment(&mut self, message: Message, amend: &Amend) -> Option<MessageId> {
        let is_chosen = |it: &Message| {
            amend
                .of_user
                .is_none_or(|user| it.user == Some(user) && it.amendment.is_none())
        };
        let (original, id) = self.recent_of(&amend.topic, amend.back, is_chosen)?;
        Some(self.add_amendment_of(message, (original, id), amend.deletes))
    }

    /// Adds a backend's delete of the chat message that was scheduled last, by the id of its acknowledgement.
    pub(crate) fn add_delete_of_scheduled(
        &mut self,
        by_backend: fn(&str) -> Message,
    ) -> Option<MessageId> {
        let mut all = self
            .messages
            .iter_mut()
            .enumerate()
            .rev()
            .filter(|it| it.1.topic.starts_with("chat/") && it.1.copies_max == 1);
        let (index, id) =
            all.find_map(|(index, it)| Some((index, it.schedule.as_mut()?.id.take()?)))?;
        Some(self.add_amendment_of(
            by_backend(&self.messages[index].topic),
            (MessageId(index), id),
            true,
        ))
    }

    fn add_amendment_of(
        &mut self,
        message: Message,
        (original, id): (MessageId, String),
        deletes: bool,
    ) -> MessageId {
        let erasure =
            (deletes && self.may_amend(&message, original)).then_some(self.erasures.len());
        self.erasures
            .extend(erasure.map(|_| (Erased::Message(original), Span::begin())));
        self.add(Message {
            expiry_s: self.message(original).expiry_s.filter(|_| !deletes),
            is_quiet: true,
            amendment: Some(Amendment {
                original,
                id,
                deletes,
                erasure,
                answer: None,
            }),
            ..message
        })
    }

    /// Whether an erasure may have taken the text of a delete or an edit.
    pub(super) fn may_have_remains(&self) -> bool {
        self.erasures.iter().any(|(erased, _)| match erased {
            Erased::Topic(_) => false,
            Erased::Message(id) => self.message(*id).amendment.is_some(),
            Erased::User(user) => {
                let mut messages = self.messages.iter();
                messages.any(|it| it.amendment.is_some() && it.user == Some(*user))
            }
        })
    }

    pub(crate) fn may_amend(&self, message: &Message, original: MessageId) -> bool {
        let original = self.message(original);
        original.amendment.is_none()
            && (message.is_by_backend || (message.user.is_some() && message.user == original.user))
    }

    /// Records a successful acknowledgement, which may have the broker's id.
    pub(crate) fn acknowledge(&mut self, id: MessageId, stored_as: Option<&str>) {
        let message = &mut self.messages[id.0];
        if let Some(schedule) = &mut message.schedule {
            count("schedule: a message is accepted");
            (schedule.acknowledged, schedule.id) = (At::now(), stored_as.map(String::from));
        } else if message.amendment.is_some() && stored_as.is_none() {
            self.refuse_amendment(id, Amended::Needless);
        } else {
            message.span.end();
            self.amended(id, Amended::Published);
        }
    }

    /// The last attempt is not stored. Nor is an earlier one that the partition would recognize.
    pub(crate) fn refuse_amendment(&mut self, id: MessageId, answer: Amended) {
        let message = &mut self.messages[id.0];
        let is_recognized = (message.qos == 2 || message.is_by_backend) && message.copies_max == 1;
        message.copies_max = if is_recognized {
            0
        } else {
            message.copies_max.min(message.attempts - 1)
        };
        self.amended(id, answer);
    }

    fn amended(&mut self, id: MessageId, answer: Amended) {
        let original = self
            .message(id)
            .amendment
            .as_ref()
            .map(|it| self.message(it.original));
        let is_of_scheduled = original.is_some_and(|it| it.schedule.is_some());
        let message = &mut self.messages[id.0];
        let Some(amendment) = &mut message.amendment else {
            return;
        };
        count(format_args!(
            "{}: {answer:?}",
            if amendment.deletes { "delete" } else { "edit" }
        ));
        amendment.answer = Some((answer, At::now()));
        match amendment.erasure.map(|it| &mut self.erasures[it].1) {
            Some(span) if answer == Amended::Published => span.end(),
            // It may have cancelled a scheduled message.
            Some(_) if answer == Amended::Needless && is_of_scheduled => {}
            Some(span) if message.copies_max == 0 => *span = Span::UNSENT,
            _ => {}
        }
    }

    /// A restore that loses data publishes the messages again that were waiting in its sources.
    pub(crate) fn reschedule(&mut self, restore: Span) {
        let waiting = self.messages.iter_mut().filter(|it| {
            it.schedule.is_some() && (it.copies_max > 1 || !it.span.precedes(restore))
        });
        waiting.for_each(|it| it.copies_max += it.attempts);
    }
}

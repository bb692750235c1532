//! What clients, backends and the operator did and saw. The workload writes it, and the checker reads nothing else.

mod amendments;
mod chats;
mod payload;
mod push;
pub(crate) mod sensors;
mod time;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub(crate) use amendments::{Amended, Amendment, Schedule};
pub(crate) use chats::{
    CacheReport, ChatNotice, ChatRow, ChatView, MarkerRequest, MemberPush, position_of,
};
pub(crate) use payload::{MessageId, PREVIEW_BYTES, REPLACED};
pub(crate) use push::{Preview, PushEvent};
pub(crate) use time::{At, Span, Timeline};

use crate::plan::{GROUPS, LIVE, Leave, Plan, Right, Rule, USERS};
use crate::story::count;

pub(crate) struct Record {
    pub(crate) plan: Plan,
    pub(crate) messages: Vec<Message>,
    pub(crate) sessions: Vec<Session>,
    pub(crate) connections: Vec<Connection>,
    pub(crate) refusals: Vec<Refusal>,
    pub(crate) access: BTreeMap<Source, Timeline<Withheld>>,
    pub(crate) rule: Timeline<Option<Rule>>,
    pub(crate) erasures: Vec<(Erased, Span)>,
    pub(crate) reads: Vec<HistoryRead>,
    pub(crate) pushes: Vec<Push>,
    /// The devices that a `connected` event with `messages_lost` has named, and when it arrived.
    pub(crate) loss_events: Vec<(usize, At)>,
    pub(crate) member_pushes: Vec<MemberPush>,
    pub(crate) push_events: Vec<PushEvent>,
    pub(crate) withdrawals: Vec<PushEvent>,
    pub(crate) member_lists: Vec<MemberList>,
    pub(crate) marks: Vec<MarkerRequest>,
    pub(crate) views: Vec<ChatView>,
    pub(crate) chat_notices: Vec<ChatNotice>,
    pub(crate) caches: Vec<CacheReport>,
    /// The erasures of the chat's messages of which a device with a cache may learn nothing.
    pub(crate) silent_erasures: usize,
    /// The messages that anybody has seen with the payload that was sent.
    pub(crate) seen_unchanged: BTreeSet<MessageId>,
    /// The messages that the sink's receiver has accepted, in order.
    pub(crate) sunk: Vec<MessageId>,
    /// The broker's ids of the originals whose deletes a webhook has accepted.
    pub(crate) sunk_deletes: BTreeSet<String>,
    pub(crate) dead_letters: BTreeSet<MessageId>,
    pub(crate) sensors: sensors::Fleet,
    pub(crate) faults: Vec<(Trouble, Span)>,
    pub(crate) wrong_clocks: Vec<WrongClock>,
    pub(crate) long_stop: Option<LongStop>,
    /// Each run of a node's process, with its machine.
    pub(crate) lives: Vec<(usize, Span)>,
    /// Changes of permissions and failures of the publish check, which may close connections.
    pub(crate) revocations: Vec<Span>,
    pub(crate) restores: Vec<Restore>,
    /// Violations that an observer has recognized by itself.
    pub(crate) violations: Vec<Violation>,
}

pub(crate) struct Message {
    pub(crate) topic: String,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
    /// The Message Expiry Interval. An edit has that of its original.
    pub(crate) expiry_s: Option<u32>,
    /// It has `magpie-quiet`, or is an edit or a delete.
    pub(crate) is_quiet: bool,
    pub(crate) amendment: Option<Amendment>,
    pub(crate) schedule: Option<Schedule>,
    pub(crate) is_by_backend: bool,
    pub(crate) verdicts: Verdicts,
    /// The device and the index of the connection of its last attempt; `None` for a backend and for a will.
    pub(crate) publisher: Option<(usize, usize)>,
    pub(crate) user: Option<usize>,
    /// From the first attempt to the successful acknowledgement.
    pub(crate) span: Span,
    /// How often it was sent.
    pub(crate) attempts: usize,
    /// How often it may be stored: once per attempt, unless the broker must recognize the retry or has refused it.
    pub(crate) copies_max: usize,
    /// Whether it was sent on a connection that another had taken over.
    pub(crate) is_after_takeover: bool,
    /// The broker's id of it, once a subscriber has seen one.
    pub(crate) id: Option<String>,
}

/// How often the service of the publish check has answered so about a message.
#[derive(Default)]
pub(crate) struct Verdicts {
    pub(crate) allowed: usize,
    pub(crate) denied: usize,
    pub(crate) failed: usize,
    /// Whether it replaces the payload when it allows it.
    pub(crate) is_replaced: bool,
}

/// A session as its device knows it: it begins with a CONNACK without Session Present, or after a restore.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) device: usize,
    /// From when on it certainly exists.
    pub(crate) began: At,
    pub(crate) ended: At,
    pub(crate) subscriptions: Vec<Subscription>,
    /// Without repeats that the device recognizes by their QoS 2 packet id.
    pub(crate) deliveries: Vec<Delivery>,
    /// Also those from before a restore.
    pub(crate) received: BTreeSet<MessageId>,
    pub(crate) notices: Vec<Notice>,
    pub(crate) replay_ends: Vec<ReplayEnd>,
    /// The queued messages that the API reports as lost, in a plan that [limits](crate::plan::QUEUE_LIMIT) them.
    pub(crate) lost: usize,
    /// Whether the API has `messages_lost` at the same time.
    pub(crate) has_loss: bool,
}

#[derive(Clone)]
pub(crate) struct Subscription {
    /// Without the prefix of a replay or a shared subscription.
    pub(crate) filter: String,
    pub(crate) kind: Kind,
    pub(crate) qos: u8,
    pub(crate) span: Span,
    /// The first later SUBSCRIBE or UNSUBSCRIBE of this filter.
    pub(crate) changed: At,
    /// The first later UNSUBSCRIBE of this filter, and the first later UNSUBACK.
    pub(crate) unsubscribed: Span,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    Plain,
    /// After this message, or from `all`.
    Replay(Option<MessageId>),
    Shared,
}

#[derive(Clone)]
pub(crate) struct Delivery {
    pub(crate) message: MessageId,
    pub(crate) topic: String,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
    pub(crate) dup: bool,
    pub(crate) at: At,
    /// An index into [`Record::connections`].
    pub(crate) connection: usize,
}

/// A message on `$from/gap`.
#[derive(Clone)]
pub(crate) struct Notice {
    pub(crate) filter: String,
    pub(crate) reason: String,
    pub(crate) at: At,
}

/// A message on `$from/live`.
#[derive(Clone)]
pub(crate) struct ReplayEnd {
    pub(crate) filter: String,
    pub(crate) is_from_all: bool,
    pub(crate) dup: bool,
    pub(crate) at: At,
    /// [`Session::received`] at that moment.
    pub(crate) received: BTreeSet<MessageId>,
}

pub(crate) struct Connection {
    pub(crate) device: usize,
    pub(crate) node: usize,
    pub(crate) clean_start: bool,
    /// From CONNECT to a successful CONNACK.
    pub(crate) span: Span,
    pub(crate) session_present: bool,
    /// Whether CONNACK had `magpie-lost`.
    pub(crate) reports_loss: bool,
    pub(crate) will: Option<MessageId>,
    pub(crate) ended: At,
    /// `None` if the device did not end it by choice.
    pub(crate) left: Option<Leave>,
    /// When the device saw the broker close it, if it was waiting for that after a DISCONNECT.
    pub(crate) closed: At,
}

/// A request that was refused as not authorized.
pub(crate) struct Refusal {
    pub(crate) device: usize,
    pub(crate) filter: String,
    pub(crate) right: Right,
    pub(crate) span: Span,
}

/// The sources of permissions. A device has a right unless one of its sources withholds it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    /// With the user, and what the ACL rule denies.
    Rule(usize, String, Right),
    /// With the user and the group.
    Membership(usize, usize),
    /// With the device.
    Token(usize),
}

/// Rights, each with its topic.
pub(crate) type Withheld = Vec<(String, Right)>;

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Erased {
    Topic(String),
    Message(MessageId),
    /// The user's sessions end too.
    User(usize),
}

/// All pages of a topic's history, or one page of a device.
pub(crate) struct HistoryRead {
    pub(crate) topic: String,
    pub(crate) device: Option<usize>,
    pub(crate) after: Option<MessageId>,
    pub(crate) span: Span,
    /// Oldest first.
    pub(crate) messages: Vec<MessageId>,
    pub(crate) is_partial: bool,
    pub(crate) has_gap: bool,
    pub(crate) complete_from_ms: u64,
    pub(crate) upto: Option<String>,
    /// The index of the read from whose `upto` it starts.
    pub(crate) resumes: Option<usize>,
    /// Set for the dump of one user.
    pub(crate) only_sender: Option<usize>,
    pub(crate) kinds: Kinds,
}

/// The filters of a read.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct Kinds {
    pub(crate) without_quiet: bool,
    /// The user property `magpie-mention` must name this user.
    pub(crate) mentioning: Option<usize>,
}

/// A device that a push event has named.
pub(crate) struct Push {
    pub(crate) device: usize,
    pub(crate) newest: MessageId,
    /// The topic's messages since the previous event.
    pub(crate) count: usize,
    /// The event's own id, which a redelivery repeats.
    pub(crate) event: String,
    pub(crate) at: At,
}

/// The kinds of faults that the checker tells apart.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Trouble {
    Isolated(usize),
    Frozen(usize),
    /// It must not affect what the nodes do for their clients.
    Outside,
    Other,
}

pub(crate) struct WrongClock {
    pub(crate) ahead_ms: i64,
    /// Whether a majority of the clocks is right.
    pub(crate) is_outvoted: bool,
    pub(crate) span: Span,
}

/// A stop of all nodes that begins a hold, which outlasts the run.
#[derive(Clone, Copy)]
pub(crate) struct LongStop {
    /// No node has started again before this moment.
    pub(crate) ended: At,
    /// The length of [`Record::sunk`] at that moment.
    pub(crate) sunk: usize,
}

pub(crate) struct Restore {
    /// From the start of the backup to the start of the new cluster.
    pub(crate) span: Span,
    /// Whether what happened in that time may be undone.
    pub(crate) is_lossy: bool,
}

#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct Violation {
    /// Names the guarantee. A shrunk plan must violate the same one.
    pub(crate) guarantee: String,
    pub(crate) detail: String,
}

impl Violation {
    pub(crate) fn new(guarantee: &str, detail: impl fmt::Display) -> Self {
        let (guarantee, detail) = (guarantee.to_owned(), detail.to_string());
        Self { guarantee, detail }
    }
}

impl Message {
    /// A message whose first attempt is about to be sent.
    pub(crate) fn new(topic: &str, qos: u8) -> Self {
        Self {
            topic: topic.to_owned(),
            qos,
            retain: false,
            expiry_s: None,
            is_quiet: false,
            amendment: None,
            schedule: None,
            is_by_backend: false,
            verdicts: Verdicts::default(),
            publisher: None,
            user: None,
            span: Span::begin(),
            attempts: 1,
            copies_max: 1,
            is_after_takeover: false,
            id: None,
        }
    }

    pub(crate) fn is_replicated(&self) -> bool {
        self.qos > 0 && self.topic != LIVE
    }

    /// After this moment no further copy of it can be stored. An earlier attempt may still be on its way when a retry is acknowledged.
    pub(crate) const fn settled(&self) -> At {
        match self.copies_max {
            1 => self.span.answered,
            _ => At::NEVER,
        }
    }
}

impl Session {
    pub(crate) fn new(device: usize) -> Self {
        Self {
            device,
            began: At::now(),
            ended: At::NEVER,
            subscriptions: Vec::new(),
            deliveries: Vec::new(),
            received: BTreeSet::new(),
            notices: Vec::new(),
            replay_ends: Vec::new(),
            lost: 0,
            has_loss: false,
        }
    }
}

/// These rights on a topic, and those that depend on them: reading history needs the right to subscribe.
pub(crate) fn withheld(topic: &str, rights: &[Right]) -> Withheld {
    let mut rights = rights.to_vec();
    rights.extend(rights.contains(&Right::Subscribe).then_some(Right::History));
    rights.extend(
        rights
            .contains(&Right::History)
            .then_some(Right::EarlierHistory),
    );
    rights.into_iter().map(|it| (topic.into(), it)).collect()
}

/// The members of a group, as the API has listed them.
pub(crate) struct MemberList {
    pub(crate) span: Span,
    pub(crate) group: usize,
    pub(crate) users: Vec<usize>,
    /// Set for the dump of one user.
    pub(crate) only_user: Option<usize>,
}

/// The rights that a user lacks without a membership.
pub(crate) fn outside(group: usize) -> Withheld {
    withheld(GROUPS[group].0, &[Right::Subscribe, Right::Publish])
}

impl Record {
    pub(crate) fn new(plan: Plan) -> Self {
        let memberships = (0..USERS).flat_map(|user| {
            let of = move |group| {
                (
                    Source::Membership(user, group),
                    Timeline::new(outside(group)),
                )
            };
            (0..GROUPS.len()).map(of)
        });
        Self {
            access: memberships.collect(),
            rule: Timeline::new(None),
            wrong_clocks: Vec::from_iter(plan.wrong_clock.map(|(_, ahead_ms)| WrongClock {
                ahead_ms,
                is_outvoted: true,
                span: Span {
                    sent: At::START,
                    answered: At::NEVER,
                },
            })),
            long_stop: None,
            lives: Vec::new(),
            plan,
            messages: Vec::new(),
            sessions: Vec::new(),
            connections: Vec::new(),
            refusals: Vec::new(),
            erasures: Vec::new(),
            reads: Vec::new(),
            pushes: Vec::new(),
            loss_events: Vec::new(),
            member_pushes: Vec::new(),
            push_events: Vec::new(),
            withdrawals: Vec::new(),
            member_lists: Vec::new(),
            marks: Vec::new(),
            views: Vec::new(),
            chat_notices: Vec::new(),
            caches: Vec::new(),
            silent_erasures: 0,
            seen_unchanged: BTreeSet::new(),
            sunk: Vec::new(),
            sunk_deletes: BTreeSet::new(),
            dead_letters: BTreeSet::new(),
            sensors: sensors::Fleet::default(),
            faults: Vec::new(),
            revocations: Vec::new(),
            restores: Vec::new(),
            violations: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, message: Message) -> MessageId {
        self.messages.push(message);
        MessageId(self.messages.len() - 1)
    }

    /// Begins or ends the life of a machine's process, if that has changed.
    pub(crate) fn note_life(&mut self, machine: usize, is_running: bool) {
        let mut lives = self.lives.iter_mut();
        match lives.rfind(|it| it.0 == machine && !it.1.is_answered()) {
            Some((_, life)) if !is_running => life.end(),
            None if is_running => self.lives.push((machine, Span::begin())),
            _ => {}
        }
    }

    pub(crate) fn message(&self, id: MessageId) -> &Message {
        &self.messages[id.0]
    }

    pub(crate) fn source(&mut self, source: Source) -> &mut Timeline<Withheld> {
        let timeline = self.access.entry(source);
        timeline.or_insert_with(|| Timeline::new(Vec::new()))
    }

    /// The message with this payload. A payload that nobody has published is a violation, unless it is the notice of an erasure.
    pub(crate) fn identify(&mut self, payload: &[u8]) -> Option<MessageId> {
        if payload.is_empty() && self.plan.announces_erasures {
            count("erasure: a notice");
            return None;
        }
        if payload.is_empty() && self.may_have_remains() {
            count("erasure: a blank delete or edit");
            return None;
        }
        let parts: Vec<_> = payload
            .splitn(2, |it| char::from(*it) == REPLACED)
            .collect();
        let id = MessageId::of_preview(payload).filter(|id| {
            id.0 < self.messages.len() && id.payload(self.plan.padding).as_bytes() == parts[0]
        });
        self.seen_unchanged.extend(id.filter(|_| parts.len() == 1));
        if id.is_none() {
            let detail = format_args!("nobody published {}", payload.escape_ascii());
            self.violate("only published messages arrive", detail);
        }
        id
    }

    /// The message that is `back` before a topic's newest, or else its oldest. Only those with one known id count.
    pub(crate) fn recent(&self, topic: &str, back: usize) -> Option<(MessageId, String)> {
        self.recent_of(topic, back, |_| true)
    }

    fn recent_of(
        &self,
        topic: &str,
        back: usize,
        is_chosen: impl Fn(&Message) -> bool,
    ) -> Option<(MessageId, String)> {
        let newest_first = self.messages.iter().enumerate().rev();
        let known = newest_first
            .filter(|(_, it)| it.topic == topic && it.settled() != At::NEVER && is_chosen(it))
            .filter_map(|(index, it)| Some((MessageId(index), it.id.clone()?)));
        known.take(back + 1).last()
    }

    /// The number of faults that may have had an effect since this moment.
    pub(crate) fn faults_since(&self, at: At) -> usize {
        const FORGOTTEN_AFTER_S: u32 = 20;
        let faults = self.faults.iter().filter(|it| it.0 != Trouble::Outside);
        faults
            .filter(|it| at < it.1.answered.plus_s(FORGOTTEN_AFTER_S))
            .count()
    }

    /// Whether a restore may have undone this request.
    pub(crate) fn may_be_undone(&self, span: Span) -> bool {
        let mut restores = self.restores.iter();
        restores.any(|it| it.is_lossy && it.span.overlaps(span))
    }

    /// Whether an erasure of its user may have ended a device's session between these moments.
    pub(crate) fn may_be_signed_out(&self, device: usize, sent: At, answered: At) -> bool {
        let user = self.plan.user(device).map(Erased::User);
        let mut erasures = self
            .erasures
            .iter()
            .filter(|it| Some(&it.0) == user.as_ref());
        erasures.any(|it| it.1.overlaps(Span { sent, answered }))
    }

    pub(crate) fn violate(&mut self, guarantee: &str, detail: impl fmt::Display) {
        self.violations.push(Violation::new(guarantee, detail));
    }

    /// The sources of a restore may have a session from before its will was due, and the will's partition from afterwards.
    pub(crate) fn repeat_wills(&mut self, restore: Span) {
        for connection in &self.connections {
            let Some(will) = connection.will else {
                continue;
            };
            let delay_s = self.plan.devices[connection.device]
                .will_delay_s
                .unwrap_or(0);
            if restore.sent < connection.ended.plus_s(delay_s + 1) {
                let copies_max = &mut self.messages[will.0].copies_max;
                *copies_max += usize::from(*copies_max > 0);
            }
        }
    }
}

//! Summarizes a range of a partition's messages by topic, for one round of push events.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use magpie_archive::history::History;
use magpie_archive::history::read::{HISTORY_LIMIT_MAX, HistorySelection};
use magpie_codec::{Message, QoS, Text, TopicFilter, TopicName};
use magpie_failpoint::Size;
use magpie_partitions::Later;
use magpie_partitions::index::PartitionIndex;
use magpie_state::partition::{NewestMessage, OpenRound};
use magpie_state::{ClientId, Erasures, PartitionId, Position, Publish, UserDigest};

use crate::proto::Recipient;

/// The size of one read from the topic index.
const READ_BYTES: Size<usize> = Size::new(1 << 20, "push step", 300);
/// A round ends early when its summaries take this much memory. The next round continues from there.
pub(super) const ROUND_BYTES_MAX: usize = 32 << 20;
/// The most users that one sender can mention in one chat and round. A round cannot tell members from
/// invented names, which would otherwise fill it and delay other chats. A limit for the whole chat
/// would let one member suppress the mentions of the others.
pub(super) const MENTIONED_MAX: usize = 10_000;
/// The memory of one mentioned user, of one sender's count, or of one listed sender.
const MENTION_BYTES: usize = 64;
/// The most senders that an event lists, and the most bytes of their names.
pub(super) const SENDERS_MAX: usize = 32;
const SENDER_NAMES_BYTES_MAX: usize = 4 << 10;

/// The new messages of one topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) newest: NewestMessage,
    /// The recipients are the members of a chat, and not sessions.
    pub(super) by_membership: bool,
    /// One event stands for all those members, and only the mentioned ones are named.
    pub(super) is_broadcast: bool,
    /// The first message of the round.
    pub(super) oldest: Position,
    /// The number of messages in the round.
    pub(super) count: u64,
    pub(super) senders: Senders,
    /// When all those messages have expired; `None` if one never does.
    pub(super) all_expire_ms: Option<u64>,
    /// The other fields describe the newest message.
    pub(super) published_ms: u64,
    pub(super) expires_ms: Option<u64>,
    pub(super) sender: Option<Text>,
    pub(super) payload_bytes: usize,
    /// The start of the payload; `None` if previews are off.
    pub(super) preview: Option<Bytes>,
    /// In a chat: the summary up to the newest message of another sender. It counts for the sender of the newest one.
    pub(super) for_sender: Option<Box<Self>>,
    /// In a chat: for each mentioned user, the summary up to the newest mention.
    pub(super) mentions: BTreeMap<Box<str>, Arc<Self>>,
}

/// The senders of a topic's new messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Senders {
    /// The newest message of each, oldest first.
    pub(super) newest: Vec<(Text, Position)>,
    /// A message has no sender, or one beyond the limits.
    pub(super) has_more: bool,
}

impl Senders {
    fn add(&mut self, sender: Option<&Text>, position: Position) {
        let Some(sender) = sender else {
            self.has_more = true;
            return;
        };
        self.newest.retain(|it| it.0 != *sender);
        self.newest.push((sender.clone(), position));
        while self.newest.len() > SENDERS_MAX || self.name_bytes() > SENDER_NAMES_BYTES_MAX {
            self.newest.remove(0);
            self.has_more = true;
        }
    }

    fn name_bytes(&self) -> usize {
        self.newest.iter().map(|it| it.0.len()).sum()
    }
}

impl Summary {
    /// Leaves out the summaries of the mentions, which users share.
    fn memory(&self) -> usize {
        let NewestMessage {
            topic, publisher, ..
        } = &self.newest;
        let sender = self.sender.as_ref().map_or(0, |it| it.len());
        let preview = self.preview.as_ref().map_or(0, Bytes::len);
        let earlier = self.for_sender.as_deref().map_or(0, Self::memory);
        2 * size_of::<Self>()
            + topic.as_str().len()
            + publisher.0.len()
            + sender
            + preview
            + earlier
            + self.senders.newest.len() * MENTION_BYTES
            + self.senders.name_bytes()
            + self.mentions.len() * MENTION_BYTES
    }

    /// Whether a message of this topic is erased.
    pub(super) fn is_hidden(
        &self,
        erasures: &Erasures,
        sender: Option<&Text>,
        at: Position,
    ) -> bool {
        let sender = sender.map_or("", Text::as_str);
        erasures.hides_original(self.newest.topic.as_str().as_bytes(), sender.as_bytes(), at)
    }

    /// Whether the newest message, or that of a listed sender, is erased.
    pub(super) fn is_outdated(&self, erasures: &Erasures) -> bool {
        let mut senders = self.senders.newest.iter();
        self.is_hidden(erasures, self.sender.as_ref(), self.newest.position)
            || senders.any(|(sender, at)| self.is_hidden(erasures, Some(sender), *at))
    }

    /// The newest message that mentions this member, unless the member has read it.
    pub(super) fn mention_of(&self, member: &Recipient) -> Option<&Self> {
        let mention: &Self = self.mentions.get(member.client.as_str())?;
        (mention.newest.position.0 > member.read).then_some(mention)
    }

    /// The summary that an event for this client or user describes.
    pub(super) fn seen_by(&self, recipient: &Recipient) -> &Self {
        if self.is_broadcast {
            return self;
        }
        if recipient.is_muted
            && let Some(mention) = self.mention_of(recipient)
        {
            magpie_failpoint::case!("a mention pushes through a mute");
            return mention;
        }
        let is_sender = self.sender.as_deref() == Some(recipient.client.as_str());
        self.for_sender
            .as_deref()
            .filter(|_| is_sender)
            .unwrap_or(self)
    }
}

pub(super) struct Round {
    /// [`ROUND_BYTES_MAX`], or less on a node with little memory.
    pub(super) bytes_max: usize,
    /// Whether quiet messages cause no events.
    pub(super) skips_quiet: bool,
    /// The topics whose recipients are members.
    pub(super) member_filters: Vec<TopicFilter>,
    /// Those among them that get broadcasts.
    pub(super) broadcast_filters: Vec<TopicFilter>,
    /// The messages of those topics were read from history up to here.
    history_upto: Position,
    topics: BTreeMap<TopicName, Summary>,
    /// The number of users that each sender has added to the mentions of a chat.
    mentioned_by: BTreeMap<(TopicName, Option<UserDigest>), usize>,
    preview_bytes: usize,
    /// An earlier attempt has fixed the round's range, so it must not end early.
    is_resumed: bool,
    memory: usize,
    oldest_ms: u64,
}

impl Round {
    pub(super) const fn new(preview_bytes: usize, is_resumed: bool) -> Self {
        Self {
            bytes_max: ROUND_BYTES_MAX,
            skips_quiet: false,
            member_filters: Vec::new(),
            broadcast_filters: Vec::new(),
            history_upto: Position::START,
            topics: BTreeMap::new(),
            mentioned_by: BTreeMap::new(),
            preview_bytes,
            is_resumed,
            memory: 0,
            oldest_ms: u64::MAX,
        }
    }

    /// Adds the messages of the member filters in `(after, upto]`, which the log may no longer have.
    /// The erasures up to the log index `applied` count.
    pub(super) async fn read_history(
        &mut self,
        history: &History,
        (partition, applied): (PartitionId, u64),
        after: Position,
        upto: Position,
        now: Later,
    ) -> Option<()> {
        let filters = if after < upto {
            self.member_filters.clone()
        } else {
            Vec::new()
        };
        for (at, filter) in filters.iter().enumerate() {
            let mut selection = HistorySelection {
                above: after,
                upto,
                ..HistorySelection::new(filter.clone(), HISTORY_LIMIT_MAX)
            };
            loop {
                let pages = history
                    .read_at(partition, applied, std::slice::from_ref(&selection))
                    .await;
                let page = pages.ok()?.pop()?;
                for stored in page.messages {
                    let mut earlier = filters[..at].iter();
                    if stored.qos > QoS::AtMostOnce
                        && !earlier.any(|it| it.matches(&stored.message.topic))
                    {
                        let publish = Publish {
                            published_ms: stored.published_ms,
                            ..Publish::from_broker(stored.message)
                        };
                        self.add(stored.position, &publish, now);
                    }
                }
                selection.after = page.next;
                if selection.after.is_none() {
                    break;
                }
            }
        }
        self.history_upto = if filters.is_empty() {
            Position::START
        } else {
            upto
        };
        Some(())
    }

    /// Adds the matching messages in `(after, upto]`, and returns the end of the round. Returns `None` if the log cannot be read.
    pub(super) async fn read(
        &mut self,
        index: &PartitionIndex,
        filters: &[TopicFilter],
        mut after: Position,
        upto: Position,
        now: Later,
    ) -> Option<Position> {
        while after < upto {
            let fetched = index.fetch(filters, after, READ_BYTES.get()).await.ok()?;
            for message in fetched.records.publishes() {
                let (position, publish) = message.ok()?;
                if position > upto {
                    break;
                }
                if !self.has_from_history(position, &publish.message.topic) {
                    self.add(position, &publish, now);
                }
                if self.is_full() && position >= self.history_upto {
                    return Some(position);
                }
            }
            if fetched.upto <= after {
                return None;
            }
            after = fetched.upto;
            tokio::task::yield_now().await;
        }
        Some(upto)
    }

    /// A chat without a history rule has only what the topic index keeps.
    fn has_from_history(&self, position: Position, topic: &TopicName) -> bool {
        let known = || {
            self.topics
                .get(topic)
                .is_some_and(|it| it.by_membership && it.newest.position >= position)
        };
        position <= self.history_upto && known()
    }

    /// Adds the next message, unless it is quiet, an edit or a delete, or has expired. Copies what it keeps, so that the buffer of the read is freed.
    pub(super) fn add(&mut self, position: Position, publish: &Publish, now: Later) {
        let is_quiet = self.skips_quiet
            && publish
                .message
                .properties
                .as_ref()
                .is_some_and(|it| it.is_quiet());
        if is_quiet || publish.message.amendment().is_some() || now.has_passed(publish.expires_ms())
        {
            return;
        }
        let topic = &publish.message.topic;
        let payload = &publish.message.payload;
        let mut mentions = BTreeMap::new();
        let mut senders = Senders::default();
        let mut all_expire_ms = publish.expires_ms();
        let mut oldest = position;
        let (topic, count, by_others, for_sender) = match self.topics.remove(topic) {
            None => (topic.compact(), 0, Position::START, None),
            Some(mut before) => {
                self.memory -= before.memory();
                mentions = std::mem::take(&mut before.mentions);
                senders = before.senders.clone();
                oldest = before.oldest;
                let by_others = if before.newest.publisher == publish.client {
                    before.newest.by_others
                } else {
                    before.newest.position
                };
                let both = all_expire_ms.zip(before.all_expire_ms);
                all_expire_ms = both.map(|(a, b)| a.max(b));
                let topic = before.newest.topic.clone();
                let count = before.count;
                let earlier = before.for_sender.take();
                let for_sender = if before.by_membership && before.sender != publish.message.sender
                {
                    Some(Box::new(before))
                } else {
                    earlier
                };
                (topic, count, by_others, for_sender)
            }
        };
        let start = &payload[..payload.len().min(self.preview_bytes)];
        let sender = publish.message.sender.as_ref().map(Text::compact);
        senders.add(sender.as_ref(), position);
        let mut summary = Summary {
            newest: NewestMessage {
                topic: topic.clone(),
                position,
                publisher: ClientId(publish.client.0.compact()),
                by_others,
            },
            by_membership: self.member_filters.iter().any(|it| it.matches(&topic)),
            is_broadcast: self.broadcast_filters.iter().any(|it| it.matches(&topic)),
            oldest,
            count: count + 1,
            senders,
            all_expire_ms,
            published_ms: publish.published_ms,
            expires_ms: publish.expires_ms(),
            sender,
            payload_bytes: payload.len(),
            preview: (self.preview_bytes > 0).then(|| Bytes::copy_from_slice(start)),
            for_sender: None,
            mentions: BTreeMap::new(),
        };
        if summary.by_membership {
            self.add_mentions(&mut mentions, &summary, &publish.message);
        }
        summary.mentions = mentions;
        summary.for_sender = for_sender;
        self.memory += summary.memory();
        self.oldest_ms = self.oldest_ms.min(publish.published_ms);
        self.topics.insert(topic, summary);
    }

    /// Makes `summary` the newest mention of the users that its message names.
    fn add_mentions(
        &mut self,
        mentions: &mut BTreeMap<Box<str>, Arc<Summary>>,
        summary: &Summary,
        message: &Message,
    ) {
        let mut shared = None;
        let users = message.properties.iter().flat_map(|it| it.mentions());
        for user in users.filter(|it| message.sender.as_ref() != Some(*it)) {
            if !mentions.contains_key(user.as_str()) && !self.admit_mention(summary, user) {
                magpie_metrics::PUSH_MENTIONS_DROPPED_TOTAL.increment(1);
                continue;
            }
            let shared = shared.get_or_insert_with(|| {
                self.memory += summary.memory();
                Arc::new(summary.clone())
            });
            let replaced = mentions.insert(user.as_str().into(), Arc::clone(shared));
            self.memory -= replaced
                .and_then(Arc::into_inner)
                .map_or(0, |it| it.memory());
        }
    }

    /// Counts a newly mentioned user against the limit of the summary's sender, unless that is reached.
    /// A long name counts as several.
    fn admit_mention(&mut self, summary: &Summary, name: &str) -> bool {
        let sender = summary.sender.as_deref().map(UserDigest::of);
        let key = (summary.newest.topic.clone(), sender);
        let count = self.mentioned_by.entry(key).or_insert_with(|| {
            self.memory += MENTION_BYTES;
            0
        });
        let weight = 1 + name.len() / MENTION_BYTES;
        if *count + weight > MENTIONED_MAX {
            return false;
        }
        *count += weight;
        self.memory += name.len();
        true
    }

    pub(super) const fn is_full(&self) -> bool {
        !self.is_resumed && self.memory >= self.bytes_max
    }

    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// When the round's oldest message was published, in Unix milliseconds.
    pub(super) const fn oldest_ms(&self) -> u64 {
        self.oldest_ms
    }

    /// The topics that still need events, in order, and the last client that is done for the first of them.
    ///
    /// A resumed round may lack messages that have expired or were acknowledged since. The order by name does not depend on those.
    pub(super) fn remaining(mut self, open: Option<&OpenRound>) -> (Vec<Summary>, String) {
        let mut after = String::new();
        if let Some(open) = open {
            self.topics = self.topics.split_off(&open.topic);
            if self.topics.contains_key(&open.topic) {
                after = open.client.to_string();
            }
        }
        (self.topics.into_values().collect(), after)
    }
}

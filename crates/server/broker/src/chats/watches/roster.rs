//! The members of one watched chat that show receipts, and the notices of their changes. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magpie_cluster::{ActivityKind, ChatActivity, Cluster};
use magpie_codec::{IdScheme, Message, MessageId, Text, TopicName};
use magpie_state::{PartitionId, Position, TopicMembership, VisibleHistory};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::broadcast;
use tokio::time::Instant;

use super::member_rate::MemberRate;
use crate::chats::request::notice;
use crate::limits::token_bucket::TokenBucket;

/// The roster covers this many of a chat's memberships, the first by name.
pub(super) const MEMBERS_MAX: u32 = 1000;
/// The most notices a second, apart from typing, which has a rate of its own and is dropped beyond it.
const NOTICES_PER_S: u64 = 200;
const TYPING_PER_S: u64 = 20;
/// The notices of `delivered` have their own rate too. Beyond it, they wait, and only a member's newest is sent.
const DELIVERED_PER_S: u64 = 100;
/// One member's part of those rates. Its further markers are deferred.
const MEMBER_MARKERS_PER_S: u64 = 20;
const MEMBER_TYPING_PER_S: u64 = 5;
/// New watches wait this long after a chat has exceeded its rate.
const PAUSE: Duration = Duration::from_secs(2);
/// The most batches by which a watcher may fall behind.
const BATCHES_MAX: usize = 32;

/// Notices, each with the user who is typing, if that is what it says.
pub(crate) type Batch = Arc<[(Message, Option<Text>)]>;
pub(crate) type Notices = broadcast::Receiver<Batch>;

/// The answer to a watch.
#[derive(Serialize)]
pub(crate) struct Members {
    pub(crate) members: Vec<Value>,
    /// Further members are not listed.
    pub(crate) more: bool,
}

pub(super) struct Roster {
    topic: TopicName,
    partition: PartitionId,
    scheme: IdScheme,
    pub(super) shows_presence: bool,
    members: BTreeMap<Text, Member>,
    /// The last name that it covers, if the chat has more members.
    last: Option<Text>,
    watchers: broadcast::Sender<Batch>,
    rate: TokenBucket,
    typing_rate: TokenBucket,
    delivered_rate: TokenBucket,
    /// The members whose `delivered` awaits its notice.
    untold: BTreeSet<Text>,
    typists: MemberRate,
    readers: MemberRate,
    /// The newest marker of each member that has exceeded its rate.
    deferred: BTreeMap<Text, Position>,
    pub(super) paused_until: Instant,
    /// Whether a task is about to read the members.
    pub(super) is_outdated: bool,
}

#[derive(Clone, Copy)]
struct Member {
    joined: Position,
    /// Whether it may read the messages before its join.
    has_all_history: bool,
    /// [`Position::START`] before the first marker.
    read: Position,
    /// It counts only while it exceeds `read`.
    delivered: Position,
    online: Option<bool>,
}

/// The name of a notice, its user, and its other fields.
type Change = (&'static str, Text, Value);

impl Roster {
    pub(super) fn new(cluster: &Cluster, topic: &TopicName) -> Self {
        let now = Instant::now();
        Self {
            topic: topic.clone(),
            partition: cluster.partition_of(topic),
            scheme: cluster.id_scheme(),
            shows_presence: cluster.memberships.notices.shows_presence(),
            members: BTreeMap::new(),
            last: None,
            watchers: broadcast::Sender::new(BATCHES_MAX),
            rate: TokenBucket::new(NOTICES_PER_S, now.into_std()),
            typing_rate: TokenBucket::new(TYPING_PER_S, now.into_std()),
            delivered_rate: TokenBucket::new(DELIVERED_PER_S, now.into_std()),
            untold: BTreeSet::new(),
            typists: MemberRate::new(MEMBER_TYPING_PER_S, now),
            readers: MemberRate::new(MEMBER_MARKERS_PER_S, now),
            deferred: BTreeMap::new(),
            paused_until: now,
            is_outdated: false,
        }
    }

    pub(super) fn watch(&self) -> (Members, Notices) {
        let row = |(user, member): (&Text, &Member)| {
            let mut row = self.describe(member);
            row["user"] = user.as_str().into();
            row
        };
        let members = Members {
            members: self.members.iter().map(row).collect(),
            more: self.last.is_some(),
        };
        (members, self.watchers.subscribe())
    }

    pub(super) fn is_watched(&self) -> bool {
        self.watchers.receiver_count() > 0
    }

    pub(super) fn end_watches(&mut self) {
        self.watchers = broadcast::Sender::new(BATCHES_MAX);
    }

    pub(super) fn users(&self) -> Vec<Text> {
        self.members.keys().cloned().collect()
    }

    /// The users that [`replace`](Self::replace) would add.
    pub(super) fn new_users(&self, memberships: &[TopicMembership]) -> Vec<Text> {
        let new = memberships
            .iter()
            .filter(|it| it.options.receipts && !self.members.contains_key(&it.user));
        new.map(|it| it.user.clone()).collect()
    }

    /// Returns whether the members must be read again.
    pub(super) fn handle(&mut self, all: Vec<ChatActivity>) -> bool {
        let (mut changes, mut is_outdated) = (Vec::new(), false);
        let now = Instant::now();
        for ChatActivity { user, kind, .. } in all {
            let is_covered = self.last.as_ref().is_none_or(|last| user <= *last);
            match (kind, self.members.get_mut(&user)) {
                (ActivityKind::Typing, _) => {
                    let is_allowed = self.typists.admit(&user, now)
                        && self.typing_rate.try_take(1, now.into_std());
                    changes.extend(is_allowed.then(|| ("typing", user, json!({}))));
                }
                (ActivityKind::Membership, _) => is_outdated |= is_covered,
                // It has overtaken the read that finds its member.
                (ActivityKind::Read(_) | ActivityKind::Delivered(_), None) if is_covered => {
                    is_outdated = true
                }
                (ActivityKind::Delivered(upto), Some(member)) if upto > member.delivered => {
                    member.delivered = upto;
                    self.untold.insert(user);
                }
                (ActivityKind::Delivered(_), _) => {}
                (ActivityKind::Read(read), Some(member)) if read <= member.read => {}
                (ActivityKind::Read(read), _) if !self.readers.admit(&user, now) => {
                    let newest = self.deferred.entry(user).or_default();
                    *newest = read.max(*newest);
                }
                (ActivityKind::Read(read), member) => {
                    self.deferred.retain(|of, at| *of != user || *at > read);
                    member.into_iter().for_each(|it| it.read = read);
                    changes.push(("member_read", user, json!({"read": self.id(read)})));
                }
            }
        }
        self.send(changes);
        is_outdated
    }

    /// The markers that must be [handled](Self::handle) again.
    pub(super) fn take_deferred(&mut self) -> Vec<ChatActivity> {
        let deferred = std::mem::take(&mut self.deferred).into_iter();
        let activity = deferred.map(|(user, read)| ChatActivity {
            user,
            chat: self.topic.clone(),
            kind: ActivityKind::Read(read),
        });
        activity.collect()
    }

    /// Takes the result of a read, and the presence of its [new users](Self::new_users).
    pub(super) fn replace(
        &mut self,
        mut memberships: Vec<TopicMembership>,
        online: &BTreeMap<Text, Option<bool>>,
    ) {
        let has_more = memberships.len() > MEMBERS_MAX as usize;
        // Only the answer to a new watch can say that some members are no longer covered.
        if has_more && self.last.is_none() {
            self.end_watches();
        }
        memberships.truncate(MEMBERS_MAX as usize);
        let last = memberships.last().filter(|_| has_more);
        let last_before = std::mem::replace(&mut self.last, last.map(|it| it.user.compact()));
        let (mut before, mut changes) = (std::mem::take(&mut self.members), Vec::new());
        for membership in memberships.iter().filter(|it| it.options.receipts) {
            let (user, known) = (membership.user.compact(), before.remove(&membership.user));
            let mut member = Member {
                joined: membership.joined(),
                has_all_history: membership.options.history == VisibleHistory::All,
                read: membership.read_receipt(),
                delivered: membership.delivery_receipt(),
                online: known.map_or_else(|| *online.get(&user)?, |it| it.online),
            };
            magpie_failpoint::case!(
                "a watch has missed a marker",
                known.is_some_and(|it| it.read < member.read)
            );
            let known = known.filter(|it| {
                (it.joined, it.has_all_history) == (member.joined, member.has_all_history)
            });
            match known {
                Some(known) if known.delivered >= member.delivered => {
                    member.delivered = known.delivered
                }
                Some(_) => drop(self.untold.insert(user.clone())),
                None => {}
            }
            match known {
                // A leave has moved the last name beyond this member, which may have joined long ago.
                None if last_before.as_ref().is_some_and(|last| user > *last) => {}
                None => changes.push(("member_joined", user.clone(), self.describe(&member))),
                Some(known) if known.read >= member.read => member.read = known.read,
                Some(_) => changes.push((
                    "member_read",
                    user.clone(),
                    json!({"read": self.id(member.read)}),
                )),
            }
            self.members.insert(user, member);
        }
        // Others have only moved beyond the last name.
        let left = before
            .into_keys()
            .filter(|user| self.last.as_ref().is_none_or(|last| user <= last));
        changes.extend(left.map(|user| ("member_left", user, json!({}))));
        self.send(changes);
    }

    pub(super) fn set_presence(&mut self, online: &BTreeMap<Text, Option<bool>>) {
        let mut changes = Vec::new();
        for (user, member) in &mut self.members {
            if let Some(now) = online.get(user).filter(|it| **it != member.online) {
                member.online = *now;
                changes.push(("presence", user.clone(), json!({"online": now})));
            }
        }
        self.send(changes);
    }

    fn describe(&self, member: &Member) -> Value {
        let read = (member.read > Position::START).then(|| self.id(member.read));
        let mut row = json!({"joined": self.id(member.joined), "read": read});
        if member.delivered > member.read {
            row["delivered"] = self.id(member.delivered).into();
        }
        if member.has_all_history {
            row["all_history"] = true.into();
        }
        if self.shows_presence {
            row["online"] = json!(member.online);
        }
        row
    }

    fn id(&self, position: Position) -> String {
        MessageId::new(self.partition.0, position.0, self.scheme).to_string()
    }

    /// Adds the waiting notices of `delivered` that their rate allows. Each poll of presence continues with the others.
    fn add_deliveries(&mut self, changes: &mut Vec<Change>, now: Instant) {
        while let Some(user) = self.untold.pop_first() {
            let member = self.members.get(&user).filter(|it| it.delivered > it.read);
            let Some(delivered) = member.map(|it| it.delivered) else {
                continue;
            };
            if !self.delivered_rate.try_take(1, now.into_std()) {
                self.untold.insert(user);
                break;
            }
            changes.push((
                "member_delivered",
                user,
                json!({"delivered": self.id(delivered)}),
            ));
        }
    }

    /// Beyond the chat's rate, it ends the watches instead. Their clients then get one list of members.
    fn send(&mut self, mut changes: Vec<Change>) {
        let count = changes.iter().filter(|it| it.0 != "typing").count();
        let now = Instant::now();
        self.add_deliveries(&mut changes, now);
        if changes.is_empty() || !self.is_watched() {
            return;
        }
        if !self.rate.try_take(count as u64, now.into_std()) {
            self.paused_until = now + PAUSE;
            return self.end_watches();
        }
        let encode = |(event, user, mut body): Change| {
            (body["event"], body["topic"], body["user"]) = (
                event.into(),
                self.topic.as_str().into(),
                user.as_str().into(),
            );
            Some((
                notice(self.topic.as_str(), &body)?,
                (event == "typing").then_some(user),
            ))
        };
        // The last watcher may have left meanwhile.
        let _ = self
            .watchers
            .send(changes.into_iter().filter_map(encode).collect());
    }
}

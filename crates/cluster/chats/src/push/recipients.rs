//! Queries the partitions of sessions or members for the recipients that a push event names, one page at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use magpie_access::{Policy, Subject};
use magpie_codec::{Text, TopicName};
use magpie_failpoint::Size;
use magpie_partitions::Partitions;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{partition_id, replica, unavailable};
use magpie_partitions::replica_task::Partition;
use magpie_state::partition::{NewestMessage, PartitionState, Recipient};
use magpie_state::{Basis, ClientId, PartitionId, Position, partition_of};
use tonic::Status;

use super::round::Summary;
use super::sent::Name;
use crate::proto;

/// The most messages in one query, and the size of their names at which it ends.
const MESSAGES_MAX: Size<usize> = Size::new(1024, "push step", 1);
const QUERY_BYTES: usize = 256 << 10;
/// The size of a page, which the session partitions share, and the least share of one partition.
const PAGE_BYTES: u32 = 1 << 20;
const REPLY_BYTES_MIN: u32 = 8 << 10;
/// The size that a recipient counts for, without its names.
const RECIPIENT_BYTES: usize = 32;
/// The timeout of one query.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// A place in the order of recipients: after `client`, among those of the message with this index.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) message: usize,
    pub(super) client: String,
}

impl Place {
    pub(super) fn after(recipient: &proto::Recipient) -> Self {
        Self {
            message: recipient.message as usize,
            client: recipient.client.clone(),
        }
    }
}

/// All recipients up to a place, ordered by message and then by client id.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) recipients: Vec<proto::Recipient>,
    pub(super) next: Place,
    /// Whether it begins after some recipients of the first message.
    pub(super) is_continued: bool,
}

impl Page {
    /// Merges the replies to a query for so many `messages`. Returns `None` if a reply is pending or invalid.
    pub(super) fn merge(replies: Vec<proto::RecipientsReply>, messages: usize) -> Option<Self> {
        let mut next = Place {
            message: messages,
            client: String::new(),
        };
        let mut recipients = Vec::new();
        for reply in replies {
            let is_valid = |it: &proto::Recipient| (it.message as usize) < messages;
            if reply.is_pending || !reply.recipients.iter().all(is_valid) {
                return None;
            }
            if reply.is_truncated {
                next = next.min(Place::after(reply.recipients.last()?));
            }
            recipients.extend(reply.recipients);
        }
        recipients.retain(|it| (it.message as usize, &it.client) <= (next.message, &next.client));
        recipients.sort_unstable_by(|a, b| (a.message, &a.client).cmp(&(b.message, &b.client)));
        Some(Self {
            recipients,
            next,
            is_continued: false,
        })
    }

    /// The indexes of the broadcasts that begin on this page.
    pub(super) fn broadcasts(&self, summaries: &[Summary]) -> impl Iterator<Item = usize> {
        let end = self.next.message + usize::from(!self.next.client.is_empty());
        (usize::from(self.is_continued)..end).filter(|at| summaries[*at].is_broadcast)
    }

    /// Removes the members who have muted their chat or get a broadcast, unless they have an unread mention.
    pub(super) fn retain_notified(&mut self, summaries: &[Summary]) {
        self.recipients.retain(|it| {
            let summary = &summaries[it.message as usize];
            !(it.is_muted || summary.is_broadcast) || summary.mention_of(it).is_some()
        });
    }

    /// Removes the clients that would not receive the message if they connected now.
    pub(super) fn retain_permitted(&mut self, policy: &Policy, now_ms: u64) {
        self.recipients.retain(|it| may_read(policy, it, now_ms));
    }
}

pub(super) fn name_of(recipient: &proto::Recipient) -> Name {
    let user = recipient.user.as_ref().filter(|_| !recipient.is_member);
    (recipient.client.clone(), user.cloned())
}

/// The rules in a client's token are unknown here. They allowed the subscription when it was made, so only the cluster's rules can forbid it.
fn may_read(policy: &Policy, recipient: &proto::Recipient, now_ms: u64) -> bool {
    let client = if recipient.is_member {
        ""
    } else {
        &recipient.client
    };
    let user = recipient.user.as_deref();
    let (Ok(client_id), Ok(username)) =
        (Text::try_from(client), user.map(Text::try_from).transpose())
    else {
        return false;
    };
    let account = user.and_then(|name| policy.user(name));
    let subject = Subject {
        username,
        is_superuser: account.is_some_and(|it| it.is_superuser),
        ..Subject::anonymous(client_id)
    };
    let by_acl = |filter: &String| !policy.never_lets_subscribe(&subject, filter);
    let by_membership = |filter: &String| !policy.hides(&subject, filter);
    policy.name_ban(client, user, now_ms).is_none()
        && (recipient.filters.iter().any(by_acl)
            || recipient.membership_filters.iter().any(by_membership))
}

/// Reads the next page for `summaries`, from the client after `after`. Returns `None` if the query must be repeated: a partition did not
/// respond, or the caller `may_wait` and a partition expects a progress report.
pub(super) async fn ask(
    partitions: &Partitions,
    source: (PartitionId, &Partition),
    summaries: &[Summary],
    after: &str,
    may_wait: bool,
) -> Option<Page> {
    let mut messages = Vec::new();
    let mut bytes = 0;
    let mut cut = None;
    for Summary {
        newest,
        by_membership,
        is_broadcast,
        sender,
        for_sender,
        mentions,
        ..
    } in summaries.iter().take(MESSAGES_MAX.get())
    {
        let from = if messages.is_empty() { after } else { "" };
        let mentioned = mentions.range::<str, _>((Bound::Excluded(from), Bound::Unbounded));
        let mut only_users = Vec::new();
        for (user, _) in mentioned.take_while(|_| *is_broadcast) {
            if bytes >= QUERY_BYTES {
                let last = only_users.last().cloned();
                cut = last.map(|client| Place {
                    message: messages.len(),
                    client,
                });
                break;
            }
            bytes += user.len() + RECIPIENT_BYTES;
            only_users.push(user.to_string());
        }
        let message = proto::NewestMessage {
            topic: newest.topic.as_str().to_owned(),
            position: newest.position.0,
            publisher: if *by_membership {
                sender.as_deref().unwrap_or_default().to_owned()
            } else {
                newest.publisher.to_string()
            },
            by_membership: *by_membership,
            wants_markers: !mentions.is_empty(),
            by_others: newest.by_others.0,
            by_other_senders: for_sender.as_ref().map_or(0, |it| it.newest.position.0),
            only_users,
        };
        messages.push((message, *is_broadcast));
        bytes += newest.topic.as_str().len() + newest.publisher.0.len();
        if bytes >= QUERY_BYTES {
            break;
        }
    }
    let mut page = ask_about(partitions, source, messages, after, may_wait).await?;
    if let Some(cut) = cut.filter(|it| *it < page.next) {
        page.recipients.retain(|it| Place::after(it) <= cut);
        page.next = cut;
    }
    page.is_continued = !after.is_empty();
    Some(page)
}

/// As [`ask`], for all members or sessions of a topic, whatever they have read or muted.
pub(super) async fn ask_all(
    partitions: &Partitions,
    source: (PartitionId, &Partition),
    topic: &TopicName,
    by_membership: bool,
    after: &str,
) -> Option<Page> {
    // No recipient has read or acknowledged a message at the last position.
    let message = proto::NewestMessage {
        topic: topic.as_str().to_owned(),
        position: u64::MAX,
        by_membership,
        wants_markers: true,
        ..Default::default()
    };
    ask_about(partitions, source, vec![(message, false)], after, false).await
}

/// Each message comes with whether it is a broadcast, which concerns only the partitions of its `only_users`.
async fn ask_about(
    partitions: &Partitions,
    (partition, group): (PartitionId, &Partition),
    messages: Vec<(proto::NewestMessage, bool)>,
    after: &str,
    may_wait: bool,
) -> Option<Page> {
    // The indexes of the messages that each partition is asked about.
    let mut asked = BTreeMap::<PartitionId, Vec<u32>>::new();
    group.with_state(|state| {
        for (at, (message, is_broadcast)) in (0..).zip(&messages) {
            let known = if *is_broadcast {
                let homes = message
                    .only_users
                    .iter()
                    .map(|it| partition_of(it, partitions.count()));
                Some(Vec::from_iter(BTreeSet::from_iter(homes)))
            } else {
                let known = || state.memberships().recipient_partitions(&message.topic);
                message.by_membership.then(known).flatten()
            };
            for target in known.unwrap_or_else(|| partitions.all().collect()) {
                asked.entry(target).or_default().push(at);
            }
        }
    });
    let bytes_max = (PAGE_BYTES / asked.len().max(1) as u32).max(REPLY_BYTES_MIN);
    let replies = asked.into_iter().map(async |(target, indexes)| {
        let request = proto::RecipientsRequest {
            sessions: u32::from(target.0),
            partition: u32::from(partition.0),
            messages: indexes
                .iter()
                .map(|at| messages[*at as usize].0.clone())
                .collect(),
            after: if indexes[0] == 0 { after } else { "" }.to_owned(),
            bytes_max,
            may_wait,
        };
        let mut reply = partitions
            .calls
            .leader(target, request, ANSWER_WITHIN)
            .await
            .ok()?;
        for recipient in &mut reply.recipients {
            recipient.message = *indexes.get(recipient.message as usize)?;
        }
        Some(reply)
    });
    let replies = futures::future::join_all(Vec::from_iter(replies)).await;
    Page::merge(replies.into_iter().collect::<Option<_>>()?, messages.len())
}

/// Serves the query for the sessions of a partition that this node leads. The read is linearizable, so a new leader does not overlook
/// subscriptions or acknowledgements that it has yet to apply.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::RecipientsRequest,
) -> Result<proto::RecipientsReply, Status> {
    let partition = partition_id(request.partition)?;
    if request.messages.len() > MESSAGES_MAX.get() {
        return Err(Status::invalid_argument("too many messages"));
    }
    let group = replica(groups, partition_id(request.sessions)?)?;
    group.catch_up().await.map_err(unavailable)?;
    let mut reply = proto::RecipientsReply::default();
    let mut bytes_left = request.bytes_max.min(PAGE_BYTES) as usize;
    let mut after = request.after.as_str();
    let now_ms = groups.clock().now_ms();
    for (message, mut newest) in (0..).zip(request.messages) {
        let only_users = std::mem::take(&mut newest.only_users);
        let by_membership = newest.by_membership;
        let wants_markers = newest.wants_markers;
        let newest = decode(newest).ok_or_else(|| Status::invalid_argument("invalid name"))?;
        // This many recipients always fill the reply.
        let limit = bytes_left / RECIPIENT_BYTES + 1;
        // Releases the state lock between topics, because a topic with many sessions is slow to check.
        let found = group.with_state(|state: &PartitionState| {
            if by_membership {
                let newest = (partition, &newest);
                return Some(members(
                    state,
                    message,
                    newest,
                    (after, &only_users),
                    limit,
                    wants_markers,
                    now_ms,
                ));
            }
            let is_pending = request.may_wait
                && state
                    .recipients()
                    .awaits_progress(partition, &newest.topic, newest.position);
            (!is_pending).then(|| {
                let found = state.recipients().list(partition, &newest, after, limit);
                sessions(found, message)
            })
        });
        let Some(found) = found else {
            return Ok(proto::RecipientsReply {
                is_pending: true,
                ..Default::default()
            });
        };
        for recipient in found {
            let bytes = RECIPIENT_BYTES + prost::Message::encoded_len(&recipient);
            bytes_left = bytes_left.saturating_sub(bytes);
            reply.recipients.push(recipient);
            if bytes_left == 0 {
                reply.is_truncated = true;
                return Ok(reply);
            }
        }
        after = "";
        tokio::task::consume_budget().await;
    }
    Ok(reply)
}

fn sessions(found: Vec<Recipient>, message: u32) -> Vec<proto::Recipient> {
    let encode = |recipient: Recipient| {
        let filters = |is_own: bool| -> Vec<String> {
            let all = recipient.filters.iter();
            let some = all.filter(|(_, basis)| (*basis == Basis::Own) == is_own);
            some.map(|(filter, _)| filter.as_str().to_owned()).collect()
        };
        proto::Recipient {
            message,
            client: recipient.client.to_string(),
            user: recipient.user.as_deref().map(str::to_owned),
            filters: filters(true),
            membership_filters: filters(false),
            ..Default::default()
        }
    };
    found.into_iter().map(encode).collect()
}

fn members(
    state: &PartitionState,
    message: u32,
    (partition, newest): (PartitionId, &NewestMessage),
    (after, only_users): (&str, &[String]),
    limit: usize,
    wants_markers: bool,
    now_ms: u64,
) -> Vec<proto::Recipient> {
    let memberships = state.memberships();
    // At the end of time, no chat is muted.
    let mutes_at_ms = if wants_markers { u64::MAX } else { now_ms };
    let unread = if only_users.is_empty() {
        memberships.unread_members((partition, newest), mutes_at_ms, after, limit)
    } else {
        // The caller compares their markers with their mentions.
        let users = only_users.iter().map(String::as_str);
        users
            .filter(|it| memberships.get(it, newest.topic.as_str()).is_some())
            .collect()
    };
    let encode = |user: &str| {
        let mut member = proto::Recipient {
            message,
            client: user.to_owned(),
            user: Some(user.to_owned()),
            membership_filters: vec![newest.topic.to_string()],
            is_member: true,
            ..Default::default()
        };
        if wants_markers && let Some(membership) = memberships.get(user, newest.topic.as_str()) {
            member.read = membership.read().0;
            member.is_muted = membership.marker.muted_until_ms > now_ms;
        }
        member
    };
    unread.into_iter().map(encode).collect()
}

fn decode(newest: proto::NewestMessage) -> Option<NewestMessage> {
    Some(NewestMessage {
        topic: TopicName::try_from(newest.topic).ok()?,
        position: Position(newest.position),
        publisher: ClientId(Text::try_from(newest.publisher).ok()?),
        by_others: Position(if newest.by_membership {
            newest.by_other_senders
        } else {
            newest.by_others
        }),
    })
}

//! Finds the sessions that have newly queued messages, so that events can be published for them.
//!
//! The leader of a topic partition does not know the sessions. It reports the topics with new messages to the leaders of all session
//! partitions, which look for matching sessions.
//!
//! Each message is reported twice: immediately, for offline clients, and some seconds later, for clients that were connected but have not
//! acknowledged it, or have disconnected since. Only the newest message per topic and second is reported, and only while
//! [events](magpie_state::partition::PartitionState::emits_events) are enabled.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use magpie_codec::TopicName;
use magpie_partitions::Partitions;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{partition_id, unavailable};
use magpie_partitions::replica_task::{Partition, rounds};
use magpie_state::partition::{PartitionCommand, PartitionState, QueuedMessage};
use magpie_state::{PartitionId, Position};
use tokio::time::Instant;
use tonic::Status;

use crate::proto;
use crate::tail::{Entry, Feeds, Read, Reader};

/// Interval between two rounds of reports.
const EVERY: Duration = Duration::from_secs(1);
/// After this time, an unacknowledged message counts as queued even for a connected client.
const LATE_AFTER: Duration = Duration::from_secs(5);
/// A new leader starts this many entries back, because its predecessor may not have reported them. It skips trimmed entries,
/// because their old messages would wake clients a second time.
const ENTRIES_BACK: u64 = 10_000;
/// Maximum number of topics in a request.
const TOPICS_MAX: usize = 256;
/// Maximum bytes of those topics. Every leader sends a copy to every partition at once.
const TOPIC_BYTES_MAX: usize = 128 << 10;
/// Maximum number of topics in a command: applying it matches each against all sessions.
const PROPOSED_MAX: usize = 16;
/// Maximum number of rounds kept for the second report; further ones are merged.
const ROUNDS_MAX: usize = 16;
/// Maximum number of topics in a round.
const TOPICS_KEPT: usize = 1 << 17;
/// Timeout for a session leader's response.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Reports a partition's new messages during one term.
pub(crate) async fn lead(parts: (Partitions, Feeds), partition: PartitionId, group: Partition) {
    let mut next_round = rounds(EVERY);
    loop {
        next_round().await;
        if group.with_state(PartitionState::emits_events) {
            report_while_enabled(&parts, partition, &group).await;
        }
    }
}

/// The position of the newest message of each topic.
type Topics = HashMap<TopicName, Position>;

async fn report_while_enabled(
    (partitions, feeds): &(Partitions, Feeds),
    partition: PartitionId,
    group: &Partition,
) {
    let from = group.applied().saturating_sub(ENTRIES_BACK);
    let from = from.max(group.with_state(PartitionState::trimmed));
    let mut reader = Reader::new(group.clone(), feeds.of(partition), from);
    // The rounds that await their second report, oldest first.
    let mut rounds: VecDeque<(Instant, Topics)> = VecDeque::new();
    // The topics of the rounds that have left out an unavailable partition.
    let mut owed = Topics::new();
    let mut recoveries = partitions.outages().recoveries();
    while group.with_state(PartitionState::emits_events) {
        let mut topics = Topics::new();
        let applied = group.applied();
        while reader.position() < applied {
            match reader.next().await {
                Read::Entries { entries, .. } => {
                    entries.iter().for_each(|it| note(it, &mut topics));
                }
                Read::Gap { upto } => reader.pass_over(upto),
                Read::Stopped => return,
            }
        }
        let recovered = partitions.outages().recoveries();
        if std::mem::replace(&mut recoveries, recovered) != recovered {
            merge(&mut topics, std::mem::take(&mut owed));
        }
        if !topics.is_empty() {
            report(partitions, partition, &topics, false).await;
            rounds.push_back((Instant::now(), topics));
        }
        let is_late = |(since, _): &mut (Instant, Topics)| since.elapsed() >= LATE_AFTER;
        if let Some((_, topics)) = rounds.pop_front_if(is_late) {
            let failed = report(partitions, partition, &topics, true).await;
            if failed.iter().any(|it| !partitions.outages().contains(*it)) {
                // A session partition did not respond, or lacks a progress report. Retry these topics with the next round.
                match rounds.front_mut() {
                    Some((_, next)) => merge(next, topics),
                    None => rounds.push_front((Instant::now(), topics)),
                }
            } else if !failed.is_empty() {
                merge(&mut owed, topics);
            }
        }
        while rounds.len() > ROUNDS_MAX
            && let Some((_, topics)) = rounds.pop_front()
            && let Some((_, next)) = rounds.front_mut()
        {
            merge(next, topics);
        }
        tokio::time::sleep(EVERY).await;
    }
}

/// Adds the missing topics of `older`, up to [`TOPICS_KEPT`]. A dropped topic is reported with its next message.
fn merge(topics: &mut Topics, older: Topics) {
    for (topic, position) in older {
        if topics.len() >= TOPICS_KEPT {
            return;
        }
        topics.entry(topic).or_insert(position);
    }
}

fn note(entry: &Entry, topics: &mut Topics) {
    for (position, message) in entry.queueable() {
        // Events must not cause further events.
        if message.topic.as_str().starts_with('$') {
            continue;
        }
        if let Some(newest) = topics.get_mut(&message.topic) {
            *newest = position;
        } else if topics.len() < TOPICS_KEPT {
            topics.insert(message.topic.compact(), position);
        }
    }
}

/// Reports `topics` to all session partitions, and returns those that did not confirm.
async fn report(
    partitions: &Partitions,
    partition: PartitionId,
    topics: &Topics,
    late: bool,
) -> BTreeSet<PartitionId> {
    let calls = &partitions.calls;
    let topics: Vec<_> = topics.iter().collect();
    let mut failed = BTreeSet::new();
    let mut rest = &topics[..];
    while !rest.is_empty() {
        let mut bytes = 0;
        let fitting = rest.iter().take(TOPICS_MAX).take_while(|(topic, _)| {
            bytes += topic.as_str().len();
            bytes <= TOPIC_BYTES_MAX
        });
        let some;
        (some, rest) = rest.split_at(fitting.count().max(1));
        let replies = (0..partitions.count()).map(|sessions| {
            let request = proto::AwaitRequest {
                sessions: u32::from(sessions),
                partition: u32::from(partition.0),
                late,
                topics: some
                    .iter()
                    .map(|(topic, _)| topic.as_str().to_owned())
                    .collect(),
                positions: some.iter().map(|(_, position)| position.0).collect(),
            };
            calls.leader(PartitionId(sessions), request, ANSWER_WITHIN)
        });
        let replies = futures::future::join_all(replies).await;
        let replies = partitions.all().zip(replies);
        failed.extend(replies.filter(|it| it.1.is_err()).map(|it| it.0));
    }
    failed
}

/// Finds the sessions for which the reported messages are queued, in a partition that this node leads, and proposes their events.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::AwaitRequest,
) -> Result<proto::AwaitReply, Status> {
    let sessions = partition_id(request.sessions)?;
    let partition = partition_id(request.partition)?;
    if request.topics.len() > TOPICS_MAX || request.topics.len() != request.positions.len() {
        return Err(Status::invalid_argument(
            "too many topics, or a different number of positions",
        ));
    }
    let group = groups
        .partition(sessions)
        .filter(Partition::is_leader)
        .ok_or_else(|| Status::failed_precondition("this node does not lead that partition"))?;
    let late = request.late;
    let mut messages = Vec::new();
    let mut is_pending = false;
    for (topic, position) in request.topics.into_iter().zip(request.positions) {
        let topic =
            TopicName::try_from(topic).map_err(|_| Status::invalid_argument("not a topic name"))?;
        let position = Position(position);
        is_pending = is_pending
            || late
                && group
                    .with_state(|it| it.recipients().awaits_progress(partition, &topic, position));
        let queued = QueuedMessage { topic, position };
        // Release the state lock between topics: one with many sessions takes long.
        if group.with_state(|state: &PartitionState| state.is_unannounced(partition, &queued, late))
        {
            messages.push(queued);
        }
        if messages.len() == PROPOSED_MAX {
            // Propose now, so that the remaining topics skip the sessions that get an event.
            propose(&group, partition, late, std::mem::take(&mut messages)).await?;
        }
        tokio::task::consume_budget().await;
    }
    if !messages.is_empty() {
        propose(&group, partition, late, messages).await?;
    }
    if is_pending {
        // The clients of a dead node count as connected until it is declared down. The caller repeats the report until then.
        return Err(Status::unavailable("a node has not reported its progress"));
    }
    Ok(proto::AwaitReply {})
}

async fn propose(
    group: &Partition,
    partition: PartitionId,
    late: bool,
    messages: Vec<QueuedMessage>,
) -> Result<(), Status> {
    let command = PartitionCommand::AnnounceQueued {
        partition,
        late,
        messages,
    };
    let proposed = group.propose(command.encode()).await;
    proposed.map(drop).map_err(unavailable)
}

//! A partition's leader measures the backlogs of its share groups, and counts the messages that an
//! ended group leaves behind.
//!
//! This is apart from the dispatcher, which does not look at groups without a connected member.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use magpie_codec::{TopicFilter, TopicName};
use magpie_failpoint::{Exempt, exempt};
use magpie_partitions::index::PartitionIndex;
use magpie_partitions::query::{no_replica, partition_id, replica, unavailable};
use magpie_partitions::replica_task::Partition;
use magpie_state::partition::{PartitionState, ShareGroups, Unfinished};
use magpie_state::{PartitionId, Position, ShareGroupId};

use tonic::Status;

use super::Shares;
use super::tally::{self, Tally};
use crate::proto;
use crate::queued::fetch::{Fetch, Reader};

const LOG: &str = "magpie_cluster::share::backlog";

/// The most subscriptions in one reply, and the most bytes of their filters.
pub(super) const PAGE_GROUPS: usize = 1000;
const PAGE_BYTES: usize = 256 << 10;
/// The most reads that one count makes to pass the expired and erased messages at the head of backlogs.
const HEAD_READS_MAX: usize = 64;
/// The shortest time between two looks for groups that have ended.
const LOOK_PAUSE: Duration = Duration::from_millis(50);

/// The measurements of one term of a leader.
#[derive(Default)]
pub(super) struct Backlogs {
    tallies: BTreeMap<ShareGroupId, GroupTally>,
}

#[derive(Default)]
struct GroupTally {
    unassigned: Tally,
    /// While no member is online, nothing else passes the messages that have expired or were erased.
    head: Head,
    /// The messages up to the group's `next` of each topic that is behind.
    behind: BTreeMap<TopicName, Tally>,
}

/// The first message of a backlog that can still be delivered.
#[derive(Default)]
struct Head {
    /// No such message is at or below this position.
    after: Position,
    /// If one follows it: the newest erasure when it was read, and its expiry in Unix milliseconds.
    found: Option<(Position, Option<u64>)>,
}

/// Finds heads, with a limited number of reads.
struct HeadFinder<'a> {
    reader: Reader<'a>,
    /// The partition's newest erasure.
    erased: Position,
    reads_left: usize,
}

impl HeadFinder<'_> {
    /// Moves a head to the first message above `next`, or as far towards it as the reads allow.
    async fn advance(&mut self, head: &mut Head, filter: &TopicFilter, next: Position) {
        let now = self.reader.partitions.clock.later();
        let is_valid = |(erased, expires_ms)| erased == self.erased && !now.has_passed(expires_ms);
        if head.after >= next && head.found.is_some_and(is_valid) {
            return;
        }
        *head = Head {
            after: head.after.max(next),
            found: None,
        };
        let mut fetch = Fetch {
            filters: vec![filter.clone()],
            after: head.after,
            bytes_max: 1,
        };
        while self.reads_left > 0 {
            self.reads_left -= 1;
            let page = self.reader.matching_once(&fetch).await;
            let Some(page) = page.ok().filter(|it| it.upto > head.after) else {
                return;
            };
            if let Some(first) = page
                .items
                .iter()
                .find(|it| !now.has_passed(it.expires_ms()))
            {
                head.after = Position(first.position.0 - 1);
                head.found = Some((self.erased, first.expires_ms()));
                return;
            }
            head.after = page.upto;
            (fetch.after, fetch.bytes_max) = (page.upto, usize::MAX);
        }
    }

    /// When the message at `position` was published. The times of the index never fall, so they lie
    /// in the future after the clocks were set back. Then the message itself is read.
    async fn published_ms(
        &mut self,
        filter: &TopicFilter,
        position: Position,
        indexed_ms: u64,
    ) -> u64 {
        if indexed_ms <= self.reader.partitions.clock.later_ms() || self.reads_left == 0 {
            return indexed_ms;
        }
        self.reads_left -= 1;
        let fetch = Fetch {
            filters: vec![filter.clone()],
            after: Position(position.0 - 1),
            bytes_max: 1,
        };
        let page = self.reader.matching_once(&fetch).await;
        let first = page.iter().flat_map(|it| &it.items).next();
        first.map_or(indexed_ms, |it| it.published_ms)
    }
}

impl Shares {
    fn head_finder(&self, partition: PartitionId, group: &Partition) -> HeadFinder<'_> {
        HeadFinder {
            reader: self.queued.reader(partition),
            erased: group.with_state(|it| it.pending_erasures().newest()),
            reads_left: HEAD_READS_MAX,
        }
    }

    /// Offers a partition's measurements for one term, and counts the abandoned messages.
    pub(super) async fn measure(&self, partition: PartitionId, group: &Partition) {
        let backlogs = Arc::default();
        self.backlogs
            .lock()
            .insert(partition, Arc::downgrade(&backlogs));
        let ended_count = |state: &PartitionState| state.share_groups().ended_count();
        let mut seen = group.with_state(ended_count);
        let mut applied = group.watch_applied();
        loop {
            group
                .until(|state| state.share_groups().ended_count() > 0)
                .await;
            applied.mark_unchanged();
            let ended = group.with_state(|state| {
                let before = std::mem::replace(&mut seen, ended_count(state));
                Vec::from_iter(state.share_groups().ended_after(before).cloned())
            });
            for (unfinished, index) in ended {
                self.count_abandoned(self.head_finder(partition, group), &unfinished, index)
                    .await;
            }
            tokio::time::sleep(LOOK_PAUSE).await;
            // It fails only if the replica has stopped, which ends the term.
            let _ = applied.changed().await;
        }
    }

    async fn count_abandoned(&self, mut finder: HeadFinder<'_>, ended: &Unfinished, ended_at: u64) {
        let partition = finder.reader.partition;
        let mut messages = ended.open as u64;
        let index = self.partitions.groups.index(partition);
        if let Some(index) = index.filter(|_| ended.next <= Position::end_of(ended_at)) {
            let behind = ended.behind.iter();
            let behind = behind.map(|(topic, after)| (topic.clone().into(), *after, ended.next));
            let mut head = Head::default();
            finder.advance(&mut head, &ended.filter, ended.next).await;
            let rest = (ended.filter.clone(), head.after, Position::end_of(ended_at));
            for (filter, after, upto) in Vec::from_iter(behind.chain([rest])) {
                let counted = tally::count(&index, &filter, after, upto).await;
                messages += counted.map_or(0, |it| it.count);
            }
        }
        if messages > 0 {
            magpie_metrics::SHARE_ABANDONED_TOTAL.increment(messages);
            if self.abandoned_log.admits_about(partition) {
                let subscription = ended.filter.as_str();
                tracing::warn!(target: LOG, %partition, ?subscription, messages, "messages of a share group are deleted, because its last member has left, or a session with unacknowledged QoS 2 messages has ended");
            }
        }
    }

    /// Reports the groups of a partition that this node leads.
    pub(crate) async fn serve_groups(
        &self,
        request: proto::ShareGroupsRequest,
    ) -> Result<proto::ShareGroupsReply, Status> {
        let partition = partition_id(request.partition)?;
        let groups = &self.partitions.groups;
        let group = replica(groups, partition)?;
        // A former leader could report an earlier moment, with a smaller backlog.
        group.catch_up().await.map_err(unavailable)?;
        let index = groups.index(partition).ok_or_else(no_replica)?;
        let backlogs = self
            .backlogs
            .lock()
            .get(&partition)
            .and_then(|it| it.upgrade());
        let backlogs = backlogs.ok_or_else(|| Status::unavailable("this replica does not lead"))?;
        let mut backlogs = backlogs.lock().await;
        let attempts_max = self.partitions.config.settings.get().share_attempts_max;
        let finder = self.head_finder(partition, &group);
        let measuring = backlogs.measure(&request, &group, &index, finder, attempts_max);
        let reply = exempt_if_watched(&request.watched, measuring).await;
        reply.map_err(unavailable)
    }
}

impl Backlogs {
    /// Measures only the subscriptions of the requested page.
    async fn measure(
        &mut self,
        request: &proto::ShareGroupsRequest,
        group: &Partition,
        index: &PartitionIndex,
        mut finder: HeadFinder<'_>,
        attempts_max: u8,
    ) -> io::Result<proto::ShareGroupsReply> {
        let limit = (request.limit as usize).clamp(1, PAGE_GROUPS);
        let filters = group.with_state(|state| {
            let groups = state.share_groups();
            if self.tallies.len() > 2 * groups.count() {
                self.tallies.retain(|id, _| groups.get(*id).is_some());
            }
            select(groups, request, limit + 1)
        });
        let mut reply = proto::ShareGroupsReply::default();
        let mut bytes = 0;
        for filter in filters {
            if reply.groups.len() == limit || bytes >= PAGE_BYTES {
                reply.has_more = true;
                break;
            }
            bytes += filter.as_str().len();
            let upto = Position::end_of(group.applied());
            let (mut report, live) = group.with_state(|it| read(it, &filter, attempts_max));
            if let Some((id, unfinished)) = live {
                let tally = self.tallies.entry(id).or_default();
                tally.update(index, &unfinished, upto).await?;
                if report.online == 0 && tally.unassigned.count() > 0 {
                    finder
                        .advance(&mut tally.head, &filter, unfinished.next)
                        .await;
                    tally.update(index, &unfinished, upto).await?;
                }
                let tallies = || tally.behind.values().chain([&tally.unassigned]);
                report.backlog = unfinished.open as u64 + tallies().map(Tally::count).sum::<u64>();
                let firsts = tallies()
                    .filter_map(Tally::first)
                    .chain(unfinished.oldest_open);
                let dated = firsts.filter_map(|it| Some((index.published_ms(it)?, it)));
                if let Some((indexed_ms, oldest)) = dated.min() {
                    let published_ms = finder.published_ms(&filter, oldest, indexed_ms).await;
                    report.oldest_published_ms = Some(published_ms);
                }
            }
            reply.groups.push(report);
            tokio::task::consume_budget().await;
        }
        Ok(reply)
    }
}

/// At least the first `limit` subscriptions that a request asks for, if there are so many.
fn select(
    groups: &ShareGroups,
    request: &proto::ShareGroupsRequest,
    limit: usize,
) -> BTreeSet<TopicFilter> {
    let after = request.after.as_str();
    if !request.watched.is_empty() {
        let watched = request.watched.iter().filter_map(|it| {
            let group = groups.named(&TopicFilter::try_from(it.as_str()).ok()?)?;
            Some(group.filter())
        });
        let all = watched.chain(groups.with_failures());
        return all.filter(|it| it.as_str() > after).cloned().collect();
    }
    let wanted = request.filter.as_str();
    let is_wanted = |it: &&TopicFilter| ["", it.as_str(), it.filter()].contains(&wanted);
    let lists = groups.subscriptions_after(after).into_iter();
    let firsts = lists.flat_map(|it| it.filter(is_wanted).take(limit));
    firsts.cloned().collect()
}

/// The watched subscriptions are measured periodically, so every probe of the generator of costs may
/// meet them. Their number is bounded. All other requests count.
pub(super) async fn exempt_if_watched<T>(watched: &[String], work: impl Future<Output = T>) -> T {
    if watched.is_empty() {
        return work.await;
    }
    let mut work = pin!(work);
    poll_fn(|context| exempt(Exempt::FromAll, || work.as_mut().poll(context))).await
}

impl GroupTally {
    async fn update(
        &mut self,
        index: &PartitionIndex,
        unfinished: &Unfinished,
        upto: Position,
    ) -> io::Result<()> {
        let Unfinished {
            filter,
            next,
            behind,
            ..
        } = unfinished;
        let after = self.head.after.max(*next);
        self.unassigned.update(index, filter, after, upto).await?;
        // The state lists the topics in order.
        self.behind
            .retain(|topic, _| behind.binary_search_by(|it| it.0.cmp(topic)).is_ok());
        for (topic, after) in behind {
            let tally = self.behind.entry(topic.clone()).or_default();
            tally
                .update(index, &topic.clone().into(), *after, *next)
                .await?;
        }
        Ok(())
    }
}

/// The figures that the state has, and the subscription's group if it has one.
fn read(
    state: &PartitionState,
    filter: &TopicFilter,
    attempts_max: u8,
) -> (proto::ShareGroupReport, Option<(ShareGroupId, Unfinished)>) {
    let letters = state.share_groups().dead_letters(filter);
    let mut report = proto::ShareGroupReport {
        subscription: filter.as_str().to_owned(),
        dead_letters: letters.map_or(0, |it| it.count() as u64),
        has_persistent_member: letters.is_some_and(|it| it.has_persistent_member()),
        ..Default::default()
    };
    let Some(group) = state.share_groups().named(filter) else {
        return (report, None);
    };
    report.in_flight = (group.open_count() - group.returned_count()) as u64;
    report.members = group.members().len() as u64;
    report.online = state.share_groups().online_count(group.id()) as u64;
    report.has_persistent_member |= group.has_persistent_member();
    // A message has used up its attempts, and has found no space.
    report.are_letters_full = attempts_max > 0 && group.failures().any(|it| it.1 >= attempts_max);
    report.has_stopped_counting = group.has_stopped_counting();
    (report, Some((group.id(), group.unfinished())))
}

//! Any node adds up the partitions' figures of share groups. The control group's leader does that
//! periodically, for the metrics and the alarms.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use magpie_codec::TopicFilter;
use magpie_state::{PartitionId, Version};
use tokio::time::Instant;

use super::Shares;
use super::backlog::{PAGE_GROUPS, exempt_if_watched};
use crate::proto;

/// The timeout of one leader's report.
const REPORT_WITHIN: Duration = Duration::from_secs(2);
const ROUND_EVERY: Duration = Duration::from_secs(5);
/// A new leader of the control group begins within this time.
const LEADER_CHECK_EVERY: Duration = Duration::from_secs(1);
/// The pause between the pages of one round.
const PAGE_PAUSE: Duration = Duration::from_millis(200);
/// The most subscriptions in each list of an overview. Any subscriber can invent groups.
const LISTED_MAX: usize = 100;

/// A shared subscription, over all partitions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShareStatus {
    /// `$share/{name}/{filter}`.
    pub subscription: String,
    /// The messages that are not acknowledged, including those in flight.
    pub backlog: u64,
    /// The messages that are assigned to a member.
    pub in_flight: u64,
    /// The age of the backlog's oldest message; 0 without a backlog.
    pub oldest_ms: u64,
    /// The number of members. It is 0 if only dead letters remain.
    pub members: u64,
    /// The members that are connected.
    pub online: u64,
    /// The number of dead letters.
    pub dead_letters: u64,
    /// False if a partition did not report, so that the figures may be too low.
    pub is_complete: bool,
    /// Whether it has a persistent member, or had one when it made a dead letter.
    pub has_persistent_member: bool,
    /// Whether a message has used up its attempts, and has found no space as a dead letter.
    pub are_letters_full: bool,
    /// Whether it counts no failures in some partition, because every message has failed there.
    pub has_stopped_counting: bool,
}

/// Consecutive shared subscriptions.
#[derive(Debug, Default)]
pub struct SharePage {
    /// In the order of their filters.
    pub groups: Vec<ShareStatus>,
    /// Whether others follow.
    pub has_more: bool,
    /// False if a partition did not report, so that subscriptions may be missing.
    pub is_complete: bool,
}

/// The last round of the control group's leader. It is empty on other nodes.
#[derive(Debug, Default)]
pub struct ShareOverview {
    /// The subscriptions that have metrics for their backlogs. One stays while it has a group, and
    /// its figures do not fall while they are incomplete, because an autoscaler follows them.
    pub backlogs: Vec<ShareStatus>,
    /// The subscriptions with dead letters or failures, those that raise alarms first.
    pub troubled: Vec<ShareStatus>,
}

impl Shares {
    /// Up to `limit` shared subscriptions that follow `after`. Unless `filter` is empty, these are
    /// only that subscription, or those with that topic filter.
    pub fn status(&self, filter: &str, after: &str, limit: usize) -> BoxFuture<'_, SharePage> {
        Box::pin(self.page(proto::ShareGroupsRequest {
            after: after.to_owned(),
            filter: filter.to_owned(),
            limit: limit as u32,
            ..Default::default()
        }))
    }

    async fn page(&self, request: proto::ShareGroupsRequest) -> SharePage {
        let ask = |partition: PartitionId| {
            let request = proto::ShareGroupsRequest {
                partition: partition.0.into(),
                ..request.clone()
            };
            self.partitions
                .calls
                .leader(partition, request, REPORT_WITHIN)
        };
        let replies = join_all(self.partitions.all().map(ask)).await;
        let replies = Vec::from_iter(replies.into_iter().map(Result::ok));
        let mut page = add_up(&replies, self.partitions.clock.later_ms());
        page.has_more |= page.groups.len() > request.limit as usize;
        page.groups.truncate(request.limit as usize);
        for group in page.groups.iter_mut().filter(|it| !it.is_complete) {
            // A filter without a wildcard concerns only one partition.
            let filter = TopicFilter::try_from(group.subscription.as_str());
            let concerned = filter.iter().flat_map(|it| self.partitions.of_filter(it));
            group.is_complete = concerned
                .map(|it| &replies[usize::from(it.0)])
                .all(Option::is_some);
        }
        page
    }

    /// The figures for metrics and alarms.
    pub fn overview(&self) -> Arc<ShareOverview> {
        self.overview.get()
    }

    /// Keeps the overview current, while this node leads the control group.
    pub(super) async fn watch(&self) {
        let mut due = Instant::now();
        loop {
            magpie_task::tick(LEADER_CHECK_EVERY).await;
            let control = self.partitions.groups.control();
            if !control.is_some_and(|it| it.is_leader()) {
                self.overview.set(ShareOverview::default());
                continue;
            }
            if Instant::now() < due || !self.control.allows(Version::DEAD_LETTERS) {
                continue;
            }
            due = Instant::now() + ROUND_EVERY;
            let round = Round::new(self.overview());
            let watched = round.watched();
            let overview = exempt_if_watched(&watched, self.complete(round, &watched)).await;
            self.overview.set(overview);
        }
    }

    async fn complete(&self, mut round: Round, watched: &[String]) -> ShareOverview {
        let mut request = proto::ShareGroupsRequest {
            limit: PAGE_GROUPS as u32,
            watched: watched.to_vec(),
            ..Default::default()
        };
        loop {
            let page = self.page(request.clone()).await;
            let last = page.groups.last().filter(|_| page.has_more);
            let next = last.map(|it| it.subscription.clone());
            round.add(page);
            let Some(next) = next else {
                return round.finish();
            };
            request.after = next;
            tokio::time::sleep(PAGE_PAUSE).await;
        }
    }
}

/// Adds up the replies of all partitions, as far as all of them reach.
fn add_up(replies: &[Option<proto::ShareGroupsReply>], now_ms: u64) -> SharePage {
    let unfinished = replies.iter().flatten().filter(|it| it.has_more);
    let end = unfinished
        .filter_map(|it| Some(&it.groups.last()?.subscription))
        .min();
    let is_complete = replies.iter().all(Option::is_some);
    let mut sums = BTreeMap::<&str, ShareStatus>::new();
    let reports = replies.iter().flatten().flat_map(|it| &it.groups);
    for report in reports.filter(|it| end.is_none_or(|end| it.subscription <= *end)) {
        let sum = sums
            .entry(&report.subscription)
            .or_insert_with(|| ShareStatus {
                subscription: report.subscription.clone(),
                is_complete,
                ..ShareStatus::default()
            });
        sum.backlog += report.backlog;
        sum.in_flight += report.in_flight;
        let age_ms = report
            .oldest_published_ms
            .map(|it| now_ms.saturating_sub(it));
        sum.oldest_ms = sum.oldest_ms.max(age_ms.unwrap_or(0));
        // Each partition has all members.
        sum.members = sum.members.max(report.members);
        sum.online = sum.online.max(report.online);
        sum.dead_letters += report.dead_letters;
        sum.has_persistent_member |= report.has_persistent_member;
        sum.are_letters_full |= report.are_letters_full;
        sum.has_stopped_counting |= report.has_stopped_counting;
    }
    SharePage {
        groups: sums.into_values().collect(),
        has_more: end.is_some(),
        is_complete,
    }
}

/// Makes the next overview from the pages of one round, within bounded memory.
struct Round {
    previous: Arc<ShareOverview>,
    /// The subscriptions of the previous backlogs that were found again.
    kept: Vec<ShareStatus>,
    /// The largest of the others.
    candidates: Vec<ShareStatus>,
    troubled: Vec<ShareStatus>,
    is_complete: bool,
}

impl Round {
    const fn new(previous: Arc<ShareOverview>) -> Self {
        Self {
            previous,
            kept: Vec::new(),
            candidates: Vec::new(),
            troubled: Vec::new(),
            is_complete: true,
        }
    }

    /// Whether another subscription can get metrics. Only then does the round visit all of them.
    fn has_vacancy(&self) -> bool {
        self.previous.backlogs.len() < LISTED_MAX
    }

    /// The subscriptions to measure besides those with failures; empty for all.
    fn watched(&self) -> Vec<String> {
        let listed = self.previous.backlogs.iter().chain(&self.previous.troubled);
        let listed = listed.filter(|_| !self.has_vacancy());
        listed.map(|it| it.subscription.clone()).collect()
    }

    fn add(&mut self, page: SharePage) {
        self.is_complete &= page.is_complete;
        for mut group in page.groups {
            let known = find(&self.previous.backlogs, &group);
            if !group.is_complete {
                let before = known.or_else(|| find(&self.previous.troubled, &group));
                before.into_iter().for_each(|it| group.raise_to(it));
            }
            if group.dead_letters > 0 || group.are_letters_full || group.has_stopped_counting {
                self.troubled.push(group.clone());
            }
            match known {
                _ if group.members == 0 => {}
                Some(_) => self.kept.push(group),
                None if group.is_complete && self.has_vacancy() => self.candidates.push(group),
                None => {}
            }
        }
        self.candidates.sort_by_key(|it| Reverse(it.backlog));
        self.candidates.truncate(LISTED_MAX);
        let urgency = |it: &ShareStatus| {
            let is_critical = it.are_letters_full || it.has_stopped_counting;
            Reverse((it.has_persistent_member, is_critical, it.dead_letters))
        };
        self.troubled.sort_by_key(urgency);
        self.troubled.truncate(LISTED_MAX);
    }

    fn finish(mut self) -> ShareOverview {
        if !self.is_complete {
            // A subscription may live only in a partition that did not report.
            for (now, before) in [
                (&mut self.kept, &self.previous.backlogs),
                (&mut self.troubled, &self.previous.troubled),
            ] {
                let missing = Vec::from_iter(before.iter().filter(|it| find(now, it).is_none()));
                now.extend(missing.into_iter().cloned());
            }
        }
        self.kept.append(&mut self.candidates);
        self.kept.truncate(LISTED_MAX);
        self.troubled.truncate(LISTED_MAX);
        ShareOverview {
            backlogs: self.kept,
            troubled: self.troubled,
        }
    }
}

impl ShareStatus {
    fn raise_to(&mut self, before: &Self) {
        self.backlog = self.backlog.max(before.backlog);
        self.oldest_ms = self.oldest_ms.max(before.oldest_ms);
        self.members = self.members.max(before.members);
        self.dead_letters = self.dead_letters.max(before.dead_letters);
    }
}

fn find<'a>(list: &'a [ShareStatus], wanted: &ShareStatus) -> Option<&'a ShareStatus> {
    list.iter()
        .find(|it| it.subscription == wanted.subscription)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(groups: &[(&str, u64)], has_more: bool) -> Option<proto::ShareGroupsReply> {
        let report = |(name, backlog): &(&str, u64)| proto::ShareGroupReport {
            subscription: (*name).to_owned(),
            backlog: *backlog,
            members: 1,
            ..Default::default()
        };
        let groups = groups.iter().map(report).collect();
        Some(proto::ShareGroupsReply { groups, has_more })
    }

    fn backlogs(groups: &[ShareStatus]) -> Vec<(&str, u64)> {
        Vec::from_iter(
            groups
                .iter()
                .map(|it| (it.subscription.as_str(), it.backlog)),
        )
    }

    fn next(previous: ShareOverview, replies: &[Option<proto::ShareGroupsReply>]) -> ShareOverview {
        let mut round = Round::new(Arc::new(previous));
        round.add(add_up(replies, 0));
        round.finish()
    }

    #[test]
    fn a_page_ends_where_the_shortest_reply_does() {
        let replies = [
            reply(&[("a", 1), ("b", 2)], true),
            reply(&[("b", 3), ("c", 4)], false),
        ];
        let page = add_up(&replies, 0);
        assert_eq!(backlogs(&page.groups), [("a", 1), ("b", 5)]);
        assert!(page.has_more && page.is_complete);
    }

    #[test]
    fn no_exported_figure_falls_or_vanishes_while_a_partition_is_silent() {
        let whole = [
            reply(&[("all", 5)], false),
            reply(&[("all", 7), ("one", 3)], false),
        ];
        let partial = [reply(&[("all", 6), ("new", 1)], false), None];
        assert_eq!(next(ShareOverview::default(), &partial).backlogs, []);
        let overview = next(next(ShareOverview::default(), &whole), &partial);
        assert_eq!(backlogs(&overview.backlogs), [("all", 12), ("one", 3)]);
        let overview = next(overview, &[reply(&[("all", 0)], false), reply(&[], false)]);
        assert_eq!(backlogs(&overview.backlogs), [("all", 0)]);
    }

    #[test]
    fn larger_backlogs_do_not_displace_an_exported_one() {
        let overview = next(ShareOverview::default(), &[reply(&[("pool", 0)], false)]);
        let names = Vec::from_iter((0..300).map(|it| format!("invented{it:03}")));
        let mut groups = Vec::from_iter(names.iter().map(String::as_str).zip(1..));
        groups.push(("pool", 0));
        let overview = next(overview, &[reply(&groups, false)]);
        assert_eq!(overview.backlogs.len(), LISTED_MAX);
        assert_eq!(
            backlogs(&overview.backlogs[..2]),
            [("pool", 0), ("invented299", 300)]
        );
        assert_eq!(Round::new(Arc::new(overview)).watched().len(), LISTED_MAX);
    }
}

//! Announces the routes of the direct class: the filters for which this node has online subscribers.
//!
//! Routes are committed to the control group, where each node's [`forwarder`](super::forwarder) reads them; they name no clients. Only a
//! filter's first and last subscriber on this node cause a change, except that share groups also announce their member count. Changes are
//! batched into one control command. Removing a non-shared route is delayed (it *lingers*), because mobile clients often reconnect.
//! On a busy node, the filters of topic memberships share a few [`covers`].

mod covers;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use magpie_codec::TopicFilter;
use magpie_control::{ControlGroup, ControlPlane, Members};
use magpie_partitions::{Config, Partitions};
use magpie_router::IN_ORDER;
use magpie_state::control::{ControlAnswer, ControlCommand, ControlState, RouteChange};
use magpie_state::{NodeId, NodeIncarnation};
use magpie_task::Backoff;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::covers::Covers;

const LOG: &str = "magpie_cluster::direct::routes";

/// Maximum number of changes in one command.
const CHANGES_MAX: usize = 1000;
/// Approximate limit on the filter bytes in one command: a filter may have 64 KiB, and a command 16 MiB.
const CHANGES_BYTES: usize = 1 << 20;
/// Timeout for other nodes to apply a route, beyond the cluster's latency. The direct class guarantees no more than this wait.
const VISIBLE_WITHIN: Duration = Duration::from_millis(200);
/// The pause between pages of a previous incarnation's routes.
const LEFTOVERS_EVERY: Duration = Duration::from_millis(50);
/// A lowered `route_linger` applies to the routes that linger already, within this time.
const LINGER_CHECKED_EVERY: Duration = Duration::from_secs(60);

/// This node's subscribed filters, and the routes announced for them. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Routes {
    inner: Arc<RouteAnnouncer>,
}

struct RouteAnnouncer {
    local: NodeIncarnation,
    control: ControlGroup,
    members: Members,
    config: Arc<Config>,
    table: Mutex<Table>,
    more: Notify,
    /// The latest announcement: its index in the control log, and the ticket that it completes.
    announced: watch::Sender<(u64, u64)>,
    /// Tickets up to this one are applied on every live node, or have timed out.
    visible: watch::Sender<u64>,
}

#[derive(Default)]
struct Table {
    /// The current and the announced subscriber count of each filter. A hash table of a million would block for a long time whenever it grows.
    filters: BTreeMap<TopicFilter, Route>,
    covers: Covers,
    /// Filters whose count has to be announced, oldest first. Each has the last ticket that was issued before it.
    dirty: VecDeque<(u64, TopicFilter)>,
    /// Filters that lost their last subscriber, oldest first, with the time of that. `None` is due at once.
    lingering: VecDeque<(Option<Instant>, TopicFilter)>,
    /// The last ticket issued.
    ticket: u64,
    /// Whether any route was ever refused.
    has_refusals: bool,
}

#[derive(Default)]
struct Route {
    subscribers: u32,
    announced: u32,
    /// The ticket of the last change.
    ticket: u64,
    is_dirty: bool,
    is_lingering: bool,
    /// The cluster's route table was full. The route is retried when the subscriber count changes.
    is_refused: bool,
    /// A member of the share group has asked for order since this node last had none.
    is_in_order: bool,
}

impl Routes {
    pub(crate) fn start(partitions: &Partitions, plane: &ControlPlane) -> Self {
        let inner = RouteAnnouncer {
            local: partitions.local,
            control: plane.control.clone(),
            members: plane.members.clone(),
            config: Arc::clone(&partitions.config),
            table: Mutex::default(),
            more: Notify::new(),
            announced: watch::Sender::default(),
            visible: watch::Sender::new(0),
        };
        let routes = Self {
            inner: Arc::new(inner),
        };
        let task = routes.clone();
        let stop = partitions.stop.clone();
        magpie_task::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                _ = async { tokio::join!(task.run(), task.withdraw_leftovers()) } => {}
                () = task.track_visibility() => {}
            }
        });
        routes
    }

    /// Adds a subscriber, and returns a ticket for [`visible`](Self::visible).
    pub(crate) fn add(&self, filter: &TopicFilter) -> u64 {
        let mut table = self.inner.table.lock();
        let last = table.ticket;
        let ticket = table.add(filter);
        drop(table);
        if ticket > last {
            self.inner.more.notify_one();
        }
        ticket
    }

    /// Announces that a share group, which has a member here, keeps each topic on one member.
    /// Returns a ticket for [`visible`](Self::visible).
    pub(crate) fn keep_in_order(&self, filter: &TopicFilter) -> u64 {
        let ticket = self.inner.table.lock().keep_in_order(filter);
        self.inner.more.notify_one();
        ticket
    }

    /// Removes a subscriber.
    pub(crate) fn remove(&self, filter: &TopicFilter) {
        let mut table = self.inner.table.lock();
        let filter = table.route_of(filter).clone();
        // The announcer already waits for the oldest lingering route, if there is one.
        let work = |table: &Table| (table.dirty.len(), table.lingering.is_empty());
        let before = work(&table);
        table.remove(&filter);
        let has_more = work(&table) != before;
        drop(table);
        if has_more {
            self.inner.more.notify_one();
        }
    }

    /// Takes note that these filters, which were just added, are those of topic memberships. Later ones like them may get a cover.
    pub(crate) fn note_memberships<'a>(&self, noted: impl IntoIterator<Item = &'a TopicFilter>) {
        let Table {
            filters, covers, ..
        } = &mut *self.inner.table.lock();
        noted.into_iter().for_each(|it| covers.note(it));
        // A direct message at QoS 1 or 2 would wait for every node with the cover.
        let is_allowed = |cover: &TopicFilter| {
            let overlaps =
                |it: &String| TopicFilter::try_from(it.as_str()).is_ok_and(|it| it.overlaps(cover));
            self.inner
                .control
                .settings()
                .borrow()
                .as_ref()
                .is_some_and(|it| !it.direct_filters.iter().any(overlaps))
        };
        covers.search(
            self.inner.config.settings.get().membership_routes_max,
            |it| filters.contains_key(it),
            is_allowed,
        );
    }

    /// Whether a subscriber of `filter` would use a route that this node has.
    pub(crate) fn has(&self, filter: &TopicFilter) -> bool {
        let table = self.inner.table.lock();
        table.filters.contains_key(table.route_of(filter))
    }

    /// Whether the route of `filter` was refused because the cluster's route table is full.
    pub(crate) fn is_refused(&self, filter: &TopicFilter) -> bool {
        let table = self.inner.table.lock();
        let route = || table.filters.get(table.route_of(filter));
        table.has_refusals && route().is_some_and(|route| route.is_refused)
    }

    /// Resolves when a ticket's route is applied on every live node, or after a timeout.
    pub(crate) async fn visible(&self, ticket: u64) {
        let mut visible = self.inner.visible.subscribe();
        if *visible.borrow() >= ticket {
            return;
        }
        let reached = visible.wait_for(|upto| *upto >= ticket);
        // After a timeout, the route is still announced.
        let _ = tokio::time::timeout(2 * self.visible_within(), reached).await;
    }

    fn visible_within(&self) -> Duration {
        VISIBLE_WITHIN + self.inner.members.idle_commit_time()
    }

    async fn run(&self) {
        loop {
            let due = self.take_due();
            let (changes, ticket) = self.inner.table.lock().take_changes();
            if changes.is_empty() {
                // Complete the tickets of subscribers that left before they were announced.
                self.note_announced(0, ticket);
                tokio::select! {
                    () = self.inner.more.notified() => {}
                    () = sleep_until(due) => {}
                }
                continue;
            }
            let (index, refused) = loop {
                match self.announce(&changes).await {
                    Some(outcome) => break outcome,
                    None => Backoff::Background.pause().await,
                }
            };
            self.mark_refused(&changes, &refused);
            self.forget_unused(changes);
            self.note_announced(index, ticket);
        }
    }

    /// Withdraws the routes of this node's previous incarnation, unless this one needs them too.
    async fn withdraw_leftovers(&self) {
        let control = &self.inner.control;
        let local = self.inner.local;
        let is_announced = |state: &ControlState| {
            let member = state.members().get(&local.node);
            member.is_some_and(|it| it.incarnation == local.incarnation)
        };
        let mut applied = control.applied();
        while !control.state(is_announced) && applied.changed().await.is_ok() {}
        // A snapshot renumbers the filters, so the scan is repeated until it finds nothing.
        let mut has_found = true;
        while std::mem::take(&mut has_found) {
            let mut from = Some(0);
            while from.is_some() {
                let filters = control.next_routes(local.node, &mut from).await;
                has_found |= self.inner.table.lock().adopt(filters);
                self.inner.more.notify_one();
                tokio::time::sleep(LEFTOVERS_EVERY).await;
            }
        }
    }

    fn note_announced(&self, index: u64, ticket: u64) {
        self.inner.announced.send_if_modified(|announced| {
            let newest = (index.max(announced.0), ticket.max(announced.1));
            std::mem::replace(announced, newest) != newest
        });
    }

    /// Marks announcements as visible once the other nodes have applied them. Runs concurrently with further announcements.
    async fn track_visibility(&self) {
        let mut announced = self.inner.announced.subscribe();
        // The sender is in `self`.
        while announced.changed().await.is_ok() {
            let (index, ticket) = *announced.borrow_and_update();
            let _ =
                tokio::time::timeout(self.visible_within(), self.applied_everywhere(index)).await;
            let before = self.inner.visible.send_replace(ticket);
            debug_assert!(before <= ticket, "a visible route stays visible");
        }
    }

    /// Marks the filters whose linger time has elapsed as dirty, and returns when the next one is due. They fill at most half of a command, so
    /// that a mass of them does not delay new subscriptions.
    fn take_due(&self) -> Option<Instant> {
        let table = &mut *self.inner.table.lock();
        let now = Instant::now();
        let linger = self.inner.config.settings.get().route_linger;
        while let Some((since, filter)) = table.lingering.front() {
            let left = since.map_or(Duration::ZERO, |it| linger.saturating_sub(now - it));
            if !left.is_zero() || table.dirty.len() >= CHANGES_MAX / 2 {
                return Some(now + left.min(LINGER_CHECKED_EVERY));
            }
            let filter = filter.clone();
            table.lingering.pop_front();
            if let Some(route) = table.filters.get_mut(&filter) {
                route.is_lingering = false;
                if route.subscribers == 0 && route.mark_dirty() {
                    table.dirty.push_back((table.ticket, filter));
                }
            }
        }
        table.lingering.shrink_to(CHANGES_MAX);
        None
    }

    /// Proposes the changes. Returns the index in the control log and the ordinals of the refused changes, or `None` on failure.
    async fn announce(&self, changes: &[RouteChange]) -> Option<(u64, Vec<u32>)> {
        let NodeIncarnation { node, incarnation } = self.inner.local;
        let command = ControlCommand::Routes {
            node,
            incarnation,
            changes: changes.to_vec(),
        };
        match self.inner.control.propose(command).await {
            Ok((index, ControlAnswer::Done)) => Some((index, Vec::new())),
            Ok((index, ControlAnswer::RoutesRefused { ordinals })) => Some((index, ordinals)),
            Ok((_, answer)) => {
                tracing::warn!(target: LOG, ?answer, "the control group refused this node's routes");
                None
            }
            Err(error) => {
                tracing::debug!(target: LOG, %error, "route announcement failed, retrying");
                None
            }
        }
    }

    /// Marks the routes that the control group refused.
    fn mark_refused(&self, changes: &[RouteChange], ordinals: &[u32]) {
        let mut table = self.inner.table.lock();
        for change in ordinals.iter().filter_map(|at| changes.get(*at as usize)) {
            magpie_metrics::ROUTES_REFUSED_TOTAL.increment(1);
            table.refuse(&change.filter);
        }
    }

    /// Forgets the filters that have neither subscribers nor an announced route.
    fn forget_unused(&self, changes: Vec<RouteChange>) {
        let mut table = self.inner.table.lock();
        for RouteChange { filter, members } in changes {
            let is_unused = |it: &Route| it.subscribers == 0 && it.announced == 0 && !it.is_dirty;
            if members == 0 && table.filters.get(&filter).is_some_and(is_unused) {
                table.filters.remove(&filter);
                table.covers.end(&filter);
            }
        }
    }

    /// Resolves when every other live member has applied an index of the control log.
    async fn applied_everywhere(&self, index: u64) {
        let ours = self.inner.local.node;
        let others: Vec<NodeId> = self.inner.control.state(|state| {
            let live = state
                .members()
                .values()
                .filter(|member| state.is_serving(member.id));
            live.map(|member| member.id)
                .filter(|node| *node != ours)
                .collect()
        });
        let control = &self.inner.control;
        let asked = others
            .into_iter()
            .map(|node| control.applied_on(node, index));
        futures::future::join_all(asked).await;
        self.inner.control.wait_applied(index).await;
    }
}

impl Table {
    /// The route that counts the subscribers of a filter: its own while that has any, and else its cover.
    fn route_of<'a>(&'a self, filter: &'a TopicFilter) -> &'a TopicFilter {
        let has_own = || {
            self.filters
                .get(filter)
                .is_some_and(|it| it.subscribers > 0)
        };
        self.covers
            .of(filter)
            .filter(|_| !has_own())
            .unwrap_or(filter)
    }

    /// Schedules the withdrawal of those `filters` that are unknown here. Returns whether there were any.
    fn adopt(&mut self, filters: Vec<TopicFilter>) -> bool {
        let before = self.filters.len();
        for filter in filters {
            self.filters.entry(filter).or_insert_with_key(|filter| {
                self.lingering.push_front((None, filter.clone()));
                Route {
                    is_lingering: true,
                    ..Route::default()
                }
            });
        }
        self.filters.len() > before
    }

    /// Adds a subscriber, and returns the ticket of its route's last change, which may be that of an earlier subscriber.
    fn add(&mut self, filter: &TopicFilter) -> u64 {
        let filter = self.route_of(filter).clone();
        self.change(filter, |route| route.subscribers += 1)
    }

    fn keep_in_order(&mut self, filter: &TopicFilter) -> u64 {
        if !self.filters.contains_key(filter) {
            return 0;
        }
        self.change(filter.clone(), |it| it.is_in_order = it.subscribers > 0)
    }

    /// Changes a route, and queues it if that must be announced. Returns the ticket of its last change.
    fn change(&mut self, filter: TopicFilter, change: impl FnOnce(&mut Route)) -> u64 {
        let route = self.filters.entry(filter.clone()).or_default();
        change(route);
        if route.has_changed(&filter) {
            if route.mark_dirty() {
                self.dirty.push_back((self.ticket, filter));
            }
            self.ticket += 1;
            route.ticket = self.ticket;
        }
        route.ticket
    }

    /// Takes the next batch of changes to announce, with the last ticket that it completes.
    fn take_changes(&mut self) -> (Vec<RouteChange>, u64) {
        let mut changes = Vec::new();
        let mut bytes = 0;
        while changes.len() < CHANGES_MAX
            && bytes < CHANGES_BYTES
            && let Some((_, filter)) = self.dirty.pop_front()
        {
            if let Some(route) = self.filters.get_mut(&filter) {
                // Count it as announced now, so that a change during the proposal is detected.
                route.announced = route.count_to_announce(&filter);
                (route.is_dirty, route.is_refused) = (false, false);
                bytes += filter.as_str().len();
                changes.push(RouteChange {
                    members: route.announced,
                    filter,
                });
            }
        }
        if self.dirty.is_empty() {
            self.dirty.shrink_to(CHANGES_MAX);
        }
        let next = self.dirty.front();
        (changes, next.map_or(self.ticket, |(before, _)| *before))
    }

    fn remove(&mut self, filter: &TopicFilter) {
        let Some(route) = self.filters.get_mut(filter) else {
            return;
        };
        route.subscribers = route.subscribers.saturating_sub(1);
        route.is_in_order &= route.subscribers > 0;
        if route.subscribers == 0 && !filter.is_shared() {
            if !std::mem::replace(&mut route.is_lingering, true) {
                self.lingering
                    .push_back((Some(Instant::now()), filter.clone()));
            }
        } else if route.has_changed(filter) {
            // No linger for share groups: nodes are chosen by member count, so a decrease must be announced promptly.
            if route.mark_dirty() {
                self.dirty.push_back((self.ticket, filter.clone()));
            }
        } else if route.subscribers == 0 && route.is_refused && !route.is_dirty {
            // The route was refused, so there is nothing to withdraw.
            self.filters.remove(filter);
        }
    }

    fn refuse(&mut self, filter: &TopicFilter) {
        if let Some(route) = self.filters.get_mut(filter) {
            route.announced = 0;
            route.is_refused = true;
        }
        if !std::mem::replace(&mut self.has_refusals, true) {
            // Log only once: there may be a refusal for every client.
            tracing::warn!(
                target: LOG,
                // `?` escapes control characters, so a filter cannot inject terminal commands.
                ?filter,
                "the cluster's route table is full, subscription refused; further refusals are not logged"
            );
        }
    }
}

impl Route {
    /// The count to announce: the members of a share group, otherwise 1 if there is any subscriber.
    fn count_to_announce(&self, filter: &TopicFilter) -> u32 {
        if self.is_in_order {
            self.subscribers | IN_ORDER
        } else if filter.is_shared() {
            self.subscribers
        } else {
            self.subscribers.min(1)
        }
    }

    /// Returns whether the caller must queue the route, because it is not queued yet.
    const fn mark_dirty(&mut self) -> bool {
        !std::mem::replace(&mut self.is_dirty, true)
    }

    fn has_changed(&self, filter: &TopicFilter) -> bool {
        self.count_to_announce(filter) != self.announced
    }
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    /// `tracing` caches for all threads whether a log statement is enabled. A test without a subscriber must not decide that for the other.
    static REFUSING: Mutex<()> = Mutex::new(());

    /// A table that has told the others of one subscriber, and that they have no room for it.
    fn refused(filter: &TopicFilter) -> Table {
        let mut table = Table::default();
        let route = Route {
            subscribers: 1,
            announced: 1,
            ..Route::default()
        };
        table.filters.insert(filter.clone(), route);
        table.refuse(filter);
        table
    }

    #[test]
    fn nothing_is_left_of_a_share_group_that_was_refused() {
        let _alone = REFUSING.lock();
        let filter = TopicFilter::from_static("$share/workers/jobs");
        let mut table = refused(&filter);
        table.remove(&filter);
        assert!(table.filters.is_empty() && table.dirty.is_empty());
    }

    #[test]
    fn a_subscription_does_not_wait_for_later_ones() {
        let mut table = Table::default();
        let first = TopicFilter::from_static("z");
        let mut tickets = vec![table.add(&first)];
        for number in 0..CHANGES_MAX {
            let filter = TopicFilter::try_from(format!("a/{number}").as_str());
            tickets.push(table.add(&filter.expect("it is valid")));
        }
        let repeated = table.add(&first);

        let (changes, completed) = table.take_changes();
        assert_eq!((changes.len(), &changes[0].filter), (CHANGES_MAX, &first));
        assert_eq!(completed, tickets[CHANGES_MAX - 1]);
        let (changes, completed) = table.take_changes();
        assert_eq!((changes.len(), completed), (1, repeated));
    }

    #[derive(Clone, Default)]
    struct Written(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Written {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_filter_in_the_log_cannot_begin_a_line_or_command_a_terminal() {
        let _alone = REFUSING.lock();
        let written = Written::default();
        let writer = written.clone();
        let log = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(move || writer.clone())
            .finish();
        tracing::subscriber::with_default(log, || {
            refused(&TopicFilter::from_static("a\n\u{1b}[2Jb"));
        });
        let mut written = written.0.lock().clone();
        assert_eq!(written.pop(), Some(b'\n'));
        assert!(!written.is_empty() && !written.iter().any(u8::is_ascii_control));
    }
}

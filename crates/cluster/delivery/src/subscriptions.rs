//! This node's subscriptions as the cluster sees them: the filters that its tails and routes cover, and the barriers of a SUBSCRIBE.

mod route_covers;

use std::sync::{Arc, OnceLock};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use magpie_codec::TopicFilter;
use magpie_control::{Budget, ControlGroup, ControlPlane};
use magpie_partitions::query::{partition_id, replica};
use magpie_partitions::{Error, Partitions, Watch};
use magpie_rpc::Incoming;
use magpie_state::{PartitionId, Position, partitions_of};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};

use self::route_covers::RouteCovers;
use crate::direct::routes::Routes;
use crate::tail::barrier::{AdaptiveTimeout, TailBarrier};
use crate::tail::{Feeds, Interest};
use crate::{Tail, proto};

/// The tails of all partitions, indexed by partition.
struct Tails {
    /// Each tail's consumer takes the sender of its progress.
    untaken: Mutex<Vec<Option<watch::Sender<u64>>>>,
    barrier: TailBarrier,
    interest: Interest,
}

/// Registers the filters of this node's subscribers, and hands out the tails that bring their messages. Cheap to clone.
#[derive(Clone)]
pub struct Subscriptions {
    partitions: Partitions,
    control: ControlGroup,
    covers: Arc<RouteCovers>,
    routes: Routes,
    budget: Budget,
    feeds: Feeds,
    tails: Arc<OnceLock<Tails>>,
}

impl Subscriptions {
    /// Starts to announce routes.
    pub fn new(partitions: &Partitions, plane: &ControlPlane, feeds: Feeds) -> Self {
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            covers: Arc::new(RouteCovers::new(&partitions.config.route_covers)),
            routes: Routes::start(partitions, plane),
            budget: plane.budget.clone(),
            feeds,
            tails: Arc::default(),
        }
    }

    /// Creates the tails, once the number of partitions is known.
    pub fn form(&self, plane: &ControlPlane) {
        let senders = Vec::from_iter(self.partitions.all().map(|_| watch::Sender::new(0)));
        let interest = Interest::new(self.partitions.count());
        self.tails.get_or_init(|| Tails {
            barrier: TailBarrier {
                partitions: self.partitions.clone(),
                control: plane.control.clone(),
                members: plane.members.clone(),
                passed: senders.iter().map(watch::Sender::subscribe).collect(),
                interest: interest.clone(),
                timeout: AdaptiveTimeout::default(),
            },
            interest,
            untaken: Mutex::new(senders.into_iter().map(Some).collect()),
        });
    }

    /// The tail of one partition. There is one consumer per partition and node.
    ///
    /// # Panics
    /// If it was taken before, or before the cluster has formed.
    #[must_use]
    pub fn take_tail(&self, partition: PartitionId) -> Tail {
        let passed = self.tails().untaken.lock()[usize::from(partition.0)].take();
        let passed = passed.expect("a tail has one consumer");
        let feeds = self.feeds.clone();
        let interest = self.tails().interest.clone();
        Tail::new(partition, self.partitions.clone(), feeds, interest, passed)
    }

    /// Registers this node's interest in `filters`: with the leaders that serve its remote tails and, for the direct class, with every
    /// node. Registrations are counted, so each needs one [`unwatch`](Self::unwatch). This includes shared filters (`$share/...`).
    /// The cluster sees the cover of a filter that `route_covers` contains.
    #[must_use]
    pub fn watch<'a>(&self, filters: impl IntoIterator<Item = &'a TopicFilter>) -> Watch {
        let mut watch = Watch::default();
        for filter in filters {
            let filter = self.covers.widen(filter);
            watch.route = self.routes.add(filter).max(watch.route);
            // Members of share groups receive their messages by assignment, not from the tail.
            if !filter.is_shared() {
                watch.interest = self.tails().interest.add(filter).max(watch.interest);
            }
        }
        watch
    }

    /// Makes a watched share group keep the direct messages of each topic on one member, while this node has members of it.
    /// Resolves like [`routed`](Self::routed).
    pub fn keep_in_order(&self, filter: &TopicFilter) -> BoxFuture<'_, ()> {
        Box::pin(self.routes.visible(self.routes.keep_in_order(filter)))
    }

    /// Takes note that these watched filters are those of topic memberships. Once a node has many, they need no routes of their own.
    pub fn note_memberships<'a>(&self, filters: impl IntoIterator<Item = &'a TopicFilter>) {
        let uncovered = filters
            .into_iter()
            .filter(|it| self.covers.of(it).is_none());
        self.routes.note_memberships(uncovered);
    }

    /// Resolves when this node's tails have offered the messages up to these committed positions.
    pub fn offered(&self, ends: Vec<(PartitionId, Position)>) -> BoxFuture<'static, ()> {
        let barrier = self.barrier().clone();
        Box::pin(async move {
            let passed = ends
                .iter()
                .map(|(of, end)| barrier.passed_here(*of, end.index()));
            futures::future::join_all(passed).await;
        })
    }

    /// Waits until the filters of `watch` are in effect, and this node's tails have passed everything that was committed in `partitions`
    /// before the call. Returns an index per partition; every later commit has a higher one.
    ///
    /// The index is `None` if the partition is unavailable, or if the leader does not answer, or its log does not reach this node, within four fifths of the publish deadline.
    /// So a node without quorum acknowledges no SUBSCRIBE.
    pub fn passed<'a>(
        &'a self,
        partitions: &'a [PartitionId],
        watch: Watch,
    ) -> BoxFuture<'a, Vec<Option<u64>>> {
        Box::pin(async move {
            let passed = partitions.iter().map(async |partition| {
                let passing = async {
                    let interest = &self.tails().interest;
                    let in_force = || interest.in_force(*partition, watch.interest);
                    // Otherwise the leader's confirmation of the filters reports its progress.
                    if in_force().now_or_never().is_some() {
                        self.barrier().hurry(*partition);
                    }
                    let committed = self.partitions.read_indexes(*partition).ask().await?;
                    // The filters travel meanwhile. A leader skips messages until it has them.
                    let index = committed.max(in_force().await);
                    self.barrier().passed_here(*partition, index).await?;
                    Some(index)
                };
                // The session gives up at the publish deadline, so the refusal has to come earlier.
                let within = self.partitions.config.publish_deadline * 4 / 5;
                let passing = std::pin::pin!(passing);
                let passing = self.partitions.outages().during(*partition, passing);
                tokio::time::timeout(within, passing).await.ok()?.ok()?
            });
            futures::future::join_all(passed).await
        })
    }

    /// Resolves when every live node has applied the routes of `watch`, or after a short timeout.
    pub fn routed(&self, watch: Watch) -> BoxFuture<'_, ()> {
        Box::pin(self.routes.visible(watch.route))
    }

    /// Whether the route of `filter` was refused because the cluster's route table is full.
    pub fn is_refused(&self, filter: &TopicFilter) -> bool {
        self.routes.is_refused(self.covers.widen(filter))
    }

    /// Whether a filter must be refused, because it needs a new route and the control group has no
    /// memory left. The refusal is counted.
    pub fn lacks_memory_for(&self, filter: &TopicFilter) -> bool {
        let is_refused =
            self.budget.is_control_full() && !self.routes.has(self.covers.widen(filter));
        if is_refused {
            self.budget.note_refusal();
        }
        is_refused
    }

    /// Undoes one [`watch`](Self::watch). The route of a non-shared filter is removed some seconds after its last `unwatch`, in a batch
    /// with others.
    pub fn unwatch(&self, filter: &TopicFilter) {
        let filter = self.covers.widen(filter);
        self.routes.remove(filter);
        if !filter.is_shared() {
            self.tails().interest.remove(filter);
        }
    }

    /// A filter to add to this node's `route_covers`, if the cluster's routes take much of its memory, and that would remove many.
    pub fn suggested_cover(&self) -> Option<TopicFilter> {
        let budget = self.partitions.config.memory_budget()?;
        self.control.state(|state| {
            let suggest = || route_covers::suggest(state, self.partitions.local.node);
            state.are_routes_large(budget).then(suggest)?
        })
    }

    /// Whether this node's tails offer all replicated messages. Otherwise some offer only those of the filters whose
    /// [`watch`](Self::watch) is in effect.
    pub fn has_unfiltered_tails(&self) -> bool {
        self.tails().interest.are_all_local()
    }

    /// How far this node's tails have come in the partitions that `filter` can match, including the messages that they have filtered out.
    pub fn tail_positions(&self, filter: &TopicFilter) -> Vec<(PartitionId, Position)> {
        let position = |partition: PartitionId| {
            let index = *self.progress(partition).borrow();
            (partition, Position::end_of(index))
        };
        partitions_of(filter, self.partitions.count())
            .map(position)
            .collect()
    }

    /// Whether a partition has committed its log up to a position.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if the partition has no leader.
    pub fn has_committed(
        &self,
        partition: PartitionId,
        position: Position,
    ) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(async move {
            let passed = *self.progress(partition).borrow();
            Ok(position.index() <= passed
                || position.index() <= self.partitions.read_index(partition).await?)
        })
    }

    /// The index that the tail of a partition has passed; `None` before the cluster has formed.
    pub fn passed_index(&self, partition: usize) -> Option<u64> {
        Some(*self.tails.get()?.barrier.passed.get(partition)?.borrow())
    }

    /// Serves the tail of a node that has no replica.
    pub(crate) async fn serve_tail(
        &self,
        request: Request<Incoming<proto::TailRequest>>,
    ) -> Result<ReceiverStream<Result<proto::TailChunk, Status>>, Status> {
        let mut requests = request.into_inner();
        let first = requests.first().await?;
        let partition = partition_id(first.partition)?;
        let group = replica(&self.partitions.groups, partition)?;
        let stop = self.partitions.stop.clone();
        let chunks = self.feeds.serve(partition, group, first, requests, stop);
        Ok(ReceiverStream::new(chunks))
    }

    /// Serves another node's `Passed` call.
    pub(crate) async fn serve_passed(
        &self,
        request: proto::PassedRequest,
    ) -> Result<proto::PassedReply, Status> {
        match self.tails.get() {
            Some(tails) => tails.barrier.serve_passed(&request).await,
            // A node that is starting has no subscribers to wait for.
            None => Ok(proto::PassedReply {}),
        }
    }

    pub(crate) fn barrier(&self) -> &TailBarrier {
        &self.tails().barrier
    }

    fn progress(&self, partition: PartitionId) -> &watch::Receiver<u64> {
        &self.barrier().passed[usize::from(partition.0)]
    }

    fn tails(&self) -> &Tails {
        self.tails
            .get()
            .expect("the tails are used after the cluster has formed")
    }
}

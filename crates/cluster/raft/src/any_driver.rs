//! A type-erased [`Driver`], so that openraft is compiled once and not once per state machine type.
//!
//! It only forwards calls; the logic is in `driver`.

use std::io;

use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream};
use magpie_state::StateMachine;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{OptionalSend, alias};

use super::driver::Driver;
use super::entry::{LogId, SnapshotMeta, StoredMembership, Types};
use super::snapshot::SnapshotBody;

pub(super) type Raft = openraft::Raft<Types, AnyDriver>;

type Snapshot = alias::SnapshotOf<Types, SnapshotBody>;
type Entries<'a> =
    &'a mut (dyn Stream<Item = io::Result<EntryResponder<Types>>> + Send + Unpin + 'a);

/// A [`Driver`] of any state machine.
pub(super) struct AnyDriver(Box<dyn Drive>);

impl<M: StateMachine> From<Driver<M>> for AnyDriver {
    fn from(driver: Driver<M>) -> Self {
        Self(Box::new(driver))
    }
}

/// The dyn-compatible form of openraft's [`RaftStateMachine`] and [`RaftSnapshotBuilder`].
trait Drive: Send + Sync {
    fn applied_state(&mut self) -> BoxFuture<'_, io::Result<(Option<LogId>, StoredMembership)>>;
    fn apply<'a>(&'a mut self, entries: Entries<'a>) -> BoxFuture<'a, io::Result<()>>;
    fn snapshot_builder(&self) -> AnyDriver;
    fn build_snapshot(&mut self) -> BoxFuture<'_, io::Result<Snapshot>>;
    fn install_snapshot<'a>(
        &'a mut self,
        meta: &'a SnapshotMeta,
        body: SnapshotBody,
    ) -> BoxFuture<'a, io::Result<()>>;
    fn current_snapshot(&mut self) -> BoxFuture<'_, io::Result<Option<Snapshot>>>;
}

impl<M: StateMachine> Drive for Driver<M> {
    fn applied_state(&mut self) -> BoxFuture<'_, io::Result<(Option<LogId>, StoredMembership)>> {
        RaftStateMachine::applied_state(self).boxed()
    }

    fn apply<'a>(&'a mut self, entries: Entries<'a>) -> BoxFuture<'a, io::Result<()>> {
        RaftStateMachine::apply(self, entries).boxed()
    }

    fn snapshot_builder(&self) -> AnyDriver {
        self.clone().into()
    }

    fn build_snapshot(&mut self) -> BoxFuture<'_, io::Result<Snapshot>> {
        RaftSnapshotBuilder::build_snapshot(self).boxed()
    }

    fn install_snapshot<'a>(
        &'a mut self,
        meta: &'a SnapshotMeta,
        body: SnapshotBody,
    ) -> BoxFuture<'a, io::Result<()>> {
        RaftStateMachine::install_snapshot(self, meta, body).boxed()
    }

    fn current_snapshot(&mut self) -> BoxFuture<'_, io::Result<Option<Snapshot>>> {
        RaftStateMachine::get_current_snapshot(self).boxed()
    }
}

impl RaftStateMachine<Types> for AnyDriver {
    type SnapshotData = SnapshotBody;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.0.applied_state().await
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        self.0.apply(&mut entries).await
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.0.snapshot_builder()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        body: SnapshotBody,
    ) -> io::Result<()> {
        self.0.install_snapshot(meta, body).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.0.current_snapshot().await
    }
}

impl RaftSnapshotBuilder<Types> for AnyDriver {
    type SnapshotData = SnapshotBody;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.0.build_snapshot().await
    }
}

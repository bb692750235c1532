//! Sends the history of a backup to the running cluster that awaits it. See ADR 21.
//!
//! It works in passes. Each asks the leaders what they lack, and reads the files that have it, the newest first. So it keeps no state of its
//! own: it can be interrupted at any time, and a piece that a failover loses is sent in the next pass.

mod calls;
mod links;
mod pass;

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use calls::Calls;
pub use calls::{CallError, RefillEvent, RunningCluster};
use magpie_backup::Repository;
use magpie_cluster::history_proto::history_fill_reply::Outcome;
use magpie_cluster::history_proto::history_fill_request::Step;
use magpie_state::{ClusterId, PartitionId};
use pass::Pass;

use crate::Error;

/// It gives up after this many passes in a row in which no piece was accepted.
const FRUITLESS_PASSES_MAX: u32 = 10;

/// The backup that a cluster awaits.
#[derive(Debug, Clone, Copy)]
pub struct Awaited {
    /// The cluster that it is from.
    pub cluster: ClusterId,
    /// When it began, in Unix milliseconds.
    pub started_ms: u64,
    /// The number of nodes that its cluster had.
    pub nodes: u64,
}

/// Fills a cluster that awaits history.
pub struct Refill<'a> {
    calls: Calls<'a>,
    awaited: Awaited,
}

/// The result of a fill.
#[derive(Debug, Default)]
pub struct Refilled {
    /// The number of messages that were sent, including erased ones, which the cluster leaves out.
    pub messages: u64,
    /// The files that cannot be read, each with the cause.
    pub failures: Vec<(PathBuf, String)>,
    /// The partitions in which the backup itself lacks a range. That is a gap now.
    pub gaps: BTreeSet<PartitionId>,
    /// The partitions that still await history.
    pub unfinished: BTreeSet<PartitionId>,
}

impl<'a> Refill<'a> {
    /// Returns `None` if the cluster awaits no history.
    ///
    /// # Errors
    /// [`Error::Refill`].
    pub fn begin(cluster: &'a dyn RunningCluster) -> Result<Option<Self>, Error> {
        let mut calls = Calls::new(cluster)?;
        calls.partitions = u16::try_from(calls.status(PartitionId(0))?.partitions).unwrap_or(0);
        for partition in (0..calls.partitions).map(PartitionId) {
            if let Some(it) = calls.status(partition)?.awaited {
                let cluster = ClusterId::parse(&it.cluster).unwrap_or_default();
                calls.source = it.cluster;
                let awaited = Awaited {
                    cluster,
                    started_ms: it.started_ms,
                    nodes: it.nodes,
                };
                return Ok(Some(Self { calls, awaited }));
            }
        }
        Ok(None)
    }

    /// The backup from which the cluster was restored.
    pub const fn awaited(&self) -> Awaited {
        self.awaited
    }

    /// Waits until the cluster has at least this many nodes and has spread its replicas over all, so that each node receives only its share.
    /// Returns their number.
    ///
    /// # Errors
    /// [`Error::Refill`].
    pub fn wait_for_nodes(&self, nodes: u64) -> Result<u64, Error> {
        loop {
            let status = self.calls.status(PartitionId(0))?;
            match status.nodes {
                found if found < nodes => {
                    self.calls.wait(format!("{found} of {nodes} nodes are up"))
                }
                _ if status.is_placing => self
                    .calls
                    .wait("replicas are moving to their nodes".to_owned()),
                found => return Ok(found),
            }
        }
    }

    /// Sends the history of the backup `name` and of its chain, from `parallel` files at a time. That is the awaited backup, or an earlier
    /// one of its cluster, which makes up for a damaged file.
    ///
    /// # Errors
    /// [`Error::Backup`] if that backup cannot be opened; [`Error::Refill`]. What was sent stays.
    pub fn run(
        &self,
        repository: &dyn Repository,
        name: &str,
        parallel: NonZeroUsize,
    ) -> Result<Refilled, Error> {
        let mut result = Refilled::default();
        let mut pass = Pass::new(self, repository, name, &mut result)?;
        let mut fruitless = 0;
        while pass.survey()? {
            fruitless = if pass.send(parallel, &mut result)? {
                0
            } else {
                fruitless + 1
            };
            if fruitless > FRUITLESS_PASSES_MAX {
                return Err(Error::Refill("the cluster keeps losing the pieces that it has received; check magpie ctl status".to_owned()));
            }
            for partition in pass.complete(&mut result)? {
                self.end(partition)?;
            }
        }
        result.unfinished = pass.unfinished();
        result.failures.extend(pass.outdated());
        Ok(result)
    }

    /// Ends the wait of a partition, unless its leader lacks something again, as a new one may.
    fn end(&self, partition: PartitionId) -> Result<(), Error> {
        loop {
            let reply = self.calls.call(partition, Some(Step::End(true)))?;
            if reply.outcome() != Outcome::Later
                || !self.calls.status(partition)?.missing.is_empty()
            {
                return Ok(());
            }
            self.calls
                .wait(format!("partition {partition}: {}", reply.reason));
        }
    }
}

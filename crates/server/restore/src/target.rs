//! Writes the replicas of the new data directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use magpie_backup::Group;
use magpie_cluster::{CONTROL, group_of};
use magpie_raft::{FirstReplica, GroupId, StoredRow, Stores};
use magpie_state::partition::PartitionState;
use magpie_state::{NodeId, Row, RowValue, StateMachine, Tables};
use magpie_storage::{DataDir, Disk as _, Log, Options, PayloadDir, RealDisk, SledStore};

use crate::{Error, STORE_CACHE_BYTES};

/// Bytes of rows that are collected for one write.
const BATCH_BYTES: usize = 1 << 20;
/// On a full disk, the store and the log wait for space without a limit. A restore stops well before that.
const FREE_BYTES_MIN: u64 = 128 << 20;

/// The open log and store of the new directory.
pub(crate) struct Target {
    path: PathBuf,
    log: Log,
    stores: Stores,
}

/// A group whose rows are being written.
pub(crate) struct NewGroup<'a> {
    target: &'a Target,
    replica: FirstReplica,
    batch: Vec<StoredRow>,
    batch_bytes: usize,
}

impl Target {
    pub(crate) fn open(dir: &DataDir) -> Result<Self, Error> {
        check_space(dir.path())?;
        // The node adds the spare segments when it starts.
        let options = Options {
            spare_segments: 0,
            ..Options::default()
        };
        Ok(Self {
            path: dir.path().to_owned(),
            log: Log::open(dir.log_dir(), options, RealDisk)?.0,
            stores: Stores {
                rows: Arc::new(SledStore::open(dir.db_dir(), STORE_CACHE_BYTES)?),
                payloads: PayloadDir::new(dir.payload_dir(), RealDisk),
            },
        })
    }

    pub(crate) fn begin(&self, group: Group) -> Result<NewGroup<'_>, Error> {
        check_space(&self.path)?;
        let replica = FirstReplica::begin(&self.stores, group_id(group), tables(group));
        Ok(NewGroup {
            target: self,
            replica: replica.map_err(Error::io(&self.path))?,
            batch: Vec::new(),
            batch_bytes: 0,
        })
    }
}

impl NewGroup<'_> {
    pub(crate) fn put(&mut self, row: StoredRow) -> Result<(), Error> {
        self.batch_bytes += row.0.len() + row.1.len();
        // A slice of a log entry or of a backup's block would keep all of that in memory.
        self.batch.push((row.0, row.1.to_vec().into()));
        if self.batch_bytes >= BATCH_BYTES {
            self.write_batch()?;
        }
        Ok(())
    }

    pub(crate) fn write_batch(&mut self) -> Result<(), Error> {
        check_space(&self.target.path)?;
        self.batch_bytes = 0;
        let written = self.replica.put(std::mem::take(&mut self.batch));
        written.map_err(Error::io(&self.target.path))
    }

    /// Adds the rows of the state, apart from its messages, and makes the group durable with `node` as its only voter.
    pub(crate) fn finish(
        mut self,
        state: &impl StateMachine,
        node: NodeId,
        index: u64,
    ) -> Result<(), Error> {
        let mut rows = state.rows();
        // The store takes rows fastest in the order of their keys.
        rows.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        for Row { key, value } in rows {
            if let Some(RowValue::Bytes(value)) = value {
                self.put((key, value))?;
            }
        }
        self.write_batch()?;
        let finished = self.replica.finish(&self.target.log, node, index);
        finished.map_err(Error::io(&self.target.path))
    }
}

pub(crate) const fn group_id(group: Group) -> GroupId {
    match group {
        Group::Control => CONTROL,
        Group::Partition(partition) => group_of(partition),
    }
}

pub(crate) const fn tables(group: Group) -> Tables {
    match group {
        Group::Control => Tables::NONE,
        Group::Partition(_) => PartitionState::TABLES,
    }
}

/// Fails if the disk of the directory `path` is nearly full.
pub(crate) fn check_space(path: &Path) -> Result<(), Error> {
    match RealDisk.free_bytes(path) {
        Ok(free) if free < FREE_BYTES_MIN => Err(Error::DiskFull {
            path: path.to_owned(),
            needed: FREE_BYTES_MIN,
        }),
        _ => Ok(()),
    }
}

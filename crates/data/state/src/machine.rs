//! The contract between a replicated state and the Raft group that drives it.

use bytes::Bytes;

use magpie_failpoint::Size;

use crate::{Position, RowEdits, Shard, ShardedTables};

/// With more changed rows than this, a state asks for a checkpoint. They are collected under its lock, so small checkpoints keep the pauses short.
pub(crate) const CHANGED_MAX: Size<usize> = Size::new(16_384, "trim", 256);

/// One row of a state, as checkpoints write it to the store and snapshots transfer it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// The prefix byte of the table, which is not 0xFF, followed by the key.
    pub key: Vec<u8>,
    /// `None` deletes the row.
    pub value: Option<RowValue>,
}

/// Where a row's value is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowValue {
    /// In the row itself. The state may share these bytes.
    Bytes(Bytes),
    /// The record at this position of the log, as [`StateMachine::extract`] returns it. A checkpoint copies it only once; the copy stays in the store
    /// until the row is deleted, even after the log is purged.
    Logged {
        /// The position of the record.
        position: Position,
    },
}

impl RowValue {
    /// The value, unless it is in the log. Shared bytes are copied.
    pub fn bytes(self) -> Option<Vec<u8>> {
        match self {
            Self::Bytes(bytes) => Some(bytes.into()),
            Self::Logged { .. } => None,
        }
    }
}

impl From<Vec<u8>> for RowValue {
    fn from(bytes: Vec<u8>) -> Self {
        Self::Bytes(bytes.into())
    }
}

impl From<Bytes> for RowValue {
    fn from(bytes: Bytes) -> Self {
        Self::Bytes(bytes)
    }
}

/// The tables of a state that a checkpoint keeps in files.
#[derive(Debug, Clone, Copy)]
pub struct Tables {
    /// The table whose rows are records of the log.
    pub records: Option<RecordTable>,
    /// The tables whose rows are divided into shards.
    pub sharded: Option<ShardedTables>,
}

impl Tables {
    /// All rows are in the store.
    pub const NONE: Self = Self {
        records: None,
        sharded: None,
    };
}

/// The table of a state whose rows are [records of the log](RowValue::Logged). A checkpoint keeps their values in payload files, and
/// loads only their keys into the state.
#[derive(Debug, Clone, Copy)]
pub struct RecordTable {
    /// The first byte of its keys. The position follows, big-endian, so that the rows sort in log order.
    pub prefix: u8,
    /// Summarizes a record.
    pub summary: fn(&Bytes) -> RecordSummary,
}

/// The parts of a record that a replica needs at its start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordSummary {
    /// Empty if the record is not a message.
    pub topic: Bytes,
    /// When it was published, in Unix milliseconds.
    pub published_ms: u64,
}

impl RecordTable {
    /// The key of the record at `position`.
    pub fn key(self, position: Position) -> Vec<u8> {
        [&[self.prefix], &position.0.to_be_bytes()[..]].concat()
    }

    /// The position in a key of this table; `None` for any other key.
    pub fn position(self, key: &[u8]) -> Option<Position> {
        let position = key.strip_prefix(&[self.prefix])?.try_into().ok()?;
        Some(Position(u64::from_be_bytes(position)))
    }
}

/// A deterministic state machine, fed with committed commands in log order.
///
/// The Raft driver owns it. It calls [`apply`](Self::apply) once per committed entry, takes the [changed rows](Self::take_changed) for a checkpoint,
/// and [all rows](Self::rows) for a snapshot. The driver itself stores the last applied index and the Raft configuration, in the same batch as the
/// rows.
pub trait StateMachine: Default + Send + Sync + 'static {
    /// The result that the proposer of a command receives.
    type Answer: Send + 'static;

    /// Selects the log records that a snapshot includes in addition to the rows of a checkpoint.
    type LogExcerpt: LogExcerpt + Default;

    /// The tables that are not in the store.
    const TABLES: Tables = Tables::NONE;

    /// Applies the encoded command that was committed at `index`. Indexes only grow, and skip Raft's own entries. If the command is
    /// [unreadable](Self::unreadable), it may be partly applied, so the state must be neither used nor stored afterwards.
    fn apply(&mut self, index: u64, command: &Bytes) -> Self::Answer;

    /// The decoding error, if the answer reports one. The replica must then stop, because skipping the command would make it diverge from the others
    /// unnoticed.
    fn unreadable(answer: &Self::Answer) -> Option<crate::DecodeError> {
        let _ = answer;
        None
    }

    /// The current value of each row that has changed since the last call.
    fn take_changed(&mut self) -> Vec<Row>;

    /// Describes some of the changes that the next [`take_changed`](Self::take_changed) returns.
    /// Nothing may be applied between the two calls.
    fn take_edits(&mut self) -> RowEdits {
        RowEdits::default()
    }

    /// Every row of a shard. All values are bytes.
    fn rows_of_shard(&self, _: Shard) -> Vec<Row> {
        Vec::new()
    }

    /// Every row. All values are `Some`. Rows that were copied from the log are `Logged`, even if the log has been purged since. Rows that the
    /// state never reads are left out once a checkpoint has taken them.
    fn rows(&self) -> Vec<Row>;

    /// Loads one row of a checkpoint or a snapshot into a fresh state. Rows arrive in any order.
    ///
    /// # Errors
    /// A row that this version cannot read.
    fn load(&mut self, row: Row) -> Result<(), crate::DecodeError>;

    /// Lets the row that was just loaded share its memory with an equal one of `old`, the state that
    /// this one is going to replace.
    fn share_row(&mut self, key: &[u8], old: &Self) {
        let _ = (key, old);
    }

    /// Returns a fresh state into which `fill` has [loaded](Self::load) rows. Its indexes are built
    /// once, at the end, so `fill` must do nothing else with it.
    ///
    /// # Errors
    /// That of `fill`.
    fn load_with<E>(fill: impl FnOnce(&mut Self) -> Result<(), E>) -> Result<Self, E> {
        let mut state = Self::default();
        fill(&mut state)?;
        Ok(state)
    }

    /// The index up to which the log may be purged once the current rows are on disk. Later entries must stay in the log, whatever else would allow
    /// purging them. It never decreases.
    fn purge_bound(&self) -> u64 {
        u64::MAX
    }

    /// The data format in which the rows may be stored, which is not the cluster's. Only a state with long keys or records reports it.
    fn format_of_rows(&self) -> crate::Version {
        crate::Version::FIRST
    }

    /// The data format that an encoded command needs. A group refuses to propose a command that the cluster cannot read yet.
    fn version_of(_command: &Bytes) -> crate::Version {
        crate::Version::FIRST
    }

    /// Whether the node copies the log elsewhere. Entries then stay in the log until it reports them as archived.
    fn is_archived(&self) -> bool {
        false
    }

    /// Whether a checkpoint is due because many rows are pending. This bounds the bytes that one checkpoint reads back from the log.
    fn wants_checkpoint(&self) -> bool {
        false
    }

    /// An upper estimate of the bytes of all rows, apart from the [records](Tables::records). No
    /// checkpoint writes more. It is read for each batch of commands, so it must be cheap.
    fn row_bytes_max(&self) -> u64 {
        u64::MAX
    }

    /// Extracts a record from a command, as the value of a [`Logged`](RowValue::Logged) row. Returns `None` if there is no such record.
    fn extract(command: &Bytes, ordinal: u32) -> Option<Bytes> {
        let _ = (command, ordinal);
        None
    }

    /// Whether the table of [records](Tables::records) has this position.
    fn holds_record(&self, _: Position) -> bool {
        false
    }

    /// Applies the erasures to a stored row. Returns false if nothing remains of it.
    fn filter_row(&self, key: &[u8], value: &mut Bytes) -> bool {
        let _ = (key, value);
        true
    }
}

/// Selects the records of the sender's log that a snapshot must include, as rows, in addition to its checkpoint. The receiver needs them because its
/// log begins after the snapshot.
pub trait LogExcerpt: Send + 'static {
    /// Inspects a row of the checkpoint. The caller passes all but those of shards before it calls
    /// the other methods.
    ///
    /// # Errors
    /// A row that this version cannot read.
    fn observe(&mut self, key: &[u8], value: &Bytes) -> Result<(), crate::DecodeError>;

    /// The first log index with records to include; `None` if there are none.
    fn first_index(&self) -> Option<u64>;

    /// The keys and values of the rows to include for one command.
    fn rows(&self, index: u64, command: &Bytes) -> Vec<(Vec<u8>, Bytes)>;
}

/// For a state whose snapshots need nothing from the log.
impl LogExcerpt for () {
    fn observe(&mut self, _: &[u8], _: &Bytes) -> Result<(), crate::DecodeError> {
        Ok(())
    }

    fn first_index(&self) -> Option<u64> {
        None
    }

    fn rows(&self, _: u64, _: &Bytes) -> Vec<(Vec<u8>, Bytes)> {
        Vec::new()
    }
}

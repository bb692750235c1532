//! Changes the files of the shards. The caller holds the checkpoint's lock, and takes three steps:
//!
//! 1. [Take](Shards::take) the changes of sharded rows, which writes the files, and
//!    [sync](Shards::sync) them.
//! 2. Commit the remaining rows, among which is the new catalog.
//! 3. [Publish](Shards::publish) the update, which removes the files that it has replaced.

use std::collections::BTreeMap;
use std::io;

use magpie_failpoint::fail_point;
use magpie_state::{Row, RowEdits, RowValue, Shard, Version};
use magpie_storage::{Error, ShardFile};
use tokio::sync::oneshot;

use super::catalog::{self, Catalog, Entry};
use super::{Shards, records};

/// Learns whether a rewrite is durable.
pub(crate) type Rewritten = oneshot::Sender<Result<(), Error>>;

/// The input of a checkpoint besides its changed rows.
#[derive(Default)]
pub(crate) struct ShardChanges {
    pub(crate) edits: RowEdits,
    pub(crate) rewrite: Option<Rewrite>,
}

/// Gives a shard a new file. If that fails, the checkpoint still succeeds, with the old one.
pub(crate) struct Rewrite {
    pub(crate) shard: Shard,
    /// All its rows, at the index of the checkpoint.
    pub(crate) rows: Vec<Row>,
    pub(crate) done: Rewritten,
}

/// The result of writing the files, which has yet to be committed.
pub(in crate::checkpoint) struct Update {
    catalog: Catalog,
    unsynced: Vec<ShardFile>,
    rewritten: Option<(Shard, Rewritten)>,
}

impl Shards {
    /// Moves the changes of the shards that have files out of `rows`, and adds the catalog.
    pub(in crate::checkpoint) fn take(
        &self,
        rows: &mut Vec<Row>,
        changes: ShardChanges,
        format: Version,
    ) -> io::Result<Update> {
        let mut update = self.begin(format);
        if let Some(rewrite) = changes.rewrite {
            self.rewrite(rewrite, &mut update);
        }
        self.append(rows, &changes.edits, &mut update)?;
        if update.catalog != self.status.lock().catalog {
            rows.push(catalog::to_row(&update.catalog));
        }
        Ok(update)
    }

    /// As [`take`](Self::take) and [`publish`](Self::publish), for the rows of a snapshot.
    pub(in crate::checkpoint) fn stage(
        &self,
        rows: &mut Vec<Row>,
        format: Version,
    ) -> io::Result<()> {
        let mut update = self.begin(format);
        self.append(rows, &RowEdits::default(), &mut update)?;
        if !update.unsynced.is_empty() {
            // A snapshot has each row once.
            for entry in update.catalog.values_mut() {
                *entry = Entry::new(entry.file);
            }
            rows.push(catalog::to_row(&update.catalog));
            self.status.lock().catalog = update.catalog;
        }
        Ok(())
    }

    /// Makes the files of a snapshot durable, after its last row.
    pub(in crate::checkpoint) fn finish_staging(&self) -> io::Result<()> {
        for file in self.current_files() {
            self.files.sync(file).map_err(io::Error::other)?;
        }
        self.load()
    }

    pub(in crate::checkpoint) fn sync(&self, update: &Update) -> io::Result<()> {
        for file in &update.unsynced {
            self.unless_lost(*file, self.files.sync(*file))?;
        }
        if update.has_written() {
            fail_point!("shards.written", [b""]);
        }
        Ok(())
    }

    /// Shows an update to readers, once its catalog is durable.
    pub(in crate::checkpoint) fn publish(&self, update: Update) -> io::Result<()> {
        if update.has_written() {
            fail_point!("shards.committed", [b""]);
        }
        self.set_catalog(update.catalog)?;
        self.remove_unused_files()?;
        if let Some((_, done)) = update.rewritten {
            // The caller may have stopped waiting.
            let _ = done.send(Ok(()));
        }
        Ok(())
    }

    /// Removes the files that are replaced, or left from a crash or a failed rewrite.
    pub(in crate::checkpoint) fn remove_unused_files(&self) -> io::Result<()> {
        let removed = self.files.retain(&self.current_files());
        removed.map_err(io::Error::other)
    }

    fn begin(&self, format: Version) -> Update {
        let status = self.status.lock();
        let mut catalog = status.catalog.clone();
        if self.tables.is_some() && format >= Version::MEMBERSHIP_FILES && !status.needs_conversion
        {
            for shard in Shard::all() {
                catalog.entry(shard).or_insert_with(|| Entry::empty(shard));
            }
        }
        Update {
            catalog,
            unsynced: Vec::new(),
            rewritten: None,
        }
    }

    fn rewrite(&self, Rewrite { shard, rows, done }: Rewrite, update: &mut Update) {
        let mut content = Vec::new();
        for Row { key, value } in rows {
            records::put_row(
                &mut content,
                &key,
                value.and_then(RowValue::bytes).as_deref(),
            );
        }
        let old = update.catalog.get(&shard);
        let number = old.map_or_else(
            || shard.number(),
            |it| it.file.number.wrapping_add(Shard::COUNT),
        );
        match self.files.create(number, &content) {
            Ok(file) => {
                magpie_failpoint::case!("a shard is rewritten");
                update.catalog.insert(shard, Entry::new(file));
                update.rewritten = Some((shard, done));
            }
            Err(error) => drop(done.send(Err(error))),
        }
    }

    fn append(&self, rows: &mut Vec<Row>, edits: &RowEdits, update: &mut Update) -> io::Result<()> {
        let mut by_shard = BTreeMap::<Shard, Vec<Row>>::new();
        for row in std::mem::take(rows) {
            match self
                .shard_of(&row.key)
                .filter(|it| update.catalog.contains_key(it))
            {
                Some(shard) => by_shard.entry(shard).or_default().push(row),
                None => rows.push(row),
            }
        }
        if let Some((shard, _)) = &update.rewritten {
            // The new file includes them.
            by_shard.remove(shard);
        }
        for (shard, entry) in &mut update.catalog {
            let mut more = Vec::new();
            for Row { key, value } in by_shard.remove(shard).unwrap_or_default() {
                let value = value.and_then(RowValue::bytes);
                entry.record(&mut more, &key, value.as_deref(), edits.get(&key));
            }
            if !more.is_empty() {
                self.unless_lost(entry.file, self.files.append(entry.file, &more))?;
                entry.file = entry.file.extended(&more);
                update.unsynced.push(entry.file);
            }
        }
        Ok(())
    }

    /// A lost file must not stop the group, whose memory has the only copy of its rows. The catalog
    /// still counts the bytes that were not written, so the file never passes for complete.
    fn unless_lost(&self, file: ShardFile, result: Result<(), Error>) -> io::Result<()> {
        match self.noting_damage(file, result) {
            Err(error) if !error.is_damage() => Err(io::Error::other(error)),
            _ => Ok(()),
        }
    }
}

impl Update {
    const fn has_written(&self) -> bool {
        !self.unsynced.is_empty() || self.rewritten.is_some()
    }
}

//! Records how far a replica has completed erasures, in the name of an empty file: `PREFIX-RECENT`, or `PREFIX-RECENT-OLD` while the two differ.

use std::path::Path;

use parking_lot::Mutex;

use crate::Error;
use crate::series::{create_dir, sync_dir};
use crate::store::file_names;

/// Two positions of erasures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Erased {
    /// Up to here, only old runs may have their entries, and only those of whole topics and senders.
    pub recent: u64,
    /// Up to here, no file has their entries. It does not exceed `recent`.
    pub old: u64,
}

impl Erased {
    /// Everything up to a position.
    pub const fn upto(position: u64) -> Self {
        Self {
            recent: position,
            old: position,
        }
    }

    /// The higher of each position.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            recent: self.recent.max(other.recent),
            old: self.old.max(other.old),
        }
    }
}

/// Positions that only rise.
pub(crate) struct Watermark {
    prefix: &'static str,
    value: Mutex<Erased>,
    /// Held during a write, which readers do not wait for.
    writing: Mutex<()>,
}

impl Watermark {
    pub(crate) fn find(prefix: &'static str, file_names: &[String]) -> Self {
        let parse = |name: &String| {
            let text = name.strip_prefix(prefix)?;
            let (recent, old) = text.split_once('-').unwrap_or((text, text));
            let [recent, old] = [recent, old].map(|it| u64::from_str_radix(it, 16).ok());
            Some(Erased {
                recent: recent?,
                old: old?,
            })
        };
        let value = file_names
            .iter()
            .filter_map(parse)
            .fold(Erased::default(), Erased::max);
        Self {
            prefix,
            value: Mutex::new(value),
            writing: Mutex::new(()),
        }
    }

    pub(crate) fn get(&self) -> Erased {
        *self.value.lock()
    }

    pub(crate) fn raise(&self, dir: &Path, to: Erased) -> Result<(), Error> {
        let _writing = self.writing.lock();
        let raised = to.max(self.get());
        if raised == self.get() {
            return Ok(());
        }
        self.write(dir, raised)
    }

    /// Writes the file again if it was deleted from its directory. Returns whether it was.
    pub(crate) fn save_deleted(&self, dir: &Path) -> Result<bool, Error> {
        let _writing = self.writing.lock();
        let names = file_names(dir)?;
        // An empty directory stays empty, so that the next start sees that all files are missing.
        let is_deleted = self.get() != Erased::default()
            && !names.is_empty()
            && !names.iter().any(|it| it.starts_with(self.prefix));
        if is_deleted {
            self.write(dir, self.get())?;
        }
        Ok(is_deleted)
    }

    fn write(&self, dir: &Path, raised: Erased) -> Result<(), Error> {
        let Erased { recent, old } = raised;
        let prefix = self.prefix;
        create_dir(dir)?;
        // The deletion of the runs with erased messages must be durable first.
        sync_dir(dir)?;
        let path = dir.join(match old == recent {
            true => format!("{prefix}{recent:x}"),
            false => format!("{prefix}{recent:x}-{old:x}"),
        });
        // A rename keeps the directory at one such file.
        match file_names(dir)?
            .iter()
            .find(|name| name.starts_with(prefix))
        {
            Some(older) => std::fs::rename(dir.join(older), &path),
            None => std::fs::write(&path, []),
        }
        .map_err(Error::io(&path))?;
        sync_dir(dir)?;
        *self.value.lock() = raised;
        Ok(())
    }
}

//! The generated files, which are collected in memory and then written as one new directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, bail, ensure};

const DIRECTORY_MODE: u32 = 0o700;

#[derive(Clone, Copy)]
pub(super) enum Mode {
    Public = 0o644,
    Secret = 0o600,
    Script = 0o755,
}

/// Files by their path, which has at most one directory. The type has no `Debug`, because it holds keys.
#[derive(Default)]
pub(super) struct Files(BTreeMap<String, Entry>);

#[derive(Clone)]
enum Entry {
    File(Mode, String),
    /// A symbolic link to the file of this name in the root.
    Link(&'static str),
}

impl Files {
    pub(super) fn add(&mut self, path: impl Into<String>, mode: Mode, text: impl Into<String>) {
        self.insert(path.into(), Entry::File(mode, text.into()));
    }

    fn insert(&mut self, path: String, entry: Entry) {
        let replaced = self.0.insert(path, entry);
        assert!(replaced.is_none(), "each file is added once");
    }

    /// Copies a file that has been added into a directory.
    pub(super) fn copy(&mut self, name: &str, directory: &str) {
        self.insert(format!("{directory}/{name}"), self.0[name].clone());
    }

    /// Makes a file that has been added appear in a directory, with any later edits.
    pub(super) fn link(&mut self, name: &'static str, directory: &str) {
        self.insert(format!("{directory}/{name}"), Entry::Link(name));
    }

    /// The text of a file that has been added.
    pub(super) fn text(&self, path: &str) -> &str {
        match &self.0[path] {
            Entry::File(_, text) => text,
            Entry::Link(name) => self.text(name),
        }
    }

    /// Whether a file in this directory is missing or different below the root of an earlier run.
    pub(super) fn differ_from(&self, root: &Path, directory: &str) -> bool {
        self.0.keys().any(|path| {
            Path::new(path).starts_with(directory)
                && !read(&root.join(path)).is_ok_and(|it| it == self.text(path))
        })
    }

    /// Writes a directory beside `to`, and renames it. The rename fails unless `to` is absent or
    /// an empty directory, so not even a concurrent run loses a file.
    pub(super) fn write(&self, to: &Path) -> anyhow::Result<()> {
        let (Some(parent), Some(name)) = (to.parent(), to.file_name()) else {
            bail!("--to must end with the name of a new directory, as in --to cluster");
        };
        let parent = Path::new(".").join(parent);
        let write = || {
            fs::create_dir_all(&parent)?;
            let mut partial = tempfile::Builder::new()
                .prefix(&format!("{}.partial-", name.display()))
                .permissions(Permissions::from_mode(DIRECTORY_MODE))
                .tempdir_in(&parent)?;
            self.write_into(partial.path())?;
            fs::rename(partial.path(), parent.join(name))?;
            partial.disable_cleanup(true);
            File::open(&parent)?.sync_all()
        };
        write().with_context(|| format!("{} cannot be created", to.display()))
    }

    fn write_into(&self, root: &Path) -> io::Result<()> {
        let mut directories = BTreeSet::new();
        for (path, entry) in &self.0 {
            if let Some((directory, _)) = path.split_once('/')
                && directories.insert(directory)
            {
                DirBuilder::new()
                    .mode(DIRECTORY_MODE)
                    .create(root.join(directory))?;
            }
            let (mode, text) = match entry {
                Entry::File(mode, text) => (mode, text),
                Entry::Link(name) => {
                    symlink(format!("../{name}"), root.join(path))?;
                    continue;
                }
            };
            let mut options = OpenOptions::new();
            options.write(true).create_new(true).mode(*mode as u32);
            let mut file = options.open(root.join(path))?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
        }
        for directory in directories {
            File::open(root.join(directory))?.sync_all()?;
        }
        File::open(root)?.sync_all()
    }
}

/// Fails early, and with advice, where [`Files::write`] would refuse.
pub(super) fn check_unused(to: &Path) -> anyhow::Result<()> {
    let shown = to.display();
    match fs::read_dir(to).map(|mut entries| entries.next()) {
        Ok(None) => Ok(()),
        Ok(Some(_)) => bail!(
            "{shown} is not empty, and magpie init overwrites nothing. Name a new directory with --to. \
             To add a node or to renew certificates, also name the existing one with --from"
        ),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => bail!("{shown} cannot be used as a directory: {error}"),
    }
}

/// The operator deletes the earlier directory, which must not take the new one with it.
pub(super) fn check_outside(to: &Path, from: &Path) -> anyhow::Result<()> {
    let from = resolve(from);
    ensure!(
        !resolve(to).starts_with(&from),
        "--to {} is inside {}, which it replaces. Name a directory beside that one",
        to.display(),
        from.display()
    );
    Ok(())
}

/// The absolute path without links and `..`, even if its end does not exist yet.
pub(super) fn resolve(path: &Path) -> PathBuf {
    let mut resolved = std::env::current_dir().unwrap_or_default();
    for component in path.components() {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
        }
        resolved = fs::canonicalize(&resolved).unwrap_or(resolved);
    }
    resolved
}

/// Reads a file of an earlier run.
pub(super) fn read(path: &Path) -> anyhow::Result<String> {
    magpie_config::read_text(path).with_context(|| format!("{} cannot be read", path.display()))
}

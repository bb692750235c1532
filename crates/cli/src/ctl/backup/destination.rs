//! Where a backup is written: a file, a stream, or a dated name in a directory or a bucket.

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use magpie_repository::{Location, NewFile, Upload};

/// Words that an operator may take for subcommands of `ctl backup`.
const VERBS: &str = "list ls show status info help create add new now start run take restore verify check inspect remove delete rm prune";

/// A destination that was checked before the backup is requested.
pub(super) enum Destination {
    /// A file that the command line names.
    File(Box<dyn Upload>, PathBuf),
    /// Standard output, a pipe or a device.
    Stream(Box<dyn Upload>, PathBuf),
    /// The name depends on whether the node sends an incremental backup.
    Dated(Location),
}

impl Destination {
    /// Opens what the command line names. `needs_directory` is a flag that only a directory or a bucket allows.
    pub(super) fn open(path: &Path, needs_directory: Option<&str>) -> anyhow::Result<Self> {
        let is_stdout = path == Path::new("-");
        let cannot_write = || cannot_write(path);
        if Location::is_url(path) {
            return Ok(Self::Dated(
                Location::open(path).with_context(cannot_write)?,
            ));
        }
        if !is_stdout && path.is_dir() {
            let location = Location::open(path)?;
            // This finds a missing permission before the cluster does any work.
            location.create("magpie", 0).with_context(cannot_write)?;
            return Ok(Self::Dated(location));
        }
        if let Some(word) = VERBS.split(' ').find(|it| path.as_os_str() == *it) {
            bail!(
                "`ctl backup` has no subcommands, and would write a backup into a file named {word}; if you want that, write ./{word}. \
                 See also `magpie backups list DIRECTORY`, `magpie inspect FILE` and `magpie restore`"
            );
        }
        if let Some((scheme, _)) = path.to_str().and_then(|it| it.split_once("://")) {
            bail!(
                "{scheme}:// is not supported; use s3://BUCKET/PREFIX, with the server's address in AWS_ENDPOINT_URL"
            );
        }
        if needs_directory.is_some() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
            bail!(
                "{} is not a directory; create it, or name a file and omit {}",
                path.display(),
                needs_directory.unwrap_or("the slash")
            );
        }
        let (stream, path) = if is_stdout {
            (
                io::stdout().as_fd().try_clone_to_owned().map(File::from),
                "standard output".into(),
            )
        } else if path.metadata().is_ok_and(|existing| !existing.is_file()) {
            (File::options().write(true).open(path), path.to_owned())
        } else {
            return Ok(Self::File(
                Box::new(NewFile::create(path).with_context(cannot_write)?),
                path.to_owned(),
            ));
        };
        let stream = stream.with_context(cannot_write)?;
        if stream.is_terminal() {
            bail!(
                "a backup is binary, and is not written to a terminal; name a file, or redirect the output"
            );
        }
        Ok(Self::Stream(Box::new(stream), path))
    }
}

pub(super) fn cannot_write(path: &Path) -> String {
    format!("{} cannot be written", path.display())
}

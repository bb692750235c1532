//! Lets a new node start although its settings name files inside its data directory, such as the
//! audit log or a secret. Otherwise, a directory with unknown files is refused.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use magpie_cluster::StartError;

use crate::Error;
use crate::config::NodeConfig;

/// Makes the data directory if it is to hold such files, and the directory of an audit log in it.
pub(crate) fn prepare(config: &NodeConfig) -> Result<(), Error> {
    let data_dir = &config.cluster.data_dir;
    let entries = config.files.iter().filter_map(|it| entry_in(data_dir, it));
    let entries = Vec::from_iter(entries);
    if entries.is_empty() {
        return Ok(());
    }
    match magpie_cluster::prepare_data_dir(&config.cluster, &entries) {
        // The start of the cluster waits for disk space.
        Ok(()) | Err(StartError::NoRoom(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let audit_log = config.audit_log.as_deref();
    let inside = audit_log.filter(|it| entry_in(data_dir, it).is_some());
    if let Some(directory) = inside.and_then(Path::parent) {
        // If this fails, opening the audit log reports the error.
        let _ = std::fs::create_dir_all(directory);
    }
    Ok(())
}

/// The entry of `directory` that is `file` or leads to it. Neither of them needs to exist.
fn entry_in(directory: &Path, file: &Path) -> Option<OsString> {
    // The file itself may be a link to another place.
    let file = std::path::absolute(file).ok()?;
    let file = resolved(file.parent()?)?.join(file.file_name()?);
    let below = file.strip_prefix(resolved(directory)?).ok()?;
    below.iter().next().map(OsString::from)
}

/// The absolute path, without the symbolic links in the part of it that exists.
fn resolved(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    path.ancestors().find_map(|existing| {
        let rest = path.strip_prefix(existing).ok()?;
        Some(existing.canonicalize().ok()?.join(rest))
    })
}

//! Distinguishes an open file that was deleted from one that was moved.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;

use crate::disk::current_path;

/// NFS and FUSE cannot keep a file without a name. They rename an open file instead of deleting it,
/// and remove it when it is closed.
const HIDDEN_PREFIXES: [&str; 2] = [".nfs", ".fuse_hidden"];

/// Whether a regular file was deleted, so that its content is lost when it is closed.
pub fn is_deleted(file: &File) -> bool {
    match file.metadata() {
        Ok(metadata) => metadata.is_file() && (metadata.nlink() == 0 || is_hidden(file)),
        // Another client of the NFS server has deleted it.
        Err(error) => error.kind() == ErrorKind::StaleNetworkFileHandle,
    }
}

fn is_hidden(file: &File) -> bool {
    let path = current_path(file).unwrap_or_default();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut numbers = HIDDEN_PREFIXES
        .iter()
        .filter_map(|it| name.strip_prefix(it));
    // The client of macOS puts dots between the digits.
    numbers.any(|number| number.chars().all(|it| it.is_ascii_hexdigit() || it == '.'))
}

//! Files that this process may not write: whose they are and what to do, behind the few words that the system has for it.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Advice to append to the message of an error on `path`. It is empty if the error is not about permissions.
pub(crate) fn advice(path: &Path, error: &io::Error) -> String {
    let user = rustix::process::geteuid().as_raw();
    match error.kind() {
        io::ErrorKind::PermissionDenied => match of_another_user(path, user) {
            Some((path, owner)) => format!(
                "; {} belongs to user {owner}, and this node runs as user {user}: start it as user {owner}, or set data_dir to a directory of user \
                 {user}. An existing data directory can be given to that user as a whole (chown -R {user})",
                path.display()
            ),
            None => format!("; this node runs as user {user}, which lacks the permission"),
        },
        io::ErrorKind::ReadOnlyFilesystem => {
            "; the file system is mounted read-only: mount it for writing, or set data_dir to a directory on another"
                .to_owned()
        }
        _ => String::new(),
    }
}

/// The file or directory that keeps a user out: this one, one in it, or else the first above it that can be looked at.
fn of_another_user(path: &Path, user: u32) -> Option<(PathBuf, u32)> {
    let owner = |path: &Path| std::fs::metadata(path).ok().map(|it| it.uid());
    let is_other = |path: PathBuf| {
        let owner = owner(&path).filter(|owner| *owner != user)?;
        Some((path, owner))
    };
    let nearest = path.ancestors().find(|path| owner(path).is_some())?;
    is_other(nearest.to_owned()).or_else(|| {
        let inside = std::fs::read_dir(nearest).ok()?.flatten();
        let inside = inside.map(|it| it.path());
        // A file system's own directory is always of root, and nobody needs it.
        let mut inside = inside.filter(|path| !path.ends_with("lost+found"));
        inside.find_map(is_other)
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn whose_a_file_is_follows_from_what_can_be_seen() {
        let dir = tempfile::tempdir().unwrap();
        let user = std::fs::metadata(dir.path()).unwrap().uid();
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert_eq!(of_another_user(&file, user), None);
        let other = Some((file.clone(), user));
        assert_eq!(of_another_user(&file, user + 1), other);
        let absent = dir.path().join("a/b");
        let above = Some((dir.path().to_owned(), user));
        assert_eq!(of_another_user(&absent, user + 1), above);
    }

    #[test]
    fn only_errors_of_permission_have_advice() {
        let advice = |kind: io::ErrorKind| advice(Path::new("/"), &kind.into());
        assert_eq!(advice(io::ErrorKind::NotFound), "");
        assert!(advice(io::ErrorKind::PermissionDenied).contains("this node runs"));
        assert!(advice(io::ErrorKind::ReadOnlyFilesystem).contains("data_dir"));
    }
}

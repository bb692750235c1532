//! The process's limit of open files. Its soft limit usually starts at 1,024 on Linux, and at 256
//! on macOS.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::process::open_files_cap;

/// The limit that is in effect, if there is one.
pub fn limit() -> Option<u64> {
    capped(getrlimit(Resource::Nofile).current, open_files_cap())
}

/// Raises the limit as far as the process may.
///
/// # Errors
/// The operating system refused, and the limit is unchanged.
pub fn raise_limit() -> io::Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = capped(maximum, open_files_cap());
    if current != limit() {
        setrlimit(Resource::Nofile, Rlimit { current, maximum })?;
    }
    Ok(())
}

/// The lower of two limits, where `None` is unlimited.
fn capped(limit: Option<u64>, cap: Option<u64>) -> Option<u64> {
    limit.into_iter().chain(cap).min()
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::fs::File;

    use super::*;

    #[test]
    fn an_unlimited_hard_limit_ends_at_the_cap() {
        assert_eq!(capped(None, Some(10_240)), Some(10_240));
        assert_eq!(capped(Some(1024), Some(10_240)), Some(1024));
        assert_eq!(capped(Some(1024), None), Some(1024));
    }

    #[test]
    fn a_process_that_starts_with_256_files_opens_more() {
        let low = Rlimit {
            current: Some(256),
            ..getrlimit(Resource::Nofile)
        };
        setrlimit(Resource::Nofile, low).unwrap();
        assert_eq!(limit(), Some(256));
        raise_limit().unwrap();
        let files = [(); 600].map(|()| File::open("/dev/null").unwrap());
        assert!(crate::usage::open_files().unwrap() > files.len());
        drop(files);
        assert!(crate::usage::open_files().unwrap() < 256);
    }
}

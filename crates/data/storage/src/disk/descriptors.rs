//! File descriptors kept back for the node's files, for when connections have taken all others.
//!
//! Each is open on `/dev/null`. A caller that needs one closes it and opens a file in its place. A process has one table of descriptors, and therefore one
//! reserve.

use std::fs::File;
use std::io;

use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;

/// Each new segment of the log needs one for good.
const KEPT: usize = 16;
const NOTHING: &str = "/dev/null";

static RESERVE: Mutex<Vec<File>> = Mutex::new(Vec::new());

/// Opens a file, if need be with a descriptor of the reserve.
pub(crate) fn open(open: impl Fn() -> io::Result<File>) -> io::Result<File> {
    fill();
    loop {
        match open() {
            Err(error) if is_out_of_descriptors(&error) => {
                // A connection may take the one that is closed here: then the next.
                if reserve().pop().is_none() {
                    return Err(error);
                }
            }
            opened => return opened,
        }
    }
}

/// Closes a file, unless the reserve is short of one.
pub(crate) fn close(file: File) {
    let mut reserve = reserve();
    if reserve.len() < KEPT {
        reserve.push(file);
    }
}

pub(crate) fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE)
    )
}

fn fill() {
    let mut reserve = reserve();
    while reserve.len() < KEPT {
        let Ok(file) = File::open(NOTHING) else {
            return;
        };
        reserve.push(file);
    }
}

fn reserve() -> MutexGuard<'static, Vec<File>> {
    RESERVE.lock()
}

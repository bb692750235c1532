//! Files that are there to be removed when a disk is full.

use std::io;
use std::path::Path;

use crate::disk::Disk;
use crate::error::Error;

const PIECE_BYTES: u32 = magpie_platform::disk::bytes_per_sync(1 << 20);

/// Writes a file that takes its whole length on any file system: no two pieces of it are the same, and none can be compressed. Piece by piece, since one
/// big flush would hold up others.
pub(crate) fn fill(disk: &dyn Disk, path: &Path, bytes: u32) -> Result<(), Error> {
    let file = disk.create(path).map_err(Error::io("create", path))?;
    let mut noise = vec![0; PIECE_BYTES.min(bytes) as usize];
    let mut offset = 0;
    while offset < bytes {
        let length = (bytes - offset).min(PIECE_BYTES) as usize;
        getrandom::fill(&mut noise[..length])
            .map_err(|error| io::Error::other(error.to_string()))
            .map_err(Error::io("generate random data for", path))?;
        file.write_at(&noise[..length], u64::from(offset))
            .map_err(Error::io("fill", path))?;
        file.sync().map_err(Error::io("sync", path))?;
        offset += length as u32;
    }
    Ok(())
}

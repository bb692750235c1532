//! The writer of all large files that share a disk with the log.

use std::fs::File;
use std::io::{self, Write};

use crate::disk::{bytes_per_sync, write_back};

const STEP_BYTES: usize = bytes_per_sync(1 << 20) as usize;

/// Passes its data to the disk in small steps, and waits for each. A sync of the log thus waits
/// behind one step at most, and a busy disk slows this writer down.
///
/// That makes nothing durable. The owner syncs the [file](Self::file) at its end.
#[derive(Debug)]
pub struct BulkFile {
    file: File,
    /// The bytes that only the page cache has.
    cached_bytes: usize,
}

impl BulkFile {
    /// Continues at the file's position.
    pub const fn new(file: File) -> Self {
        Self {
            file,
            cached_bytes: 0,
        }
    }

    /// The file, to read or sync it.
    pub const fn file(&self) -> &File {
        &self.file
    }
}

impl Write for BulkFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.cached_bytes == STEP_BYTES {
            write_back(&self.file)?;
            self.cached_bytes = 0;
        }
        let step = &bytes[..bytes.len().min(STEP_BYTES - self.cached_bytes)];
        let written = self.file.write(step)?;
        self.cached_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn writes_of_any_size_arrive_whole_and_in_order() {
        let temporary = tempfile::NamedTempFile::new().unwrap();
        let mut bulk = BulkFile::new(temporary.reopen().unwrap());
        let mut expected = Vec::new();
        for (byte, count) in (1..).zip([1, STEP_BYTES - 1, 0, 2 * STEP_BYTES + 7, 5]) {
            let part = vec![byte; count];
            bulk.write_all(&part).unwrap();
            expected.extend(part);
            assert!(bulk.cached_bytes <= STEP_BYTES);
        }
        assert!(std::fs::read(temporary.path()).unwrap() == expected);
    }
}

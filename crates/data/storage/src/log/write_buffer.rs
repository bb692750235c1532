//! The records of the committer's next write. Large payloads are referenced instead of copied.

use std::io::IoSlice;

use bytes::Bytes;

use super::record::{Header, encode_header, record_bytes};

/// A payload of at least this size is written from where it is.
const SHARED_BYTES_MIN: usize = 16 << 10;

#[derive(Default)]
pub(super) struct WriteBuffer {
    copied: Vec<u8>,
    /// Each large payload, with the offset in `copied` at which it belongs.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
}

impl WriteBuffer {
    pub(super) const fn len(&self) -> usize {
        self.copied.len() + self.shared_bytes
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends a record that will lie at `offset` of the segment with this salt.
    pub(super) fn push(&mut self, salt: u64, offset: u32, header: Header, payload: &Bytes) {
        let end = self.len() + record_bytes(payload.len());
        let header = encode_header(salt, offset, header, payload);
        self.copied.extend_from_slice(&header);
        if payload.len() < SHARED_BYTES_MIN {
            self.copied.extend_from_slice(payload);
        } else {
            self.shared.push((self.copied.len(), payload.clone()));
            self.shared_bytes += payload.len();
        }
        self.pad_to(end);
    }

    /// Appends zeros up to this length.
    pub(super) fn pad_to(&mut self, len: usize) {
        self.copied.resize(len - self.shared_bytes, 0);
    }

    /// The content, in order.
    pub(super) fn slices(&self) -> Vec<IoSlice<'_>> {
        let mut slices = Vec::with_capacity(2 * self.shared.len() + 1);
        let mut from = 0;
        for (at, payload) in &self.shared {
            slices.push(IoSlice::new(&self.copied[from..*at]));
            slices.push(IoSlice::new(payload));
            from = *at;
        }
        slices.push(IoSlice::new(&self.copied[from..]));
        debug_assert!(
            slices.iter().map(|it| it.len()).sum::<usize>() == self.len(),
            "the slices are the whole content"
        );
        slices
    }

    pub(super) fn clear(&mut self) {
        self.copied.clear();
        self.shared.clear();
        self.shared_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::super::record::{HEADER_BYTES, Kind, Position, encode};
    use super::*;
    use crate::disk::{Disk as _, RealDisk};

    const HEADER: Header = Header {
        kind: Kind::Entry,
        group: 1,
        index: 2,
        term: 3,
        watermark: Position(4),
    };

    #[test]
    fn a_file_gets_the_same_bytes_as_from_one_buffer_although_large_payloads_are_not_copied() {
        let mut buffer = WriteBuffer::default();
        let mut expected = Vec::new();
        // That makes more slices than one system call takes.
        for number in 0..1200 {
            let size = [number % 9, SHARED_BYTES_MIN + number % 9][number % 2];
            let payload = Bytes::from(vec![number as u8; size]);
            let offset = expected.len() as u32;
            buffer.push(42, offset, HEADER, &payload);
            encode(&mut expected, 42, offset, HEADER, &payload);
            assert_eq!(buffer.len(), expected.len());
        }
        assert!(buffer.copied.len() <= 1200 * (HEADER_BYTES + 8));

        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        let file = RealDisk.create(&path).expect("a file");
        let written = file.write_vectored_at(&mut buffer.slices(), 5);
        written.expect("space on the disk");
        assert!(std::fs::read(path).expect("the file")[5..] == expected);
    }
}

//! The constants of the format, and the encoding of one frame.

use bytes::BufMut as _;

pub(crate) const MAGIC: &[u8; 8] = b"MAGPIEBK";
/// The version of the file format. The rows have a version of their own, the data format.
pub(crate) const VERSION: u32 = 1;

pub(crate) const HEADER: u8 = b'H';
pub(crate) const SECTION: u8 = b'S';
pub(crate) const PIECE: u8 = b'Y';
pub(crate) const ROWS: u8 = b'R';
pub(crate) const MANIFEST: u8 = b'M';
pub(crate) const PROGRESS: u8 = b'P';
pub(crate) const FAILURE: u8 = b'F';

/// The limit on a frame's payload, and on a block after decompression.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 1 << 20;

/// Encodes a frame that follows the one with the CRC `previous`. Returns the frame and its CRC.
pub(crate) fn encode(previous: u32, kind: u8, payload: &[u8]) -> (Vec<u8>, u32) {
    let crc = checksum(previous, kind, payload);
    let mut frame = Vec::with_capacity(payload.len() + 9);
    frame.put_u8(kind);
    frame.put_u32_le(length(payload));
    frame.put_slice(payload);
    frame.put_u32_le(crc);
    (frame, crc)
}

pub(crate) fn checksum(previous: u32, kind: u8, payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new_with_initial(previous);
    crc.update(&[kind]);
    crc.update(&length(payload).to_le_bytes());
    crc.update(payload);
    crc.finalize()
}

pub(crate) fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("rows and frames are far below 4 GiB")
}

//! Keeps long keys out of the store. Since data format 5.
//!
//! sled writes a node above 2 MiB to a file that it never syncs, so a power loss could leave a store that does not open. A leaf holds about 17
//! keys and values, an index node 256 keys, and each part of a long value repeats its row's key. A key can be as long as a topic. So a row
//! with a long key is stored as another row, which only the checkpoint sees:
//!
//! ```text
//! the key's first 64 bytes, MARK, SHA-256 of the key  ->  length of the key (u32), key, value
//! ```

use std::io;

use bytes::{Buf as _, BufMut as _};
use sha2::{Digest as _, Sha256};

use crate::row::StoredRow;

/// The longest key that is stored as it is.
const KEY_BYTES_MAX: usize = 2 << 10;
/// The bytes of a long key that stay, so that a scan of its table finds it.
const HEAD_BYTES: usize = 64;
/// No other key has these bytes after its head: keys consist of a few integers and UTF-8 text, which never contains 0xFF.
const SENTINEL: [u8; 32] = [0xFF; 32];

pub(super) const fn is_long(key: &[u8]) -> bool {
    key.len() > KEY_BYTES_MAX
}

/// The stored key for a [long](is_long) one.
pub(super) fn shortened_key(key: &[u8]) -> Vec<u8> {
    [&key[..HEAD_BYTES], &SENTINEL, &Sha256::digest(key)].concat()
}

/// The value that is stored under the [shortened key](shortened_key).
pub(super) fn value_with_key(key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut stored = Vec::with_capacity(4 + key.len() + value.len());
    stored.put_u32_le(u32::try_from(key.len()).expect("keys are far below 4 GiB"));
    stored.put(key);
    stored.put(value);
    stored
}

/// The row that a stored one stands for.
pub(super) fn original((key, mut value): StoredRow) -> io::Result<StoredRow> {
    if key.get(HEAD_BYTES..HEAD_BYTES + SENTINEL.len()) != Some(&SENTINEL) {
        return Ok((key, value));
    }
    match value.try_get_u32_le().map(|bytes| bytes as usize) {
        Ok(bytes) if bytes <= value.len() => Ok((value.split_to(bytes).to_vec(), value)),
        _ => Err(io::Error::other("the long key of a row is missing")),
    }
}

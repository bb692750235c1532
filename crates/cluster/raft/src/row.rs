//! A row of a checkpoint.

use bytes::Bytes;

/// A row's key and value.
pub type StoredRow = (Vec<u8>, Bytes);

//! The content of a shard's file: changes of rows, oldest first.
//!
//! ```text
//! record = key (DELETE | PUT value | SPLICE offset removed inserted)
//! ```
//!
//! Numbers have 32 bits, and each string of bytes begins with its length.

use std::borrow::Cow;
use std::collections::HashMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use magpie_state::Splice;

use crate::row::StoredRow;

const DELETE: u8 = 0;
const PUT: u8 = 1;
const SPLICE: u8 = 2;

/// Appends a row's whole value, or its deletion.
pub(super) fn put_row(out: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
    put_slice(out, key);
    match value {
        Some(value) => {
            out.push(PUT);
            put_slice(out, value);
        }
        None => out.push(DELETE),
    }
}

pub(super) fn put_splice(out: &mut Vec<u8>, key: &[u8], splice: &Splice) {
    put_slice(out, key);
    out.push(SPLICE);
    put_number(out, splice.offset);
    put_number(out, splice.removed);
    put_slice(out, &splice.inserted);
}

/// The length of the record that has a whole value; 0 without a value.
pub(super) const fn row_bytes(key: &[u8], value_bytes: usize) -> u64 {
    match value_bytes {
        0 => 0,
        _ => (4 + key.len() + 1 + 4 + value_bytes) as u64,
    }
}

/// The rows that the records add up to, ordered by key; `None` if the records are not valid.
pub(super) fn replay(content: &Bytes) -> Option<Vec<StoredRow>> {
    let mut rows = HashMap::new();
    let rest = &mut &content[..];
    while !rest.is_empty() {
        let key = take_slice(rest)?;
        match rest.try_get_u8().ok()? {
            DELETE => drop(rows.remove(key)),
            PUT => drop(rows.insert(key, Cow::Borrowed(take_slice(rest)?))),
            SPLICE => {
                let value = rows.get_mut(key)?.to_mut();
                let start = take_number(rest)?;
                let end = start + take_number(rest)?;
                value.get(start..end)?;
                value.splice(start..end, take_slice(rest)?.iter().copied());
            }
            _ => return None,
        }
    }
    let mut rows = Vec::from_iter(rows.into_iter().map(|(key, value)| match value {
        Cow::Borrowed(value) => (key.to_vec(), content.slice_ref(value)),
        Cow::Owned(value) => (key.to_vec(), value.into()),
    }));
    rows.sort_unstable();
    Some(rows)
}

fn put_number(out: &mut Vec<u8>, number: usize) {
    out.put_u32_le(u32::try_from(number).expect("rows are far below 4 GiB"));
}

fn put_slice(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len());
    out.extend_from_slice(bytes);
}

fn take_number(rest: &mut &[u8]) -> Option<usize> {
    Some(rest.try_get_u32_le().ok()? as usize)
}

fn take_slice<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(rest)?;
    rest.split_off(..length)
}

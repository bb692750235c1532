//! The kernel's variables.

use std::ffi::CStr;
use std::{io, ptr};

/// Reads a non-negative variable of 32 or 64 bits.
pub(super) fn number(name: &CStr) -> io::Result<u64> {
    let mut value = [0u8; 8];
    let mut length = value.len();
    let buffer = value.as_mut_ptr().cast();
    // SAFETY: The name ends with NUL, and the kernel writes at most `length` bytes to the buffer.
    let code =
        unsafe { libc::sysctlbyname(name.as_ptr(), buffer, &raw mut length, ptr::null_mut(), 0) };
    if code != 0 {
        return Err(io::Error::last_os_error());
    }
    // Macs are little-endian, so a shorter value fills the low bytes.
    Ok(u64::from_le_bytes(value))
}

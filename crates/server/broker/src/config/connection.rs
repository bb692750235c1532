//! Fixed limits of a client's network connection.

use std::time::Duration;

use bytesize::ByteSize;

/// How long the last packets to a client may take before its socket is closed anyway.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Limits of a connection that tests lower. They are not settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionConfig {
    /// Bytes buffered for one client's socket; one packet may exceed it. At the limit, the connection stops taking messages from its mailbox and
    /// stops reading from the client.
    pub write_buffer: ByteSize,
}

impl Default for ConnectionConfig {
    fn default() -> Self {
        Self {
            write_buffer: ByteSize::kib(256),
        }
    }
}

impl ConnectionConfig {
    pub(crate) fn write_bytes_max(&self) -> usize {
        usize::try_from(self.write_buffer.as_u64()).unwrap_or(usize::MAX)
    }
}

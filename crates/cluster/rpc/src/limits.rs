//! The limits of HTTP/2 and gRPC that the client and the server share.

use std::time::Duration;

/// HTTP/2 flow control window of one stream.
pub(super) const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// HTTP/2 flow control window of one connection.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// The largest HTTP/2 frame that a node accepts. Each frame takes a write of its own, but pings and
/// other streams wait for the frame that is being written.
pub(super) const FRAME_BYTES_MAX: u32 = 128 << 10;
/// The interval of HTTP/2 keep-alive pings.
pub(super) const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(2);
/// A connection is closed if a ping is not acknowledged within this time.
pub(super) const KEEP_ALIVE_WITHIN: Duration = Duration::from_secs(4);
/// The largest gRPC message between nodes.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

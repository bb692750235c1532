//! gRPC between nodes: calls and their handlers, node identity, pooled channels, the server, and mTLS.
//!
//! All traffic between nodes passes through this crate, but it declares no call and knows neither
//! Raft nor MQTT. Each crate of the cluster lists its own with [`calls!`], and adds their handlers to
//! the node's [`Handlers`]. The client side ([`Channels`]) adds [`Credentials`] to every call, and the
//! server side ([`serve()`]) checks them with a [`Guard`].

mod admitted;
mod call;
mod call_error;
mod call_streams;
mod cancellable_socket;
mod channels;
mod client;
mod directory;
mod guard;
mod handlers;
mod identity;
mod limits;
mod payload;
mod refused;
mod rounds;
mod serve;
mod socket;
mod tls;

pub use call::{Call, Method, StreamCall};
pub use call_error::CallError;
pub use call_streams::{CallStreams, Replies};
pub use channels::{Channels, PeerChannel, Purpose, Tunnel};
pub use client::{call, open, send};
pub use directory::Directory;
pub use guard::{Guard, MemberGuard, Peer, PeerSecrets, StrangerGuard};
pub use handlers::{Handlers, Serve};
pub use identity::{Credentials, Identity, Secret};
pub use limits::MESSAGE_BYTES_MAX;
pub use payload::{Incoming, Payload};
pub use rounds::{Rounds, Waiter, reply_to_all};
pub use serve::serve;
pub use tls::{NodeTls, TlsError, TlsFiles};

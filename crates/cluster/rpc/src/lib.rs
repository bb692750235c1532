//! gRPC between nodes: node identity, the address directory, pooled client channels, the server, and mTLS.
//!
//! All traffic between nodes passes through this crate, but it defines no service and knows neither Raft nor MQTT: `raft` and the cluster's crates
//! bring their own services. The client side ([`Channels`]) adds [`Credentials`] to every call, and the server side ([`serve()`]) runs
//! services that check them with a [`Guard`].

mod admitted;
mod call_streams;
mod cancellable_socket;
mod channels;
mod directory;
mod guard;
mod identity;
mod refused;
mod serve;
mod socket;
mod tls;

pub use call_streams::{CallStreams, Replies};
pub use channels::{Channels, PeerChannel, Purpose, Tunnel};
pub use directory::Directory;
pub use guard::{Guard, MemberGuard, Peer, PeerSecrets, StrangerGuard};
pub use identity::{Credentials, Identity, Secret};
pub use serve::{MESSAGE_BYTES_MAX, serve};
pub use tls::{NodeTls, TlsError, TlsFiles};

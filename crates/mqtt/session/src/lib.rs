//! The server side of the MQTT protocol for one connection, from CONNECT to close, for all protocol versions and without I/O.
//!
//! [`Connection`] is the Network Connection, and [`Session`] is the Session State, which may outlive it. The inputs are packets, the node's answers,
//! messages and `now`; the outputs are packets, requests and deadlines. This crate does not know how a client is authenticated, where a message goes, or
//! how it is stored. It sends the node a request with a [`Ticket`], and acknowledges after the answer. It uses no socket, clock, task or lock. The data
//! path crosses it twice: between the decoder and the publish path, and between the mailbox and the encoder.

mod auth;
mod close;
mod connect;
mod connection;
mod established;
mod history;
mod in_order;
mod inflight;
mod input;
mod keep_alive;
mod limits;
mod output;
mod packet_ids;
mod reason;
mod session;
mod stamp;
mod subscription_change;
mod subscription_memory;
#[cfg(test)]
mod tests;
mod ticket;
mod topic_alias;
mod violation;
mod will;

pub use close::{CloseCause, Eviction};
pub use connect::client_id_of;
pub use connection::Connection;
pub use connection::footprint::Footprint;
pub use established::{is_in_order, is_queue_pair, queue_group, refuses_queue};
pub use history::{
    Barrier, CAUGHT_UP_TOPIC, LIVE_TOPIC, chat_topic, history_topic, timeline_topic,
};
pub use inflight::{Published, copies_bytes};
pub use input::{Answer, Delivery, PublishTime, Token};
pub use limits::Limits;
pub use output::{Attach, Credentials, Note, Outcome, Output, Subscription};
pub use session::{Restored, RestoredStage, Session, Stage, SubscriptionState, Unacknowledged};
pub use subscription_change::{SubscriptionChange, WantedOptions};
pub use subscription_memory::subscription_bytes;
pub use ticket::Ticket;

//! The protocols around MQTT on a network connection: a load balancer's PROXY header and the TLS ClientHello, which precede it, and WebSocket (RFC 6455),
//! which wraps it.
//!
//! This crate works on bytes only. It knows no socket or clock.

pub mod client_hello;
pub mod forwarded;
pub mod frames;
pub mod proxy_header;
pub mod upgrade;

//! MQTT over everything that carries it, and what may come before it.

mod certificates;
mod forwarded;
mod half_open;
mod listeners;
mod proxy;
mod tls;
mod websocket;

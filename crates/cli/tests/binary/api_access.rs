//! Access to the HTTP API: keys and their scopes, revocation, the rotation of the token, HTTPS, and proxies.

mod history_rules;
mod https;
mod node;
mod proxy;
mod reload;
mod revocation;
mod rotation;
mod scopes;
mod sinks;

//! Access to the HTTP API: keys and their scopes, revocation, the rotation of the token, and HTTPS.

mod https;
mod node;
mod revocation;
mod rotation;
mod scopes;

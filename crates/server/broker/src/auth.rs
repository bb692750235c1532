//! Authentication and authorization: identifies a client, and decides what it may publish and subscribe to.
//!
//! The authenticators are in `magpie_auth`, and users, ACL rules and bans in `magpie_access`. This module applies them to the connections of one
//! node. It knows no socket; `connection::auth` calls it before a CONNECT, PUBLISH or SUBSCRIBE has any effect.

pub(crate) mod access;
pub(crate) mod credentials;
pub(crate) mod password_sharing;
pub(crate) mod permissions;
pub(crate) mod rehash;
pub(crate) mod reserved_topics;
pub(crate) mod revocation;

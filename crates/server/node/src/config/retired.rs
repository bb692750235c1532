//! Keys that older releases had and that are constants now. Setting one has no effect, and causes a warning that names the fixed value.

/// Each key, and what applies instead.
const RETIRED: &[(&str, &str)] = &[
    (
        "connection.write_buffer",
        "the write buffer of each client is 256KiB",
    ),
    (
        "connection.close_timeout",
        "the last packets to a client may take 2s",
    ),
    (
        "auth.password_threads",
        "as many passwords are checked at once as there are CPUs",
    ),
    (
        "auth.password_queue",
        "up to 1024 password checks are queued",
    ),
    (
        "auth.jwks_refresh",
        "the key set is read every 10m, and when a token names a new key",
    ),
    (
        "auth.http_queue",
        "up to 1024 requests to the HTTP authenticator are queued",
    ),
    (
        "auth.http_cache_entries",
        "10000 responses of the HTTP authenticator are cached",
    ),
    (
        "session.ahead_max",
        "a session receives up to 20000 messages after its oldest unacknowledged one",
    ),
    (
        "session.max_filters_per_packet",
        "a packet may have as many filters as session.max_subscriptions_per_client, and always 1024",
    ),
    (
        "session.max_pending_subscribes",
        "a client may have 32 KiB of SUBSCRIBE and UNSUBSCRIBE packets pending",
    ),
    (
        "session.topic_alias_max",
        "a client may use 32 topic aliases",
    ),
    (
        "session.topic_alias_out_max",
        "a node uses up to 16 topic aliases towards a client",
    ),
    (
        "session.client_id_bytes_max",
        "a Client Identifier may have 1024 bytes",
    ),
    (
        "mailbox.messages_max",
        "the queue of a client is limited by mailbox.bytes_max, which you can set",
    ),
    ("websocket.max_frame_size", "a frame may have 16MiB"),
    (
        "cluster.queue_bytes",
        "the queue of each link between nodes holds 16MiB",
    ),
    (
        "http.header_timeout",
        "the headers of a request may take 30s",
    ),
    ("http.request_timeout", "a request is answered within 15s"),
    (
        "http.max_body",
        "a request may have 64KiB, one with ACL rules 2MiB, and one to /publish 16MiB",
    ),
];

/// The fixed behaviour that replaces this key, if it is retired.
pub(super) fn replacement(path: &str) -> Option<&'static str> {
    let (_, instead) = RETIRED.iter().find(|(retired, _)| *retired == path)?;
    Some(instead)
}

/// Whether a retired key is in this section. A file may have a section of which no key is left.
pub(super) fn has_section(section: &str) -> bool {
    let mut paths = RETIRED.iter().filter_map(|(path, _)| path.split_once('.'));
    paths.any(|(retired, _)| retired == section)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::keys;

    #[test]
    fn a_retired_key_is_not_a_setting() {
        for (path, _) in RETIRED {
            assert!(keys::find(path).is_none(), "{path}");
        }
    }
}

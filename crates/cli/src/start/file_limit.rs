//! The limit of open files: each connection takes one file descriptor, and the node needs some for itself.

use magpie_node::config::NodeConfig;
use magpie_platform::open_files;
use tracing::{debug, info, warn};

/// Below this, clients of an ordinary installation run into the limit.
const LOW_LIMIT: u64 = 8192;
/// Descriptors for the log (one per 64 MiB), the store, history files, and connections to other nodes. At most three eighths of the limit.
const RESERVED: u64 = 1024;

/// How many connections fit into the limit of open files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Connections {
    clients: usize,
    http: usize,
}

/// Raises the limit of open files, and lowers the configured connection limits to what fits into it.
pub(super) fn apply(config: &mut NodeConfig) {
    let fitting = raise(config.http.limits.max_connections);
    config.http.limits.max_connections = fitting.http;
    let clients_max = &mut config.broker.listener.max_connections;
    if fitting.clients < *clients_max {
        info!(
            configured = *clients_max,
            max_connections = fitting.clients,
            "max_connections is lowered to fit the limit of open files; for more clients, raise that limit (ulimit -n, or LimitNOFILE in systemd)"
        );
        *clients_max = fitting.clients;
    }
}

/// Raises the limit, and divides it. `http_max` is the configured number of HTTP connections.
fn raise(http_max: usize) -> Connections {
    let before = open_files::limit();
    if let Err(error) = open_files::raise_limit() {
        warn!(%error, limit = before, "cannot raise the limit of open files");
    }
    let limit = open_files::limit();
    if limit != before {
        debug!(from = before, to = limit, "limit of open files raised");
    }
    let connections = share(limit.unwrap_or(u64::MAX), http_max);
    if limit.is_some_and(|limit| limit < LOW_LIMIT) {
        warn!(
            limit,
            clients_max = connections.clients,
            "the limit of open files is low, each client needs one; raise it with ulimit -n or LimitNOFILE"
        );
    }
    connections
}

fn share(limit: u64, http_max: usize) -> Connections {
    let http = (http_max as u64).min(limit / 8);
    let reserved = RESERVED.min(limit / 8 * 3);
    let at_least_one = |count: u64| usize::try_from(count.max(1)).unwrap_or(usize::MAX);
    Connections {
        clients: at_least_one(limit - reserved - http),
        http: at_least_one(http),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_keeps_some_for_itself() {
        for (limit, http_max, clients, http) in [
            (1_048_576, 256, 1_047_296, 256),
            (1_048_576, 5000, 1_042_552, 5000),
            (1024, 256, 512, 128),
            (256, 256, 128, 32),
            (256, 10, 150, 10),
            (1, 256, 1, 1),
        ] {
            assert_eq!(share(limit, http_max), Connections { clients, http });
        }
    }
}

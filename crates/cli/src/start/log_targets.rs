//! Keeps the log filters of earlier releases working. A log target is a module path, so it changes when a module moves.

/// The modules of earlier releases that log and have moved, with their present paths.
#[rustfmt::skip]
const MOVED: &[(&str, &str)] = &[
    ("magpie::start", "magpie_node::lifecycle"),
    ("magpie::start::anew", "magpie::start::restart"),
    ("magpie::start::audit_log", "magpie_node::lifecycle"),
    ("magpie::start::reload", "magpie_node::reload"),
    ("magpie_admin::ask", "magpie_admin::peer_query"),
    ("magpie_broker::attach", "magpie_broker::sessions::attach"),
    ("magpie_broker::connection::end", "magpie_broker::connection::close"),
    ("magpie_broker::dropped_publishes", "magpie_broker::limits::dropped_publishes"),
    ("magpie_broker::events", "magpie_broker::cluster_events"),
    ("magpie_broker::progress", "magpie_broker::delivery::progress"),
    ("magpie_broker::read", "magpie_broker::delivery::inbox_reads"),
    ("magpie_broker::renewal", "magpie_broker::auth::rehash"),
    ("magpie_broker::shares", "magpie_broker::delivery::share_groups"),
    ("magpie_broker::tail", "magpie_broker::delivery::tail"),
    ("magpie_cluster::backlog", "magpie_cluster::queued"),
    ("magpie_cluster::backlog::erasure", "magpie_cluster::erasure::lead"),
    ("magpie_cluster::fatal", "magpie_cluster::interface::status::fatal_switch"),
    ("magpie_cluster::fetch", "magpie_cluster::queued::fetch"),
    ("magpie_cluster::history::scrub", "magpie_cluster::erasure::scrub"),
    ("magpie_cluster::history::sinks", "magpie_cluster::sinks"),
    ("magpie_cluster::identity_file", "magpie_cluster::control::identity_file"),
    ("magpie_cluster::index", "magpie_cluster::partitions::index"),
    ("magpie_cluster::link_service", "magpie_cluster::services::links"),
    ("magpie_cluster::membership", "magpie_cluster::control"),
    ("magpie_cluster::membership::compare", "magpie_cluster::control::consistency_check"),
    ("magpie_cluster::membership::control_duties", "magpie_cluster::control::control_leader"),
    ("magpie_cluster::membership::losses", "magpie_cluster::queued::eviction"),
    ("magpie_cluster::membership::paced", "magpie_cluster::control::throttled_log"),
    ("magpie_cluster::membership::partition_duties", "magpie_cluster::control::partition_leader"),
    ("magpie_cluster::membership::retention_duty", "magpie_cluster::queued::retention"),
    ("magpie_cluster::membership::retention_rules", "magpie_cluster::queued::retention_rules"),
    ("magpie_cluster::membership::session_bytes_duty", "magpie_cluster::queued::session_limit"),
    ("magpie_cluster::membership::stand_in", "magpie_cluster::control::failover"),
    ("magpie_cluster::membership::view", "magpie_cluster::control::operations"),
    ("magpie_cluster::outbox", "magpie_cluster::sessions::outbox"),
    ("magpie_cluster::partition_service", "magpie_cluster::services::partitions"),
    ("magpie_cluster::raft", "magpie_raft"),
    ("magpie_cluster::routes", "magpie_cluster::direct::routes"),
    ("magpie_cluster::rpc", "magpie_rpc"),
    ("magpie_cluster::share::dealer", "magpie_cluster::share::dispatcher"),
    ("magpie_cluster::share::dealt", "magpie_cluster::share::assignments"),
    ("magpie_storage::key_value::room", "magpie_storage::key_value::sled_store::room"),
];

/// Extends an `EnvFilter` string, so that each directive also covers the modules that have moved out of its target.
pub(super) fn follow_moves(filter: &str) -> String {
    let mut directives: Vec<(&str, &str)> = filter
        .split(',')
        .map(|it| it.split_at(it.find(['[', '=']).unwrap_or(it.len())))
        .collect();
    // Of two directives for one target, the later wins: the more specific origin, and then what the operator wrote.
    directives.sort_by_key(|(target, _)| target.len());
    let mut extended = String::new();
    for (target, rest) in directives {
        for (old, new) in MOVED {
            // Targets match by string prefix.
            let below = match target.strip_prefix(old) {
                Some(below) if below.starts_with("::") => below,
                _ if old.starts_with(target) && !new.starts_with(target) => "",
                _ => continue,
            };
            extended.extend([new, below, rest, ","]);
        }
    }
    extended + filter
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    #[test]
    fn a_released_filter_covers_what_it_covered() {
        for (filter, target, is_covered) in [
            ("info,magpie_cluster=debug", "magpie_raft::group", true),
            ("info,magpie_cluster=debug", "magpie_rpc::guard", true),
            (
                "info,magpie_cluster=debug",
                "magpie_broker::listener",
                false,
            ),
            ("magpie_cluster", "magpie_raft::group", true),
            ("debug,magpie_cluster=warn", "magpie_raft::group", false),
            (
                "magpie_cluster::raft::group=debug",
                "magpie_raft::group",
                true,
            ),
            (
                "magpie_cluster::raft::group=debug",
                "magpie_raft::stored",
                false,
            ),
            (
                "magpie_cluster::raft=off,magpie_cluster=debug",
                "magpie_raft::group",
                false,
            ),
            (
                "magpie_raft=warn,magpie_cluster=debug",
                "magpie_raft::group",
                false,
            ),
            (
                "magpie_cluster::membership=debug",
                "magpie_cluster::queued::eviction",
                true,
            ),
            (
                "magpie_cluster::membership=debug",
                "magpie_cluster::control::ping",
                true,
            ),
            (
                "magpie_cluster::history=debug",
                "magpie_cluster::sinks::deliver",
                true,
            ),
            (
                "magpie_cluster::backlog::fetch=debug",
                "magpie_cluster::queued::fetch",
                true,
            ),
            (
                "magpie_cluster::backlog::fetch=debug",
                "magpie_cluster::queued::eviction",
                false,
            ),
            ("magpie::start=debug", "magpie_node::reload", true),
        ] {
            let targets: Targets = follow_moves(filter).parse().expect("a valid filter");
            let found = targets.would_enable(target, &Level::DEBUG);
            assert_eq!(found, is_covered, "{filter} and {target}");
        }
    }
}

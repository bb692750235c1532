//! The descriptions of the metrics of the check before publish.

use metrics::{describe_counter, describe_gauge, describe_histogram};

pub(super) fn describe() {
    describe_counter!(
        "magpie_publish_checks_total",
        "Messages and wills that this node has had checked, by the result: allowed, replaced, denied, or failed without a valid answer."
    );
    describe_gauge!(
        "magpie_publish_checks_pending",
        "Messages that wait for the service of the publish check."
    );
    describe_histogram!(
        "magpie_publish_check_seconds",
        "Time until the publish check has a result, including the wait for a turn."
    );
    describe_gauge!(
        "magpie_shared_settings_digest",
        "A digest of all settings that must be equal on all nodes. Compare it among the nodes of one release."
    );
    describe_gauge!(
        "magpie_settings_digest",
        "A digest of only those of the publish check, of chats and of scheduled messages, which all releases compute alike; 0 if none is set."
    );
}

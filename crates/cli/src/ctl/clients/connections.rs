//! The recent connections in `ctl clients show`.

use magpie_admin::api::connections::{ConnectionList, Params};
use magpie_admin_client::NodeHttp;

use crate::ctl::sessions::last_seen;
use crate::ctl::table::{Table, or_dash};

/// The advice for a client that has left no trace, while connections are not recorded.
pub(super) const HOW_TO_RECORD: &str = "to see when and why clients disconnect from now on, run \
    `magpie ctl settings set cluster.connection_events true` and \
    `magpie ctl history set '$events/connections/+' --for 30d --bytes 1GiB`";

/// Returns `None` if the node cannot read history now. The rest of the command is useful without
/// the list.
pub(super) fn read(node: &NodeHttp, client: &str) -> Option<ConnectionList> {
    let list = node.connections(client, &Params::default()).read();
    list.inspect_err(|error| eprintln!("warning: the recent connections are unknown: {error:#}"))
        .ok()
}

pub(super) fn print(list: &ConnectionList) {
    if list.connections.is_empty() {
        if list.recorded {
            println!("\nno connection has ended recently");
        }
        return;
    }
    let mut table = Table::new(&["CONNECTED", "ENDED", "CAUSE", "NODE", "ADDRESS", "USER"]);
    for it in &list.connections {
        let connected = last_seen(Some(it.connected_ms));
        let ended = last_seen(Some(it.time_ms));
        let user = or_dash(it.user.as_ref());
        table.row([&connected, &ended, &it.cause, &it.node, &it.address, &user]);
    }
    print!("\n{table}");
}

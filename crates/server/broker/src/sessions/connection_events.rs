//! Describes a connection and its end for the session's partition, which publishes the event.

use magpie_cluster::Cluster;
use magpie_codec::{ReasonCode, Text};
use magpie_session::CloseCause;
use magpie_state::{ConnectionDetails, ConnectionRecord};

use crate::handle::Handle;
use crate::metrics::cause_name;

/// The facts about a connection; `None` while connection events are off.
pub(crate) fn details(cluster: &Cluster, handle: &Handle) -> Option<ConnectionDetails> {
    if !cluster.sessions.has_connection_events() {
        return None;
    }
    let identity = handle.identity()?;
    Some(ConnectionDetails {
        user: identity.subject.username.clone(),
        connected_ms: cluster.clock.ms_at(handle.accepted_at),
        node: Text::try_from(cluster.name_of(cluster.node_id())).ok()?,
        address: Text::try_from(handle.peer.remote.to_string()).ok()?,
    })
}

/// The record of an accepted connection that ends now; `None` while connection events are off.
pub(crate) fn closed(
    cluster: &Cluster,
    handle: &Handle,
    cause: CloseCause,
) -> Option<ConnectionRecord> {
    Some(ConnectionRecord::Closed {
        details: details(cluster, handle)?,
        client: handle.client()?.clone(),
        epoch: handle.epoch()?,
        time_ms: cluster.clock.now_ms(),
        cause: Text::from_static(name_of(cause)),
    })
}

/// The causes have the names of `magpie_connections_closed_total`, which counts an exceeded limit
/// as a violation.
fn name_of(cause: CloseCause) -> &'static str {
    match cause {
        CloseCause::Violation {
            reason:
                ReasonCode::PacketTooLarge
                | ReasonCode::ReceiveMaximumExceeded
                | ReasonCode::QuotaExceeded,
            ..
        } => "limit",
        _ => cause_name(cause),
    }
}

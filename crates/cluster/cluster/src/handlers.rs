//! The handlers of all features.

use std::sync::Arc;

use magpie_delivery::Served;
use magpie_rpc::Handlers;
use tokio::sync::mpsc;

use crate::appends::Appends;
use crate::backup::source_server;
use crate::operator::inspect;
use crate::{Eraser, Event, Features, NodeQueries, erasure, scheduled};

/// Completes the handlers of the control plane. The server must keep the result.
pub(crate) fn serve(
    mut handlers: Handlers,
    cluster: &Features,
    link_queues: Vec<mpsc::Sender<Event>>,
) -> Arc<Handlers> {
    magpie_archive::add_handlers(&mut handlers, &cluster.sinks);
    magpie_chats::add_handlers(&mut handlers, &cluster.memberships);
    let delivery = Served {
        direct: &cluster.direct,
        link_queues,
        qos0: &cluster.qos0,
        retained: &cluster.retained,
        sessions: &cluster.sessions,
        shares: &cluster.shares,
        subscriptions: &cluster.subscriptions,
    };
    delivery.add_handlers(&mut handlers);

    let groups = &Arc::new(cluster.partitions.groups.clone());
    handlers.add(groups, erasure::copies::serve);
    handlers.add(groups, erasure::lead::serve_status);
    handlers.add(groups, erasure::record::serve);
    handlers.add(groups, scheduled::list::serve);
    handlers.add(&Arc::new(cluster.erasures.clone()), Eraser::serve_hide);
    handlers.add(&Arc::new(cluster.partitions.clone()), inspect::serve_list);
    handlers.add(&Arc::new(cluster.queries.clone()), NodeQueries::serve);
    handlers.add_stream(&Arc::new(cluster.backups.clone()), source_server::serve);
    let appends = Appends {
        partitions: cluster.partitions.clone(),
        control: cluster.control.clone(),
        members: cluster.members.clone(),
    };
    handlers.add_stream(&Arc::new(appends), Appends::serve);
    cluster.partitions.serve(handlers)
}

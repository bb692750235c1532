//! Waiting for the retained messages that are on the links to this node.
//!
//! Other nodes may have delivered such a message already. A subscription that began before it arrives would get it as a live one: without RETAIN,
//! and perhaps with older ones of its topic behind the retained copy. So a SUBSCRIBE lets them arrive first. All SUBSCRIBEs that wait at the
//! same time share one call to each node.

use std::time::Duration;

use futures::future::join_all;
use magpie_state::NodeId;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::membership::Membership;
use crate::proto;
use crate::rpc::Channels;

/// What has not arrived by then is waited for no longer.
pub(crate) const ARRIVED_WITHIN: Duration = Duration::from_secs(2);
/// Those that wait for the next round of calls; more wait to be queued.
const WAITING_MAX: usize = 4096;

/// Has the other nodes flush their links to this one.
pub(crate) struct Arrivals {
    waiting: mpsc::Sender<oneshot::Sender<()>>,
}

impl Arrivals {
    pub(crate) fn start(
        membership: Membership,
        channels: Channels,
        stop: CancellationToken,
    ) -> Self {
        let (waiting, come) = mpsc::channel(WAITING_MAX);
        crate::task::spawn(async move {
            stop.run_until_cancelled(run(membership, channels, come))
                .await;
        });
        Self { waiting }
    }

    /// Resolves when the retained messages are in the mailboxes that were on a link to this node before the call.
    pub(crate) async fn wait(&self) {
        let arriving = async {
            let (arrived, arrival) = oneshot::channel();
            self.waiting.send(arrived).await.ok()?;
            arrival.await.ok()
        };
        // They come all the same, later.
        let _ = timeout(ARRIVED_WITHIN, arriving).await;
    }
}

async fn run(
    membership: Membership,
    channels: Channels,
    mut come: mpsc::Receiver<oneshot::Sender<()>>,
) {
    let mut round = Vec::new();
    while come.recv_many(&mut round, WAITING_MAX).await > 0 {
        let others = membership.reachable_others().into_iter();
        join_all(others.map(|node| flush_at(&channels, node))).await;
        for arrived in round.drain(..) {
            // Whoever waited may have given up.
            let _ = arrived.send(());
        }
    }
}

/// A node that fails, is silent, or does not know the call is not waited for.
async fn flush_at(channels: &Channels, node: NodeId) {
    let mut client = proto::links_client::LinksClient::new(channels.forwarding(node));
    let flushing = client.flush_retained(proto::FlushRetainedRequest {});
    let _ = timeout(ARRIVED_WITHIN, flushing).await;
}

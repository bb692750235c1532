//! Both ends of a tunnel: a gRPC stream to a relay, which carries the bytes of one connection to a third member.
//!
//! The relay only copies bytes. [`relay`](super::relay) decides when a tunnel is used.

use std::io;
use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use magpie_rpc::{Incoming, PeerChannel, Tunnel};
use magpie_state::NodeId;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::relay::Relays;
use crate::proto::RelayFrame;

/// The most bytes in one frame, and in the buffer of each direction.
const FRAME_BYTES: usize = 64 << 10;
/// The most tunnels that a node carries for others. A pair of nodes needs up to 16.
pub(crate) const CARRIED_MAX: usize = 512;

pub(crate) type Frames = BoxStream<'static, Result<RelayFrame, Status>>;

/// A tunnel to `target`, through the node behind the channel `relay`.
pub(crate) fn through(relay: PeerChannel, target: NodeId) -> Tunnel {
    Arc::new(move || Box::pin(open(relay.clone(), target)))
}

async fn open(relay: PeerChannel, target: NodeId) -> io::Result<DuplexStream> {
    let (near, far) = tokio::io::duplex(FRAME_BYTES);
    let (read, write) = tokio::io::split(far);
    let first = RelayFrame {
        target: target.0,
        ..RelayFrame::default()
    };
    let ended = CancellationToken::new();
    let outgoing = stream::iter([first]).chain(frames(read, ended.clone()));
    let incoming = magpie_rpc::open(relay, outgoing, None).await;
    let incoming =
        incoming.map_err(|cause| io::Error::other(format!("the relay failed: {cause}")))?;
    magpie_task::spawn(copy(incoming, write, ended));
    Ok(near)
}

impl Relays {
    /// Serves a `Relay` call. It connects only to members, and never through a tunnel of its own.
    pub(crate) async fn carry(&self, mut incoming: Incoming<RelayFrame>) -> Result<Frames, Status> {
        let permit = Arc::clone(&self.routes.carried).try_acquire_owned();
        let permit = permit.map_err(|_| Status::resource_exhausted("too many tunnels"))?;
        let target = incoming.message().await?.map(|first| NodeId(first.target));
        let is_member = |node: &NodeId| {
            self.control
                .state(|state| state.members().contains_key(node))
        };
        let target = target.filter(is_member);
        let target = target.ok_or_else(|| Status::not_found("the target is not a member"))?;
        let socket = self.node.channels.connect(target).await;
        let socket = socket.map_err(|error| Status::unavailable(error.to_string()))?;
        let (read, write) = tokio::io::split(socket);
        // A graceful stop of the server waits for all streams.
        let ended = self.node.stop.child_token();
        let outgoing = frames(read, ended.clone());
        magpie_task::spawn(async move {
            copy(incoming, write, ended).await;
            drop(permit);
        });
        Ok(outgoing.map(Ok).boxed())
    }
}

/// The bytes of `source` until it ends or fails. This direction and the one in [`copy`] end together, through `ended`.
fn frames(
    source: impl AsyncRead + Send + 'static,
    ended: CancellationToken,
) -> impl Stream<Item = RelayFrame> + Send + 'static {
    let chunks = ReaderStream::with_capacity(source, FRAME_BYTES);
    let chunks = chunks.take_until(ended.clone().cancelled_owned());
    chunks.scan(ended.drop_guard(), |_, chunk| {
        std::future::ready(chunk.ok().map(|data| RelayFrame { data, target: 0 }))
    })
}

async fn copy(
    mut frames: Incoming<RelayFrame>,
    mut sink: impl AsyncWrite + Unpin,
    ended: CancellationToken,
) {
    let copying = async {
        while let Ok(Some(frame)) = frames.message().await
            && sink.write_all(&frame.data).await.is_ok()
        {}
    };
    ended.run_until_cancelled(copying).await;
    ended.cancel();
    // The other end sees the close either way, once both halves are dropped.
    let _ = sink.shutdown().await;
}

//! A Unix socket on which a node's own user, or root, requests a reload and gets its result. This is SIGHUP with a response.
//!
//! `systemctl reload` uses it through `magpie ctl reload --pid`. It cannot rely on the HTTP API: that may be closed, and after the API token has
//! been replaced in its file, only the node still knows the token that it accepts.
//!
//! The socket is in Linux's abstract namespace, which has no permissions, so each side checks the credentials of the other. A connection is the
//! request, and the response is JSON.

use std::io;
use std::os::unix::net::{self, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use magpie_admin::api::reload::Reloaded;
use magpie_node::Handle;
use magpie_task::Backoff;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;
use tracing::warn;

/// The time for writing a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// The largest response.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// Answers requests until the process ends.
pub(super) async fn serve(node: Handle) {
    let listener = match bind() {
        Ok(listener) => listener,
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return,
        Err(error) => {
            return warn!(%error, "magpie ctl reload --pid cannot reach this node; use the HTTP API or SIGHUP");
        }
    };
    let own_user = rustix::process::geteuid().as_raw();
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            Backoff::Background.pause().await;
            continue;
        };
        if stream
            .peer_cred()
            .is_ok_and(|peer| [0, own_user].contains(&peer.uid()))
            && let Some(result) = node.reload_and_report().await
            && let Ok(response) = serde_json::to_vec(&result)
        {
            // The caller may have left.
            let _ = timeout(WRITE_TIMEOUT, stream.write_all(&response)).await;
        }
    }
}

/// Has the node with this process id reload.
///
/// # Errors
/// No such node answers within `within`, or this user may not signal it.
pub(crate) fn request(pid: u32, within: Duration) -> anyhow::Result<Reloaded> {
    let exchange = async {
        let address = address(pid).context("use the HTTP API or SIGHUP instead of --pid")?;
        let stream = net::UnixStream::connect_addr(&address)
            .with_context(|| format!("process {pid} is not a running node"))?;
        stream.set_nonblocking(true)?;
        let stream = UnixStream::from_std(stream)?;
        let listener = stream.peer_cred()?.pid().map(i64::from);
        ensure!(
            listener == Some(pid.into()),
            "another process holds the reload socket of process {pid}; use the HTTP API or SIGHUP"
        );
        let mut response = Vec::new();
        stream
            .take(RESPONSE_BYTES_MAX)
            .read_to_end(&mut response)
            .await?;
        ensure!(
            !response.is_empty(),
            "process {pid} is stopping, or refuses this user: run the command as the node's user or as root"
        );
        Ok(serde_json::from_slice(&response)?)
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = runtime.block_on(async { timeout(within, exchange).await });
    result.with_context(|| format!("process {pid} has not finished the reload: see its log"))?
}

fn bind() -> io::Result<UnixListener> {
    let listener = net::UnixListener::bind_addr(&address(std::process::id())?)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

fn address(pid: u32) -> io::Result<SocketAddr> {
    magpie_platform::net::abstract_address(&format!("magpie/reload/{pid}"))
}

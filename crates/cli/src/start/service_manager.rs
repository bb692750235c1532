//! Notifies a service manager such as systemd (`Type=notify`) of the node's status, with datagrams to `NOTIFY_SOCKET`.

use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use magpie_node::{Handle, Status};
use tracing::warn;

/// After this time the start is reported as finished, even if the node is not ready. The first node of a new cluster waits for the others, so a
/// tool that starts one node after another would otherwise wait for ever.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The service manager, if this process has one.
#[derive(Debug, Clone)]
pub(super) struct ServiceManager(Option<Arc<UnixDatagram>>);

impl ServiceManager {
    /// Connects to `NOTIFY_SOCKET`, if it is set.
    pub(super) fn from_environment() -> Self {
        let socket = std::env::var("NOTIFY_SOCKET").ok().and_then(|name| {
            connect(&name)
                .inspect_err(|error| warn!(%error, name, "no connection to the service manager"))
                .ok()
        });
        Self(socket.map(Arc::new))
    }

    /// Keeps the line in `systemctl status` current, and reports the end of the start, for which dependent units wait.
    /// A standby never listens for clients, and so has started once its data directory is open.
    pub(super) async fn report(self, node: Handle, is_standby: bool) {
        let status_line = async {
            let mut status = node.status();
            while status.changed().await.is_ok() {
                self.send(&format!("STATUS={}", *status.borrow_and_update()));
            }
        };
        let timeout = async {
            // Opening the data directory may take any time, and does not count.
            let mut status = node.status();
            drop(status.wait_for(|it| *it != Status::Starting).await);
            if !is_standby {
                tokio::time::sleep(START_TIMEOUT).await;
            }
        };
        let started = async {
            tokio::select! {
                Some(_) = node.listening() => {}
                () = timeout => {}
            }
            self.send("READY=1");
        };
        tokio::join!(status_line, started);
    }

    pub(super) fn stopping(&self) {
        self.send("STOPPING=1\nSTATUS=stopping");
    }

    fn send(&self, message: &str) {
        if let Some(socket) = &self.0 {
            // The manager may be restarting; the node works without it.
            let _ = socket.send(message.as_bytes());
        }
    }
}

fn connect(name: &str) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address(name)?)?;
    // A manager that does not read must not block the node.
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// `name` is a path or, after `@`, a name in the abstract namespace.
fn address(name: &str) -> io::Result<SocketAddr> {
    match name.strip_prefix('@') {
        Some(name) => magpie_platform::net::abstract_address(name),
        None => SocketAddr::from_pathname(name),
    }
}

//! TLS for the HTTPS listener of the API, with the certificate of the MQTT listeners.

use std::net::SocketAddr;
use std::sync::Arc;

use magpie_config::Problem;
use magpie_dial::TcpStream;
use magpie_tls::Clock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

use crate::{ListenerConfig, Loaded, Tls, load_tls};

/// The TLS side of the HTTPS listener. Clones share the certificate.
#[derive(Clone)]
pub struct Https {
    /// The configured address.
    pub listen: SocketAddr,
    config: Arc<ListenerConfig>,
    tls: Arc<Tls>,
}

impl Https {
    /// Reads the certificate; `None` if `https_listen` is not set.
    ///
    /// # Errors
    /// The problems found in the certificate and key files.
    pub fn load(config: &ListenerConfig) -> Result<Option<Self>, Vec<Problem>> {
        let Some(listen) = config.https_listen else {
            return Ok(None);
        };
        // Client certificates identify devices. Browsers, backends and health checks have none.
        let config = Arc::new(ListenerConfig {
            tls_client_ca: None,
            ..config.clone()
        });
        let tls = Arc::new(Tls::new(load(&config)?));
        Ok(Some(Self {
            listen,
            config,
            tls,
        }))
    }

    /// Reads the certificate again, for new connections. It blocks on file I/O.
    ///
    /// # Errors
    /// The problems found in the certificate and key files. The previous certificate stays in use.
    pub fn reload(&self) -> Result<(), Vec<Problem>> {
        load(&self.config).map(|loaded| self.tls.replace(loaded))
    }

    /// Runs the handshake, without a timeout.
    ///
    /// # Errors
    /// The handshake or the socket failed.
    pub async fn accept(
        &self,
        stream: TcpStream,
    ) -> std::io::Result<impl AsyncRead + AsyncWrite + Unpin + Send + use<>> {
        stream.set_nodelay(true)?;
        TlsAcceptor::from(self.tls.config(true))
            .accept(stream)
            .await
    }
}

/// This listener verifies no certificate, so it needs no cluster time.
fn load(config: &ListenerConfig) -> Result<Loaded, Vec<Problem>> {
    load_tls(config, &Arc::default(), &Clock::default())
}

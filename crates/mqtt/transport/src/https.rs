//! TLS for the HTTPS listener of the API, with the certificate of the MQTT listeners.

use std::net::SocketAddr;
use std::sync::Arc;

use magpie_config::Problem;
use magpie_dial::TcpStream;
use magpie_tls::Clock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

use crate::tls::ALPN_HTTP;
use crate::{ListenerConfig, Tls, TlsConfig};

/// The TLS side of the HTTPS listener. Clones share the certificate.
#[derive(Clone)]
pub struct Https {
    /// The configured address.
    pub listen: SocketAddr,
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
        let config = TlsConfig {
            certificate: config.certificate(),
            // Client certificates identify devices. Browsers, backends and health checks have none.
            client_ca: None,
            alpn: vec![ALPN_HTTP.to_owned()],
            record_size: None,
        };
        // This listener verifies no certificate, so it needs no cluster time.
        let tls = Arc::new(Tls::new(config, Arc::default(), Clock::default()));
        let https = Self { listen, tls };
        https.reload()?;
        Ok(Some(https))
    }

    /// Reads the certificate again, for new connections. It blocks on file I/O.
    ///
    /// # Errors
    /// The problems found in the certificate and key files. The previous certificate stays in use.
    pub fn reload(&self) -> Result<(), Vec<Problem>> {
        let certificate = self.tls.config().certificate.load(&Clock::default())?;
        self.tls.set_certificate(certificate);
        Ok(())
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
        let (server, _) = self.tls.server().expect("`load` has set the certificate");
        TlsAcceptor::from(server).accept(stream).await
    }
}

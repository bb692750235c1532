//! Outgoing connections for HTTP clients.

use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tower::{BoxError, Service};

use crate::{Names, TcpStream};

/// Connects to the host and port of a URL, whatever its scheme.
#[derive(Clone)]
pub struct Connector {
    tcp: HttpConnector<Names>,
    #[cfg(debug_assertions)]
    within: Duration,
}

impl Names {
    /// Connects to where these names lead, in `within` after a name was looked up; each address has its share of that.
    pub fn connector(&self, within: Duration) -> Connector {
        let mut tcp = HttpConnector::new_with_resolver(self.clone());
        tcp.set_connect_timeout(Some(within));
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        Connector {
            tcp,
            #[cfg(debug_assertions)]
            within,
        }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        #[cfg(debug_assertions)]
        if let (Some(network), Some(address)) = (crate::simulated::network(), url.authority()) {
            let connecting = tokio::time::timeout(self.within, network.connect(address.as_str()));
            return Box::pin(async {
                let stream = connecting.await.map_err(std::io::Error::from)??;
                Ok(TokioIo::new(TcpStream::Simulated(Box::new(stream))))
            });
        }
        let connecting = self.tcp.call(url);
        Box::pin(async {
            let stream = connecting.await?.into_inner();
            Ok(TokioIo::new(TcpStream::Real(stream)))
        })
    }
}

//! What names stand for, looked up by the system.

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use hyper_util::client::legacy::connect::dns::Name;
use parking_lot::Mutex;
use tokio::time::Instant;
use tower::Service;

/// When a name's last addresses are known, the system has so long to say something newer.
const PROMPT: Duration = Duration::from_millis(100);
/// Addresses that DNS has not confirmed for this long are no longer used.
const KEPT_FOR: Duration = Duration::from_secs(24 * 3600);
/// Names remembered at once.
const NAMES_MAX: usize = 1024;
/// Addresses of one name that are tried: they share the time to connect, and a distant service needs some.
const ADDRESSES_MAX: usize = 4;

/// Looks names up, each at most once at a time, and remembers their last good addresses. Cheap to clone; clones share what they know. Used in a
/// tokio runtime.
#[derive(Clone, Default)]
pub struct Names {
    known: Arc<Mutex<HashMap<String, Known>>>,
}

impl fmt::Debug for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let known = self.known.lock();
        f.debug_set().entries(known.keys()).finish()
    }
}

#[derive(Default)]
struct Known {
    last: Option<Last>,
    /// The question to the system that is open.
    asked: Option<Answer>,
}

struct Last {
    addresses: Vec<SocketAddr>,
    at: Instant,
}

impl Known {
    fn last_addresses(&self) -> Option<&[SocketAddr]> {
        let last = self.last.as_ref();
        let last = last.filter(|last| last.at.elapsed() < KEPT_FOR);
        last.map(|last| last.addresses.as_slice())
    }
}

/// Everybody who waits gets it.
type Answer = Shared<BoxFuture<'static, Result<Vec<SocketAddr>, Arc<io::Error>>>>;

impl Names {
    /// The addresses of a host, with port 0: what the system says now, or said last if it takes long or fails.
    ///
    /// # Errors
    /// The system's, when nothing is known from before.
    pub async fn look_up(&self, host: &str) -> io::Result<Vec<SocketAddr>> {
        self.look_up_by(host, ask_system).await
    }

    /// Waits until a name has been found once, or the system says that it cannot be. Returns at once if its last addresses are known.
    pub async fn found(&self, host: &str) {
        let is_known = |name: &Known| name.last_addresses().is_some();
        if !self.known.lock().get(host).is_some_and(is_known) {
            // The error is reported to the caller that later needs the addresses.
            drop(self.look_up(host).await);
        }
    }

    async fn look_up_by<F>(
        &self,
        host: &str,
        ask: impl FnOnce(String) -> F,
    ) -> io::Result<Vec<SocketAddr>>
    where
        F: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    {
        let (answer, last) = self.ask(host, ask);
        let Some(last) = last else {
            return answer
                .await
                .map_err(|error| io::Error::new(error.kind(), error));
        };
        match tokio::time::timeout(PROMPT, answer).await {
            Ok(Ok(found)) => Ok(found),
            failed => {
                let why = failed.map(|answer| answer.err());
                tracing::debug!(
                    host,
                    ?why,
                    "DNS lookup failed or timed out, using the last known addresses"
                );
                Ok(last)
            }
        }
    }

    /// Puts a question to the system unless it is open already. It goes on when nobody waits any more, and what it finds is kept.
    fn ask<F>(&self, host: &str, ask: impl FnOnce(String) -> F) -> (Answer, Option<Vec<SocketAddr>>)
    where
        F: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    {
        let mut known = self.known.lock();
        if known.len() >= NAMES_MAX && !known.contains_key(host) {
            known.retain(|_, name| name.asked.is_some());
        }
        let name = known.entry(host.to_owned()).or_default();
        let last = name.last_addresses().map(<[_]>::to_vec);
        let answer = name.asked.get_or_insert_with(|| {
            let question = ask(host.to_owned());
            let (this, host) = (self.clone(), host.to_owned());
            let asking = tokio::spawn(async move {
                let found = question.await.and_then(some_of);
                this.answered(&host, found.as_ref().ok());
                found.map_err(Arc::new)
            });
            let answer = asking.map(|done| {
                done.unwrap_or_else(|error| Err(Arc::new(io::Error::other(error.to_string()))))
            });
            answer.boxed().shared()
        });
        (answer.clone(), last)
    }

    fn answered(&self, host: &str, found: Option<&Vec<SocketAddr>>) {
        let mut known = self.known.lock();
        let name = known.entry(host.to_owned()).or_default();
        name.asked = None;
        if let Some(addresses) = found {
            name.last = Some(Last {
                addresses: addresses.clone(),
                at: Instant::now(),
            });
        }
    }
}

async fn ask_system(host: String) -> io::Result<Vec<SocketAddr>> {
    let found = tokio::net::lookup_host((host, 0)).await?;
    Ok(found.collect())
}

fn some_of(mut found: Vec<SocketAddr>) -> io::Result<Vec<SocketAddr>> {
    found.truncate(ADDRESSES_MAX);
    match found.is_empty() {
        true => Err(io::Error::new(
            io::ErrorKind::NotFound,
            "the name has no address",
        )),
        false => Ok(found),
    }
}

impl Service<Name> for Names {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let this = self.clone();
        Box::pin(async move { Ok(this.look_up(name.as_str()).await?.into_iter()) })
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::future::{pending, ready};

    use super::*;

    fn address(last: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([10, 0, 0, last], 0))]
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_good_addresses_serve_while_no_server_answers() {
        let names = Names::default();
        let found = names.look_up_by("node2", |_| ready(Ok(address(1)))).await;
        assert_eq!(found.unwrap(), address(1));
        let fails = || ready(Err(io::Error::other("no server")));
        let found = names.look_up_by("node2", |_| fails()).await;
        assert_eq!(found.unwrap(), address(1));
        let found = names.look_up_by("node2", |_| pending()).await;
        assert_eq!(found.unwrap(), address(1));
        assert!(names.look_up_by("node3", |_| fails()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_answer_counts_the_next_time() {
        let names = Names::default();
        let slow = |_| async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            Ok(address(2))
        };
        let impatient = names.look_up_by("node2", slow);
        let second = Duration::from_secs(1);
        assert!(tokio::time::timeout(second, impatient).await.is_err());
        tokio::time::sleep(Duration::from_secs(5)).await;
        let found = names.look_up_by("node2", |_| pending()).await;
        assert_eq!(found.unwrap(), address(2));
    }

    #[tokio::test(start_paused = true)]
    async fn old_addresses_are_given_up() {
        let names = Names::default();
        let found = names.look_up_by("node2", |_| ready(Ok(address(1)))).await;
        found.unwrap();
        tokio::time::advance(KEPT_FOR).await;
        let fails = ready(Err(io::Error::other("no server")));
        assert!(names.look_up_by("node2", |_| fails).await.is_err());
    }
}

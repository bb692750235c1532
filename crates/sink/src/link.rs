//! Sends the batches of one partition, and remembers what a retry must not repeat.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use magpie_codec::MessageId;

use crate::http::Webhook;
use crate::kafka::{self, Producer};
use crate::mqtt::{self, Session};
use crate::outcome::Accepted;
use crate::sender::Client;
use crate::{Event, Failure, FailureKind, Outcome};

/// When the receiver has closed this many connections in a row on one event, it has rejected that event if it is suspect, and else the sink.
const CLOSES_MAX: u32 = 3;

/// The way from one partition to a receiver.
pub struct Link {
    route: Route,
    timeout: Duration,
    /// The accepted events that follow one which is not accepted yet.
    ahead: Accepted,
    /// The next event, and the number of connections in a row that were closed on it.
    closes: Option<(MessageId, u32)>,
    /// A connection was closed, so suspect events are sent alone.
    is_wary: bool,
}

enum Route {
    Http(Arc<Webhook>),
    Kafka(Arc<Producer>),
    Mqtt(Box<Session>),
}

impl Link {
    pub(crate) fn new(client: Client, partition: u16, timeout: Duration) -> Self {
        Self {
            route: match client {
                Client::Http(webhook) => Route::Http(webhook),
                Client::Kafka(producer) => Route::Kafka(producer),
                Client::Mqtt(bridge) => Route::Mqtt(Box::new(Session::new(bridge, partition))),
            },
            timeout,
            ahead: Accepted::new(),
            closes: None,
            is_wary: false,
        }
    }

    /// Makes one attempt to deliver the events, in order per topic. The future may be dropped at any time.
    ///
    /// The caller continues with the first event that was not accepted, or with the one after it if that was rejected. Later events that the
    /// receiver has accepted meanwhile are not sent again.
    pub async fn send(&mut self, events: &[Event]) -> Outcome {
        let mut due: Vec<_> = (events.iter())
            .filter(|it| !self.ahead.contains(&it.id))
            .collect();
        // A closed connection then points at the suspect, and costs no other event its answer.
        let suspicion = due.first().and_then(|it| self.suspicion(it));
        let alone = suspicion.map(|_| 1);
        let end = alone.or_else(|| due.iter().position(|it| self.suspicion(it).is_some()));
        due.truncate(end.unwrap_or(usize::MAX));

        let (ahead, timeout) = (&mut self.ahead, self.timeout);
        let result = match &mut self.route {
            _ if due.is_empty() => Ok(()),
            Route::Http(webhook) => Box::pin(webhook.send(&due, ahead, timeout)).await,
            Route::Kafka(producer) => Box::pin(producer.send(&due, ahead, timeout)).await,
            Route::Mqtt(session) => Box::pin(session.send(&due, ahead, timeout)).await,
        };
        let earlier = self.closes.take();
        let next = due.iter().find(|it| !self.ahead.contains(&it.id));
        let failure = result.err().map(|failure| match next {
            Some(next) if failure.kind == FailureKind::Closed => {
                let count = earlier
                    .filter(|it| it.0 == next.id)
                    .map_or(1, |it| it.1 + 1);
                (self.closes, self.is_wary) = (Some((next.id, count)), true);
                match count < CLOSES_MAX {
                    true => failure,
                    false => closes_on(next, suspicion),
                }
            }
            _ => failure,
        });
        let accepted = events.iter().take_while(|it| self.ahead.remove(&it.id));
        Outcome {
            accepted: accepted.count(),
            failure,
        }
    }

    /// Call it when all events that were passed to [`send`](Self::send) are done with. Some may have expired before their turn came.
    pub fn forget(&mut self) {
        self.ahead.clear();
        self.is_wary = false;
    }

    /// Keeps an idle connection open. It never resolves, and may be dropped at any time.
    pub async fn keep_alive(&mut self) {
        if let Route::Mqtt(session) = &mut self.route {
            session.keep_alive().await;
        }
        std::future::pending().await
    }

    /// Why some receivers of this kind close the connection on the event, and give no reason.
    fn suspicion(&self, event: &Event) -> Option<&'static str> {
        match self.route {
            _ if !self.is_wary => None,
            Route::Http(_) => None,
            Route::Kafka(_) => kafka::suspicion(event),
            Route::Mqtt(_) => mqtt::suspicion(event),
        }
    }
}

fn closes_on(event: &Event, suspicion: Option<&str>) -> Failure {
    match suspicion {
        Some(why) => FailureKind::RejectedEvent.because(format!("the receiver closes the connection on a message that {why}")),
        None => FailureKind::Refused.because(format!(
            "the receiver closes each connection on the batch that begins with message {}; check its log, and the sink's permissions",
            event.id
        )),
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").finish_non_exhaustive()
    }
}

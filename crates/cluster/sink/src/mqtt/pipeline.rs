//! Publishes a batch with many messages in flight, and keeps the order of each topic.
//!
//! With MQTT 5, a broker may refuse one message and accept the next, which would then have overtaken it. So a message waits for the PUBACK of
//! the previous one of its topic, while other topics go on. That is unnecessary if the broker accepts nothing after a refusal: with MQTT
//! 3.1.1, where it can only close the connection, and in a MagpieMQ cluster.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use magpie_codec::PacketId;
use tokio::time::{Instant, sleep_until};

use super::connection::{Connection, Terms, not_mqtt};
use super::{Bridge, failure, message};
use crate::outcome::Accepted;
use crate::pace::Pace;
use crate::{Event, Failure, FailureKind};

/// No further message is sent after this time, so that the caller can commit its progress and look for erasures.
const SENDING_MAX: Duration = Duration::from_millis(500);

struct Pipeline<'a> {
    events: &'a [&'a Event],
    /// For each event, the index of the next one of its topic.
    successors: Vec<Option<usize>>,
    /// The events that wait for no other.
    ready: VecDeque<usize>,
    in_flight: VecDeque<(PacketId, usize)>,
    /// The earliest event that the broker will never accept.
    rejection: Option<(usize, Failure)>,
    /// The first refusal that a retry may overcome.
    refusal: Option<Failure>,
}

/// Returns the broker's refusal, if any, once no message is in flight. After an error, the connection is unusable.
pub(super) async fn publish(
    bridge: &Bridge,
    connection: &mut Connection,
    pace: &mut Pace,
    events: &[&Event],
    accepted: &mut Accepted,
    timeout: Duration,
) -> Result<Option<Failure>, Failure> {
    let mut pipeline = Pipeline::new(events);
    let mut began = None;
    let mut answered = Instant::now();
    loop {
        let may_send = pipeline.refusal.is_none()
            && began.is_none_or(|it: Instant| it.elapsed() < SENDING_MAX);
        if pipeline.in_flight.is_empty() {
            answered = Instant::now();
        }
        let is_paced = may_send && pipeline.fill(bridge, connection, pace, accepted);
        let is_waiting = !pipeline.in_flight.is_empty();
        if is_waiting {
            began.get_or_insert_with(Instant::now);
        } else if !is_paced {
            break;
        }
        let ack = tokio::select! {
            biased;
            ack = connection.acknowledgement(), if is_waiting => ack,
            () = sleep_until(answered + timeout), if is_waiting => Err(unanswered(timeout)),
            () = sleep_until(pace.next()), if is_paced => continue,
        };
        let ack = match ack {
            Ok(ack) => ack,
            // Some brokers disconnect after a refusal, which then is the better explanation.
            Err(failure) => return Err(pipeline.failure(accepted).unwrap_or(failure)),
        };
        answered = Instant::now();
        let place = pipeline
            .in_flight
            .iter()
            .position(|it| it.0 == ack.packet_id);
        let (_, at) = place
            .and_then(|it| pipeline.in_flight.remove(it))
            .ok_or_else(not_mqtt)?;
        if ack.reason.is_error() {
            pipeline.refuse(at, failure::of_puback(ack.reason));
        } else {
            connection.has_delivered = true;
            accepted.insert(events[at].id);
            if can_be_overtaken(events[at], &connection.terms) {
                pipeline.release_successor(at);
            }
        }
    }
    debug_assert!(
        pipeline.in_flight.is_empty(),
        "the next batch would get this batch's acknowledgements"
    );
    Ok(pipeline.failure(accepted))
}

fn unanswered(timeout: Duration) -> Failure {
    let reason = Failure::timed_out(timeout).reason;
    FailureKind::Temporary.because(format!(
        "{reason}; if it has a rate limit, set --rate below that"
    ))
}

/// A MagpieMQ cluster refuses a retained message at its limit, and accepts the following ones.
const fn can_be_overtaken(event: &Event, terms: &Terms) -> bool {
    terms.version.has_properties() && (terms.cluster.is_none() || event.retain)
}

impl<'a> Pipeline<'a> {
    fn new(events: &'a [&'a Event]) -> Self {
        let mut successors = vec![None; events.len()];
        let mut ready = VecDeque::new();
        let mut last = HashMap::new();
        for (at, event) in events.iter().enumerate() {
            match last.insert(event.message.topic.as_str(), at) {
                Some(previous) => successors[previous] = Some(at),
                None => ready.push_back(at),
            }
        }
        Self {
            events,
            successors,
            ready,
            in_flight: VecDeque::new(),
            rejection: None,
            refusal: None,
        }
    }

    /// Returns whether an event waits only for the pace.
    fn fill(
        &mut self,
        bridge: &Bridge,
        connection: &mut Connection,
        pace: &mut Pace,
        accepted: &mut Accepted,
    ) -> bool {
        while self.in_flight.len() < connection.terms.window
            && let Some(at) = self.ready.pop_front()
        {
            let event = self.events[at];
            if message::is_looping(event, bridge, &connection.terms) {
                accepted.insert(event.id);
                self.release_successor(at);
                continue;
            }
            if pace.take(1) == 0 {
                self.ready.push_front(at);
                return true;
            }
            let too_long = || {
                FailureKind::RejectedEvent.because("the topic is too long with the sink's prefix")
            };
            let message = message::bridged(event, bridge, &connection.terms).ok_or_else(too_long);
            match message.and_then(|it| connection.publish(&it, event.retain)) {
                Ok(id) => {
                    self.in_flight.push_back((id, at));
                    if !can_be_overtaken(event, &connection.terms) {
                        self.release_successor(at);
                    }
                }
                Err(failure) => self.refuse(at, failure),
            }
        }
        false
    }

    /// Early events go first, because the caller can commit only those that have no gap before them.
    fn release_successor(&mut self, at: usize) {
        if let Some(next) = self.successors[at] {
            self.ready.push_front(next);
        }
    }

    fn refuse(&mut self, at: usize, failure: Failure) {
        if failure.kind != FailureKind::RejectedEvent {
            self.refusal.get_or_insert(failure);
        } else if self.rejection.as_ref().is_none_or(|it| at < it.0) {
            self.rejection = Some((at, failure));
        }
    }

    /// A rejection is reported once all events before it are accepted. Until then, each attempt meets it again.
    fn failure(self, accepted: &Accepted) -> Option<Failure> {
        let is_next = |at: usize| self.events[..at].iter().all(|it| accepted.contains(&it.id));
        let rejection = self.rejection.filter(|it| is_next(it.0));
        rejection.map(|it| it.1).or(self.refusal)
    }
}

//! Sends the batches of one partition, and remembers what a retry must not repeat.

mod suspect;

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use magpie_clock::Clock;
use magpie_codec::MessageId;
use parking_lot::Mutex;

use self::suspect::Case;
pub(crate) use self::suspect::{Defect, Precedents};
use crate::http::Webhook;
use crate::kafka::{self, Producer};
use crate::mqtt::{self, Session};
use crate::outcome::Accepted;
use crate::pace::Pace;
use crate::{Event, Failure, FailureKind, Outcome};

/// When the receiver has closed this many connections in a row on one event, it refuses the sink, unless that event can be examined.
const CLOSES_MAX: u32 = 3;
/// The most witnesses that are remembered until their turn comes. An older one is sent again.
const WITNESSES_MAX: usize = 1024;
const CLOSES: &str = "the receiver closes each connection without a reason";
const RATE: &str = "if it has a rate limit, set --rate below that";
/// A receiver that asks to wait with one event for longer than this may never take it.
const THROTTLED_MAX: Duration = Duration::from_secs(65);

/// The way from one partition to a receiver.
pub struct Link {
    route: Route,
    timeout: Duration,
    /// The accepted events that follow one which is not accepted yet.
    ahead: Accepted,
    /// Those of them that were sent as witnesses, which may be from a later page.
    witnesses: VecDeque<MessageId>,
    /// Set while connections are closed on the next event.
    case: Option<Case>,
    precedents: Arc<Precedents>,
    clock: Clock,
}

pub(crate) enum Route {
    Http(Arc<Webhook>, Mutex<Pace>),
    /// The partitions of a node share its connections, and so its pace.
    Kafka(Arc<Producer>, Arc<Mutex<Pace>>),
    /// It paces single messages, within its pipeline.
    Mqtt(Box<Session>),
}

impl Link {
    pub(crate) fn new(
        route: Route,
        timeout: Duration,
        precedents: Arc<Precedents>,
        clock: Clock,
    ) -> Self {
        Self {
            route,
            timeout,
            ahead: Accepted::new(),
            witnesses: VecDeque::new(),
            case: None,
            precedents,
            clock,
        }
    }

    /// Makes one attempt to deliver the events, in order per topic. The future may be dropped at any time.
    ///
    /// The caller continues with the first event that was not accepted, or with the one after it if that was rejected. Later events that the
    /// receiver has accepted meanwhile are not sent again.
    pub async fn send(&mut self, events: &[Event]) -> Outcome {
        let due = Vec::from_iter(events.iter().filter(|it| !self.ahead.contains(&it.id)));
        let mut failure = self.attempt(&due).await.err();
        let next = due.iter().find(|it| !self.ahead.contains(&it.id));
        let case = self.case.take();
        if let (Some(next), Some(failure)) = (next, &mut failure) {
            let case = case.filter(|it| it.id == next.id);
            let case = self.case.insert(case.unwrap_or_else(|| Case::new(next.id)));
            case.closes += u32::from(failure.kind == FailureKind::Closed);
            if let Some(pause) = failure.retry_after {
                failure.may_concern_message |= case.began_at.elapsed() > THROTTLED_MAX;
                if !pause.is_zero() {
                    let until = humantime::format_rfc3339_seconds(self.clock.now() + pause);
                    failure.reason = format!(
                        "{}; its Retry-After holds back message {} until {until}",
                        failure.reason, next.id
                    );
                }
            }
            if failure.kind == FailureKind::Closed
                && case.closes >= CLOSES_MAX
                && !self.suspects(next)
            {
                *failure = FailureKind::Refused.because(format!(
                    "{CLOSES}; check its log, its limits, and the sink's permissions; {RATE}"
                ));
            }
        }
        self.outcome(events, failure)
    }

    /// Whether the receiver keeps closing connections on this event, and may never accept it. Then call [`examine`](Self::examine).
    pub fn suspects(&self, event: &Event) -> bool {
        let case = self.case.as_ref().filter(|it| it.id == event.id);
        case.is_some_and(|it| it.closes >= CLOSES_MAX) && self.suspicion(event).is_some()
    }

    /// Makes one attempt to deliver the [suspect](Self::suspects) `backlog[0]`, and may first send one of the other events, which must follow
    /// it without a gap. The future may be dropped at any time.
    ///
    /// [`FailureKind::Closed`] means that the evidence has grown, and that the next attempt needs no pause. That happens only a few times in
    /// a row.
    pub async fn examine(&mut self, backlog: &[Event]) -> Outcome {
        let suspect = &backlog[0];
        let mut case = self.case.take().unwrap_or_else(|| Case::new(suspect.id));
        let failure = self.next_trial(&mut case, backlog).await.err();
        self.case = failure.is_some().then_some(case);
        self.outcome(&backlog[..1], failure)
    }

    /// Call it when all events that were passed to [`send`](Self::send) are done with. Some may have expired before their turn came.
    pub fn forget(&mut self) {
        self.witnesses.retain(|it| self.ahead.contains(it));
        self.ahead = self.witnesses.iter().copied().collect();
    }

    /// Keeps an idle connection open. It never resolves, and may be dropped at any time.
    pub async fn keep_alive(&mut self) {
        if let Route::Mqtt(session) = &mut self.route {
            session.keep_alive().await;
        }
        std::future::pending().await
    }

    async fn next_trial(&mut self, case: &mut Case, backlog: &[Event]) -> Result<(), Failure> {
        let suspect = &backlog[0];
        // Another partition may have delivered such a message just now.
        let Some(defect) = self.suspicion(suspect) else {
            return self.attempt(&[suspect]).await;
        };
        let text = defect.text;
        let is_early = case.is_early() && !self.precedents.has_rejected(defect);
        let counts = !case.needs_witness() || self.send_witness(case, backlog).await;
        magpie_failpoint::case!("a suspect message has no witness", !counts && !is_early);
        match self.attempt(&[suspect]).await {
            Err(failure) if failure.kind == FailureKind::Closed && is_early => {
                return Err(FailureKind::Temporary.because(format!(
                    "{CLOSES}; {RATE}. The message {text}, and is given up if it keeps failing for a minute"
                )));
            }
            Err(failure) if failure.kind == FailureKind::Closed && counts => case.fail_trial(),
            Err(failure) if failure.kind == FailureKind::Closed => {
                return Err(FailureKind::Refused.because(format!(
                    "{CLOSES}; {RATE}. The message {text}, but it is given up only if the receiver accepts others meanwhile"
                )));
            }
            other => return other,
        }
        if !case.is_proven() {
            return Err(FailureKind::Closed.because(CLOSES));
        }
        if let Route::Mqtt(session) = &mut self.route {
            // The connections of other partitions may have closed this one.
            let checked = Box::pin(session.rule_out_takeovers(self.timeout)).await;
            checked.inspect_err(|_| case.lose_witness())?;
        }
        self.precedents.reject(defect);
        Err(FailureKind::RejectedEvent.because(format!(
            "the receiver accepts other messages, and closes the connection on this one, which {text}"
        )))
    }

    /// A defect of the event that the receiver has not accepted in any other.
    fn suspicion(&self, event: &Event) -> Option<Defect> {
        let mut defects = self.route.defects(event).into_iter();
        defects.find(|it| !self.precedents.has_accepted(*it))
    }

    /// Returns whether the receiver has accepted a witness on the connection that the suspect will use.
    async fn send_witness(&mut self, case: &mut Case, backlog: &[Event]) -> bool {
        let candidates = suspect::candidates(backlog, |it| self.ahead.contains(&it.id));
        let mut candidates = Vec::from_iter(candidates);
        if let Route::Kafka(producer, _) = &self.route {
            Box::pin(producer.retain_same_broker(&backlog[0], &mut candidates, self.timeout)).await;
        }
        candidates.sort_by_cached_key(|it| self.suspicion(it).is_some());
        let Some(witness) = case.choose(&candidates) else {
            return false;
        };
        if self.attempt(&[witness]).await.is_err() {
            case.lose_witness();
            return false;
        }
        self.witnesses.push_back(witness.id);
        if self.witnesses.len() > WITNESSES_MAX {
            self.witnesses.pop_front();
        }
        match &mut self.route {
            Route::Mqtt(session) => session.has_proven_connection(),
            Route::Http(..) | Route::Kafka(..) => true,
        }
    }

    /// Without a failure, the receiver has accepted at least the first event.
    async fn attempt(&mut self, due: &[&Event]) -> Result<(), Failure> {
        let (ahead, timeout) = (&mut self.ahead, self.timeout);
        let result = match &mut self.route {
            _ if due.is_empty() => Ok(()),
            Route::Http(webhook, pace) => {
                Box::pin(webhook.send(paced(due, pace).await, ahead, timeout)).await
            }
            Route::Kafka(producer, pace) => {
                Box::pin(producer.send(paced(due, pace).await, ahead, timeout)).await
            }
            Route::Mqtt(session) => Box::pin(session.send(due, ahead, timeout)).await,
        };
        for event in due.iter().filter(|it| self.ahead.contains(&it.id)) {
            for defect in self.route.defects(event) {
                self.precedents.accept(defect);
            }
        }
        result
    }

    fn outcome(&mut self, events: &[Event], failure: Option<Failure>) -> Outcome {
        let accepted = events.iter().take_while(|it| self.ahead.remove(&it.id));
        Outcome {
            accepted: accepted.count(),
            failure,
        }
    }
}

impl Route {
    /// Why some receivers of this kind close the connection on the event, and give no reason.
    fn defects(&self, event: &Event) -> Vec<Defect> {
        match self {
            Self::Http(..) => Vec::new(),
            Self::Kafka(..) => Vec::from_iter(kafka::defect(event)),
            Self::Mqtt(_) => mqtt::defects(event),
        }
    }
}

/// Waits until at least one event may be sent, and returns those that may.
async fn paced<'a>(due: &'a [&'a Event], pace: &Mutex<Pace>) -> &'a [&'a Event] {
    loop {
        let (count, next) = {
            let mut pace = pace.lock();
            (pace.take(due.len()), pace.next())
        };
        if count > 0 {
            return &due[..count];
        }
        tokio::time::sleep_until(next).await;
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").finish_non_exhaustive()
    }
}

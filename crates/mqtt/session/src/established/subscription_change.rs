//! Subscriptions that the node creates and removes on the client's behalf. They are ordered with the client's own requests, so the last one wins.

use std::collections::VecDeque;
use std::time::Instant;

use magpie_codec::{Packet, ReasonCode};

use super::Established;
use super::queue::queue_group;
use super::subscribe::{Asker, Request};
use crate::ticket::Subject;
use crate::{CloseCause, Note, Output, Subscription, SubscriptionChange, Ticket};

/// A CONNACK that is held back until the client's initial subscriptions exist.
#[derive(Debug)]
pub(crate) struct Greeting {
    connack: Packet,
    /// The outcome of the initial subscriptions, once the node has answered.
    answered: Option<Result<(), CloseCause>>,
}

impl Established {
    /// Requests the initial subscriptions, and holds CONNACK back until they exist. The session's existing subscriptions stay unchanged.
    pub(crate) fn begin(
        &mut self,
        connack: Packet,
        first: Vec<SubscriptionChange>,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) {
        let mut requests = Vec::new();
        for SubscriptionChange { filter, wanted } in first {
            if let Some(wanted) = wanted
                && !self.session.subscriptions.contains_key(&filter)
            {
                if queue_group(&filter).is_some() {
                    outputs.push_back(Output::Note(Note::QueueFromCredentials));
                }
                match self.ask_for(filter, wanted.options(None), None) {
                    Ok(subscription) => requests.push(Ok(subscription)),
                    Err(reason) => {
                        outputs.push_back(Output::Note(Note::SubscriptionRefused(reason)))
                    }
                }
            }
        }
        let is_asked = !requests.is_empty();
        self.greeting = Some(Box::new(Greeting {
            connack,
            answered: (!is_asked).then_some(Ok(())),
        }));
        if is_asked {
            self.ask_to_subscribe(Asker::Greeting, requests, now, outputs);
        }
    }

    /// Sends CONNACK once the initial subscriptions are answered. Call it after every answer about subscriptions.
    pub(crate) fn greet(
        &mut self,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        let answered = self.greeting.as_ref().and_then(|it| it.answered);
        let Some(answered) = answered else {
            return Ok(());
        };
        // On failure, CONNACK reports the reason.
        answered?;
        if let Some(greeting) = self.greeting.take() {
            // [MQTT-3.1.4-5], [MQTT-3.2.0-1], [MQTT-3.2.0-2], [MQTT-3.1.4-4 v3.1.1], [MQTT-3.2.0-1 v3.1.1]: CONNACK is the first packet, and is sent only
            // once.
            outputs.push_back(Output::Send(greeting.connack));
            self.resume(now, outputs);
        }
        Ok(())
    }

    /// Whether the client waits for its CONNACK.
    pub(crate) const fn is_greeting(&self) -> bool {
        self.greeting.is_some()
    }

    /// Records the outcome of the initial subscriptions, which CONNACK waits for.
    pub(super) fn note_begun(&mut self, reasons: &[ReasonCode], outputs: &mut VecDeque<Output>) {
        let mut answered = Ok(());
        for reason in reasons.iter().filter(|reason| reason.is_error()) {
            match reason {
                // A partition did not answer, so a retry may succeed.
                ReasonCode::UnspecifiedError => {
                    answered = Err(CloseCause::Refused(ReasonCode::ServerUnavailable));
                }
                reason => outputs.push_back(Output::Note(Note::SubscriptionRefused(*reason))),
            }
        }
        if let Some(greeting) = &mut self.greeting {
            greeting.answered = Some(answered);
        }
    }

    /// Creates, changes or removes a subscription. [`Output::SubscriptionChanged`] reports the result.
    pub(crate) fn change_subscription(
        &mut self,
        number: u32,
        change: SubscriptionChange,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) {
        let SubscriptionChange { filter, wanted } = change;
        let asker = Asker::Node(number);
        let Some(wanted) = wanted else {
            return self.ask_to_end(asker, vec![filter], now, outputs);
        };
        let present = self.session.subscriptions.get(&filter);
        let (options, id) = (present.map(|it| it.options), present.and_then(|it| it.id));
        let is_settled = !self.asked.contains_key(&filter);
        if is_settled && options.is_some_and(|options| wanted.is_met_by(options)) {
            let outcome = Ok(false);
            return outputs.push_back(Output::SubscriptionChanged { number, outcome });
        }
        match self.ask_for(filter, wanted.options(options), id) {
            Ok(subscription) => {
                self.ask_to_subscribe(asker, vec![Ok(subscription)], now, outputs);
            }
            Err(reason) => {
                let outcome = Err(reason);
                outputs.push_back(Output::SubscriptionChanged { number, outcome });
            }
        }
    }

    /// Asks the node for the subscriptions in `requests` that were not refused. There must be at least one.
    pub(super) fn ask_to_subscribe(
        &mut self,
        asker: Asker,
        requests: Vec<Result<Subscription, ReasonCode>>,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) {
        let subscriptions = requests.iter().flatten().cloned().collect();
        let open = self.open_subscribe(asker, Request::Subscribe(requests), now);
        let ticket = Ticket::new(Subject::Subscribe, self.subscribes.ask(open));
        outputs.push_back(Output::Subscribe {
            ticket,
            subscriptions,
        });
    }
}

/// Derives the outcome of a change from its SUBACK or UNSUBACK Reason Code.
pub(super) fn outcome_of(reasons: &[ReasonCode]) -> Result<bool, ReasonCode> {
    match reasons.first() {
        Some(ReasonCode::NoSubscriptionExisted) => Ok(false),
        Some(reason) if reason.is_error() => Err(*reason),
        Some(_) => Ok(true),
        None => Err(ReasonCode::UnspecifiedError),
    }
}

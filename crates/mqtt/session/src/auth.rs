//! Enhanced authentication (section 4.12): the exchange of AUTH packets for the method that CONNECT named. It runs before CONNACK, and again whenever the
//! client re-authenticates. The node interprets the Authentication Data.
//!
//! ```text
//!            ┌──────────── AUTH 0x18 from the client ───────────┐
//!            ▼                                                  │
//! begun ──► Asked ──Challenge──► AUTH 0x18 to the client ──► Challenged
//!             └──Authenticated──► CONNACK, or AUTH 0x00 ──► Done ──AUTH 0x19──► Asked
//! ```

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use magpie_codec::{
    Auth, AuthProperties, EncodeError, Packet, PacketType, ProtocolVersion, ReasonCode, Text,
};

use crate::ticket::Subject;
use crate::violation::Violation;
use crate::{CloseCause, Output, Ticket};

/// The AUTH exchange of one connection.
#[derive(Debug)]
pub(crate) struct Exchange {
    method: Text,
    step: Step,
    /// Numbers the requests to the node, so that late answers can be ignored.
    number: u32,
    /// The deadline for the client to authenticate, while an exchange is in progress.
    deadline: Option<Instant>,
    /// The maximum duration of an exchange.
    timeout: Duration,
    packet_bytes_max: Option<NonZeroU32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The exchange waits for the node's answer.
    Asked,
    /// The exchange waits for the client's AUTH.
    Challenged,
    Done,
}

impl Exchange {
    /// Starts the exchange at CONNECT, which carries the first Authentication Data.
    pub(crate) fn begin(
        method: Text,
        timeout: Duration,
        packet_bytes_max: Option<NonZeroU32>,
        now: Instant,
    ) -> Self {
        Self {
            method,
            step: Step::Asked,
            number: 0,
            deadline: now.checked_add(timeout),
            timeout,
            packet_bytes_max,
        }
    }

    /// Whether the exchange waits for the client's AUTH.
    pub(crate) fn is_challenged(&self) -> bool {
        self.step == Step::Challenged
    }

    /// The deadline of the exchange in progress, if any.
    pub(crate) const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Whether `ticket` belongs to the latest request, and that request is still pending.
    pub(crate) fn awaits(&self, ticket: Ticket) -> bool {
        self.step == Step::Asked
            && ticket.subject == Subject::Authenticate
            && ticket.number == self.number
    }

    pub(crate) fn ticket(&self) -> Ticket {
        Ticket::new(Subject::Authenticate, self.number)
    }

    /// Handles the client's AUTH, which continues the exchange or starts a re-authentication.
    pub(crate) fn handle_auth(
        &mut self,
        auth: Auth,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), Violation> {
        let properties = auth
            .properties
            .ok_or(Violation::protocol_error("AUTH without a method"))?;
        // [MQTT-4.12.0-5], [MQTT-4.12.1-1]: the method stays the same for the whole connection.
        if properties.authentication_method != self.method {
            return Err(Violation::protocol_error(
                "AUTH with a different method than CONNECT",
            ));
        }
        let begins = match (auth.reason, self.step) {
            // [MQTT-4.12.0-3]
            (ReasonCode::ContinueAuthentication, Step::Challenged) => false,
            (ReasonCode::ReAuthenticate, Step::Done) => {
                self.deadline = now.checked_add(self.timeout);
                true
            }
            _ => return Err(Violation::protocol_error("AUTH out of order")),
        };
        self.step = Step::Asked;
        self.number = self.number.wrapping_add(1);
        // Copy the data: the exchange must not keep a read buffer alive.
        let data = properties.authentication_data;
        outputs.push_back(Output::AuthenticateOn {
            ticket: self.ticket(),
            data: data.map(|data| Bytes::copy_from_slice(&data)),
            begins,
        });
        Ok(())
    }

    /// Sends `data` to the client as a challenge.
    pub(crate) fn challenge(
        &mut self,
        data: Option<Bytes>,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        self.step = Step::Challenged;
        // [MQTT-4.12.0-2]
        self.send(ReasonCode::ContinueAuthentication, data, outputs)
    }

    /// Completes the first authentication. CONNACK reports the success.
    pub(crate) fn finish(&mut self) {
        self.step = Step::Done;
        self.deadline = None;
    }

    /// Completes a re-authentication, and reports the success in AUTH.
    pub(crate) fn finish_again(
        &mut self,
        data: Option<Bytes>,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        self.finish();
        self.send(ReasonCode::Success, data, outputs)
    }

    pub(crate) fn method(&self) -> &Text {
        &self.method
    }

    fn send(
        &self,
        reason: ReasonCode,
        data: Option<Bytes>,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        let packet = Packet::Auth(Auth {
            reason,
            // [MQTT-4.12.0-5]
            properties: Some(Box::new(AuthProperties {
                authentication_method: self.method.clone(),
                authentication_data: data,
                reason_string: None,
                user_properties: Vec::new(),
            })),
        });
        // [MQTT-3.1.2-24]: the client cannot receive this AUTH, and would wait for it forever.
        if !fits(ProtocolVersion::V5, &packet, self.packet_bytes_max) {
            return Err(CloseCause::Refused(ReasonCode::ImplementationSpecificError));
        }
        outputs.push_back(Output::Send(packet));
        Ok(())
    }
}

/// The close cause for a failed re-authentication [MQTT-4.12.1-2].
pub(crate) const fn refused_again(reason: ReasonCode) -> CloseCause {
    CloseCause::Refused(
        if reason.is_valid_in(PacketType::Disconnect) && reason.is_error() {
            reason
        } else {
            ReasonCode::NotAuthorized
        },
    )
}

/// Whether the packet fits the client's Maximum Packet Size.
pub(crate) fn fits(version: ProtocolVersion, packet: &Packet, max: Option<NonZeroU32>) -> bool {
    max.is_none() || {
        let encoded = magpie_codec::encode(version, packet, max, &mut BytesMut::new());
        encoded != Err(EncodeError::TooLarge)
    }
}

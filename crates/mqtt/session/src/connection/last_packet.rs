//! The CONNACK or DISCONNECT with which the server ends a connection.

use magpie_codec::{
    ConnAck, ConnAckProperties, Disconnect, DisconnectProperties, Packet, PacketType, ReasonCode,
    Text,
};

use super::Connection;
use crate::auth::fits;
use crate::reason::carried_by;
use crate::{CloseCause, Eviction, Output};

impl Connection {
    /// Sends the CONNACK that refuses the connection, if `cause` calls for one.
    pub(super) fn push_refusal_of(&mut self, cause: CloseCause) {
        match cause {
            CloseCause::Refused(reason) | CloseCause::Violation { reason, .. } => {
                self.push_refusal(reason)
            }
            CloseCause::Evicted(Eviction::ShuttingDown) if self.is_sent_elsewhere() => {
                self.push_refusal(ReasonCode::UseAnotherServer)
            }
            CloseCause::Evicted(why) => self.push_refusal(why.connack_reason()),
            CloseCause::Unanswered => self.push_refusal(ReasonCode::ServerUnavailable),
            CloseCause::ByClient(_)
            | CloseCause::Lost
            | CloseCause::ConnectTimeout
            | CloseCause::KeepAliveTimeout
            | CloseCause::PublishRefused(_) => {}
        }
    }

    pub(super) fn push_refusal(&mut self, reason: ReasonCode) {
        // [MQTT-3.2.2-6 v3.1.1], [MQTT-3.1.4-1 v3.1.1]: MQTT 3 has no return code for a CONNECT that violates the protocol, so the connection is
        // closed without CONNACK.
        let unsaid = matches!(
            reason,
            ReasonCode::MalformedPacket | ReasonCode::ProtocolError | ReasonCode::PacketTooLarge
        );
        if !self.version.has_properties() && unsaid {
            return;
        }
        let properties = (reason == ReasonCode::UseAnotherServer).then(|| {
            Box::new(ConnAckProperties {
                server_reference: self.limits.server_reference.clone(),
                ..ConnAckProperties::default()
            })
        });
        // [MQTT-3.2.2-6], [MQTT-3.2.2-4 v3.1.1]: Session Present is 0 in a refusal.
        let mut connack = ConnAck {
            session_present: false,
            reason: carried_by(PacketType::ConnAck, reason),
            properties,
        };
        // [MQTT-3.1.2-24]: if the packet is too large, drop the Server Reference so that the Reason Code still arrives.
        if connack.properties.is_some() && !self.is_taken(&Packet::ConnAck(connack.clone())) {
            connack.properties = None;
        }
        self.outputs
            .push_back(Output::Send(Packet::ConnAck(connack)));
    }

    /// Sends DISCONNECT to an MQTT 5 client, if `cause` has a reason to report. In MQTT 3, the server has no DISCONNECT.
    pub(super) fn push_disconnect(&mut self, cause: CloseCause, problem_information: bool) {
        let (reason, what) = match cause {
            CloseCause::Violation { reason, what } => (reason, Some(what)),
            CloseCause::Evicted(Eviction::ShuttingDown) if self.is_sent_elsewhere() => {
                (ReasonCode::UseAnotherServer, None)
            }
            CloseCause::Evicted(why) => (why.reason(), None),
            CloseCause::KeepAliveTimeout => (ReasonCode::KeepAliveTimeout, None),
            CloseCause::Unanswered => (ReasonCode::ServerBusy, None),
            CloseCause::Refused(reason) | CloseCause::PublishRefused(reason) => (reason, None),
            CloseCause::ByClient(_) | CloseCause::Lost | CloseCause::ConnectTimeout => return,
        };
        if !self.version.has_properties() {
            return;
        }
        // [MQTT-3.1.2-29], [MQTT-3.14.2-2]: this is the only packet in which the server sends a Reason String, and it never has a Session Expiry
        // Interval.
        let what = what.filter(|_| problem_information);
        let goes_elsewhere = reason == ReasonCode::UseAnotherServer;
        let properties = (what.is_some() || goes_elsewhere).then(|| {
            let server_reference = self.limits.server_reference.clone();
            Box::new(DisconnectProperties {
                reason_string: what.map(Text::from_static),
                server_reference: server_reference.filter(|_| goes_elsewhere),
                ..DisconnectProperties::default()
            })
        });
        let mut disconnect = Disconnect {
            reason: carried_by(PacketType::Disconnect, reason),
            properties,
        };
        // [MQTT-3.1.2-24]: if the packet is too large, drop the Server Reference so that the Reason Code still arrives. The codec drops an oversized
        // Reason String itself.
        if goes_elsewhere && !self.is_taken(&Packet::Disconnect(disconnect.clone())) {
            disconnect.properties = None;
        }
        self.outputs
            .push_back(Output::Send(Packet::Disconnect(disconnect)));
    }

    /// Whether the packet fits the client's Maximum Packet Size.
    fn is_taken(&self, packet: &Packet) -> bool {
        fits(self.version, packet, self.packet_bytes_max)
    }

    /// Whether a shutdown redirects this client with a Server Reference.
    fn is_sent_elsewhere(&self) -> bool {
        self.version.has_properties() && self.limits.server_reference.is_some()
    }
}

//! The packets of a device's actions.

use magpie_codec::{
    Auth, AuthProperties, MessageProperties, Packet, PacketId, Publish, QoS, ReasonCode, Subscribe,
    SubscriptionOptions, Unsubscribe,
};

use super::{AUTHENTICATION_METHOD, ClientSession, Request, text};
use crate::os::random;
use crate::plan::{Action, CHAT, CHATS, STATE, ShareGroup};
use crate::record::{At, Kind, Message, MessageId, Schedule, Span, Subscription};
use crate::story::tell;
use crate::workload::token;

impl ClientSession {
    pub(crate) fn act(&mut self, action: Action) -> Vec<Packet> {
        let span = Span::begin();
        let packet = match &action {
            Action::Publish {
                topic,
                qos,
                retain,
                expiry_s,
                count,
            } => {
                let publish = |_| self.publish(topic, *qos, *retain, *expiry_s);
                return (0..*count).map(publish).collect();
            }
            Action::Amend(amend, qos) => {
                let message = self.own_message(&amend.topic, *qos);
                let added = self.record().add_amendment(message, amend);
                return Vec::from_iter(added.map(|id| self.send_new(id)));
            }
            Action::Schedule {
                topic,
                qos,
                delay_s,
            } => {
                let id = self.record().add(Message {
                    schedule: Some(Schedule::new(*delay_s)),
                    ..self.own_message(topic, *qos)
                });
                return vec![self.send_new(id)];
            }
            Action::Subscribe { filter, qos } => self.subscribe("", filter, Kind::Plain, *qos),
            Action::SubscribeEach { filters, qos } => {
                let subscribe = |filter: &String| self.subscribe("", filter, Kind::Plain, *qos);
                let packets = filters.iter().map(subscribe).collect();
                self.request = Some(Request { action, span });
                return packets;
            }
            Action::JoinShareGroup => {
                let (prefix, qos) = match self.world.plan.share_group {
                    ShareGroup::AtLeastOnce => ("$share/workers/", 1),
                    ShareGroup::ExactlyOnce => ("$share/workers/", 2),
                    ShareGroup::Ordered => ("$share/workers;magpie-order=topic/", 1),
                };
                self.subscribe(prefix, CHATS, Kind::Shared, qos)
            }
            Action::Replay { filter, qos, back } => {
                let (after, id) = back.and_then(|it| self.record().recent(filter, it)).unzip();
                let prefix = format!("$from/{}/", id.as_deref().unwrap_or("all"));
                self.subscribe(&prefix, filter, Kind::Replay(after), *qos)
            }
            Action::Unsubscribe { filter } => self.unsubscribe(filter),
            Action::ReadPage { topic } => {
                tell(&self.name, format_args!("requests a page of {topic}"));
                Packet::Publish(packet(
                    &format!("$history/{topic}"),
                    r#"{"limit": 1000}"#.into(),
                ))
            }
            Action::Mark(mark) => match self.mark_request(*mark) {
                Some(body) => Packet::Publish(packet(&format!("$chats/{CHAT}"), body)),
                None => return Vec::new(),
            },
            Action::ListChats => Packet::Publish(packet("$chats/", String::new())),
            Action::RenewToken { denies } => {
                tell(
                    &self.name,
                    format_args!("has a new token that denies {denies:?}"),
                );
                (self.denies, self.is_token_new) = (denies.clone(), true);
                if !self.profile.is_v5 {
                    return Vec::new();
                }
                self.reauthenticate()
            }
            Action::Leave { .. } | Action::Stall { .. } => {
                unreachable!("they concern the connection")
            }
        };
        self.request = Some(Request { action, span });
        vec![packet]
    }

    pub(super) fn publish(
        &mut self,
        topic: &str,
        qos: u8,
        retain: bool,
        expiry_s: Option<u32>,
    ) -> Packet {
        let expiry_s = expiry_s.filter(|_| self.profile.is_v5);
        let is_quiet = self.profile.is_v5
            && self.world.plan.has_chats()
            && topic == CHAT
            && self.world.below(4) == 0;
        let id = self.record().add(Message {
            retain,
            expiry_s,
            is_quiet,
            ..self.own_message(topic, qos)
        });
        self.send_new(id)
    }

    fn own_message(&self, topic: &str, qos: u8) -> Message {
        Message {
            publisher: Some((self.device, self.connection)),
            user: self.world.plan.user(self.device),
            ..Message::new(topic, qos)
        }
    }

    fn send_new(&mut self, id: MessageId) -> Packet {
        let record = self.record();
        let message @ &Message { ref topic, qos, .. } = record.message(id);
        let flags = [
            (message.retain, ", retained"),
            (message.is_quiet, ", quiet"),
        ];
        let mut flags: String = flags.iter().filter(|it| it.0).map(|it| it.1).collect();
        flags.extend(message.expiry_s.map(|it| format!(", for {it} s")));
        tell(
            &self.name,
            format_args!(
                "publishes {id} to {topic} at QoS {qos}{flags}{}",
                message.purpose()
            ),
        );
        drop(record);
        let packet_id = (qos > 0).then(|| self.next_id());
        self.unacknowledged
            .extend(packet_id.map(|it| (it, Some(id))));
        self.publish_packet(id, packet_id, false)
    }

    /// A message for a connection that the current one has taken over. It must reach nobody.
    pub(crate) fn publish_when_replaced(&mut self) -> Packet {
        let qos = random().u8(..=2);
        let id = self.record().add(Message {
            copies_max: 0,
            is_after_takeover: true,
            ..Message::new(STATE, qos)
        });
        tell(
            &self.name,
            format_args!("publishes {id} at QoS {qos} on its old connection"),
        );
        let packet_id = (qos > 0).then(|| self.next_id());
        self.publish_packet(id, packet_id, false)
    }

    pub(super) fn publish_packet(
        &self,
        id: MessageId,
        packet_id: Option<PacketId>,
        dup: bool,
    ) -> Packet {
        let record = self.record();
        let message = record.message(id);
        let mut properties = MessageProperties {
            // An edit inherits the expiry of its original.
            expiry_interval_s: message.expiry_s.filter(|_| message.amendment.is_none()),
            user_properties: Vec::from_iter(match &message.amendment {
                Some(it) => Some((
                    text(if it.deletes {
                        "magpie-deletes"
                    } else {
                        "magpie-edits"
                    }),
                    text(&it.id),
                )),
                None => message.is_quiet.then(|| (text("magpie-quiet"), text(""))),
            }),
            ..MessageProperties::default()
        };
        if let Some(user) = record.mentioned(id) {
            let mention = (text("magpie-mention"), text(&token::user_name(user)));
            properties.user_properties.push(mention);
        }
        let prefix = message
            .schedule
            .as_ref()
            .map(|it| format!("$delayed/{}/", it.delay_s));
        Packet::Publish(Publish {
            dup,
            qos: level(message.qos),
            retain: message.retain,
            packet_id,
            properties: (properties != MessageProperties::default()).then(|| Box::new(properties)),
            ..packet(
                &(prefix.unwrap_or_default() + &message.topic),
                id.payload(record.plan.padding),
            )
        })
    }

    fn subscribe(&mut self, prefix: &str, filter: &str, kind: Kind, qos: u8) -> Packet {
        let spelling = format!("{prefix}{filter}");
        tell(
            &self.name,
            format_args!("subscribes to {spelling} at QoS {qos}: {kind:?}"),
        );
        self.each_subscription(filter, |it| it.changed = it.changed.min(At::now()));
        self.session().subscriptions.push(Subscription {
            filter: filter.to_owned(),
            kind,
            qos,
            span: Span::begin(),
            changed: At::NEVER,
            unsubscribed: Span::UNSENT,
        });
        let options = SubscriptionOptions {
            qos: level(qos),
            ..SubscriptionOptions::default()
        };
        Packet::Subscribe(Subscribe {
            packet_id: self.next_id(),
            subscription_id: None,
            user_properties: Vec::new(),
            filters: vec![(spelling.as_str().try_into().expect("a filter"), options)],
        })
    }

    fn unsubscribe(&mut self, filter: &str) -> Packet {
        tell(&self.name, format_args!("unsubscribes from {filter}"));
        self.each_subscription(filter, |it| {
            it.changed = it.changed.min(At::now());
            it.unsubscribed.sent = it.unsubscribed.sent.min(At::now());
        });
        Packet::Unsubscribe(Unsubscribe {
            packet_id: self.next_id(),
            user_properties: Vec::new(),
            filters: vec![filter.try_into().expect("a filter")],
        })
    }

    fn reauthenticate(&mut self) -> Packet {
        let properties = AuthProperties {
            authentication_method: text(AUTHENTICATION_METHOD),
            authentication_data: self.present_token().map(Into::into),
            reason_string: None,
            user_properties: Vec::new(),
        };
        Packet::Auth(Auth {
            reason: ReasonCode::ReAuthenticate,
            properties: Some(Box::new(properties)),
        })
    }

    pub(super) fn each_subscription(&self, filter: &str, change: impl FnMut(&mut Subscription)) {
        let all = &mut self.session().subscriptions;
        all.iter_mut()
            .filter(|it| it.filter == filter)
            .for_each(change);
    }

    const fn next_id(&mut self) -> PacketId {
        self.last_id = self.last_id.next();
        self.last_id
    }
}

/// A PUBLISH at QoS 0.
fn packet(topic: &str, payload: String) -> Publish {
    Publish {
        dup: false,
        qos: QoS::AtMostOnce,
        retain: false,
        packet_id: None,
        topic: Some(topic.try_into().expect("a topic")),
        topic_alias: None,
        subscription_ids: Default::default(),
        properties: None,
        payload: payload.into(),
    }
}

const fn level(qos: u8) -> QoS {
    [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce][qos as usize]
}

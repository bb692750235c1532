//! What a device does with the packets that it receives.

use std::time::Duration;

use anyhow::bail;
use magpie_codec::{Ack, Packet, PacketId, Publish, QoS, ReasonCode};
use serde_json::Value;

use super::{ClientSession, Request};
use crate::plan::{Action, CANARIES, Right};
use crate::record::{
    Amended, At, Delivery, MessageId, Notice, Push, PushEvent, Refusal, ReplayEnd, Source, Span,
};
use crate::story::{count, tell};
use crate::workload::backend::{add_page, begin_read};
use crate::workload::moderator;

impl ClientSession {
    /// How long the device is busy before it answers.
    pub(crate) const fn time_for(&self, packet: &Packet) -> Duration {
        match packet {
            Packet::Publish(_) => Duration::from_millis(self.profile.busy_ms),
            _ => Duration::ZERO,
        }
    }

    /// Returns the answer.
    pub(crate) fn receive(&mut self, packet: Packet) -> anyhow::Result<Vec<Packet>> {
        let success = |id| Ack::new(id, ReasonCode::Success);
        let mut answer = None;
        match packet {
            Packet::Publish(publish) => {
                let id = publish.packet_id;
                let is_repeat = publish.qos == QoS::ExactlyOnce
                    && id.is_some_and(|id| !self.received.insert(id.number()));
                self.deliver(&publish, is_repeat)?;
                answer = id.map(|id| match publish.qos {
                    QoS::ExactlyOnce => Packet::PubRec(success(id)),
                    _ => Packet::PubAck(success(id)),
                });
            }
            Packet::PubRel(ack) => {
                self.received.remove(&ack.packet_id.number());
                answer = Some(Packet::PubComp(success(ack.packet_id)));
            }
            Packet::PubAck(ack) => self.acknowledged(&ack, true)?,
            Packet::PubRec(ack) => {
                self.acknowledged(&ack, true)?;
                if !ack.reason.is_error() {
                    self.unacknowledged.push_back((ack.packet_id, None));
                    answer = Some(Packet::PubRel(success(ack.packet_id)));
                }
            }
            Packet::PubComp(ack) => self.acknowledged(&ack, false)?,
            Packet::SubAck(ack) => self.answered(ack.reasons.first().copied())?,
            Packet::UnsubAck(ack) => self.answered(ack.reasons.first().copied())?,
            Packet::Auth(_) => self.answered(None)?,
            Packet::PingResp => {}
            Packet::Disconnect(it) => bail!("DISCONNECT with {:?}", it.reason),
            other => bail!(self.violate(&format!("it sent {other:?}"))),
        }
        if !self.refused_topics.is_empty() && self.unacknowledged.is_empty() {
            count("bridge: reconnects after a refusal");
            bail!("a bridge reconnects after a refusal");
        }
        Ok(answer.into_iter().collect())
    }

    fn deliver(&mut self, publish: &Publish, is_repeat: bool) -> anyhow::Result<()> {
        let topic = publish.topic.as_ref().map_or("", |it| it.as_str());
        let (qos, packet_id) = (
            u8::from(publish.qos),
            publish.packet_id.map_or(0, PacketId::number),
        );
        let flags = [
            (publish.retain, ", retained"),
            (publish.dup, ", DUP"),
            (is_repeat, ", known"),
        ];
        let flags: String = flags.iter().filter(|it| it.0).map(|it| it.1).collect();
        let text = String::from_utf8_lossy(&publish.payload);
        let what = MessageId::of_preview(&publish.payload)
            .map_or_else(|| format!("{text:.300}"), |it| it.to_string());
        tell(
            &self.name,
            format_args!("receives {what} on {topic} at QoS {qos}, id {packet_id}{flags}"),
        );
        count(format_args!("delivery: QoS {qos}{flags}"));
        let properties = publish.properties.iter().flat_map(|it| &it.user_properties);
        let mut ids = properties.filter(|it| it.0.as_str() == "magpie-id");
        let id = ids.next().map(|it| it.1.as_str().to_owned());
        let json = || serde_json::from_slice::<Value>(&publish.payload).unwrap_or_default();
        match topic.split('/').collect::<Vec<_>>()[..] {
            _ if is_repeat => {}
            ["$from", "gap"] => self.notice(&json()),
            ["$from", "live"] => self.replay_end(&json(), publish.dup),
            ["$chats", ..] => self.chat(&json())?,
            ["$history", ..] => self.page(&json())?,
            ["$events", "push" | "withdrawn", _]
                if json()["topic"]
                    .as_str()
                    .is_some_and(|it| it.starts_with(CANARIES)) => {}
            ["$events", "push", _] => self.push(&json(), &id.unwrap_or_default()),
            ["$events", "presence", _] => self.presence(&json()),
            ["$events", "withdrawn", _] => {
                count("push: a withdrawal");
                let mut record = self.record();
                let event = PushEvent::new(&record, &json(), self.connection);
                record.withdrawals.push(event);
            }
            ["$events", "dead-letters", _] => {
                count("sink: a dead letter");
                let mut record = self.record();
                let message = record.identify(&publish.payload);
                record.dead_letters.extend(message);
            }
            ["$events" | CANARIES, ..] => {}
            _ => self.message(publish, topic, id),
        }
        Ok(())
    }

    fn presence(&self, payload: &Value) {
        let events = payload["events"].as_array().into_iter().flatten();
        for event in events.filter(|it| it["messages_lost"] == true) {
            let client = event["client"].as_str().unwrap_or_default();
            if let Some(Ok(device)) = client.strip_prefix("device").map(str::parse) {
                count("loss: an event reports it");
                self.record().loss_events.push((device, At::now()));
            }
        }
    }

    fn message(&self, publish: &Publish, topic: &str, id: Option<String>) {
        let mut record = self.record();
        let Some(message) = record.identify(&publish.payload) else {
            return;
        };
        let known = &mut record.messages[message.0];
        if known.schedule.is_some() {
            known.span.end();
        }
        let earlier = id.clone().and_then(|it| known.id.replace(it));
        if earlier.is_some() && earlier != id && known.settled() != At::NEVER {
            let detail = format_args!("{message} has the ids {earlier:?} and {id:?}");
            record.violate("the cluster creates no duplicates", detail);
        }
        drop(record);
        let mut session = self.session();
        session.received.insert(message);
        session.deliveries.push(Delivery {
            message,
            topic: topic.to_owned(),
            qos: publish.qos.into(),
            retain: publish.retain,
            dup: publish.dup,
            at: At::now(),
            connection: self.connection,
        });
    }

    fn notice(&self, notice: &Value) {
        let field = |name| notice[name].as_str().unwrap_or_default().to_owned();
        count(format_args!("replay: a notice of {}", field("reason")));
        self.session().notices.push(Notice {
            filter: field("filter"),
            reason: field("reason"),
            at: At::now(),
        });
    }

    fn replay_end(&self, notice: &Value, dup: bool) {
        count("replay: a notice of its end");
        let session = &mut *self.session();
        session.replay_ends.push(ReplayEnd {
            filter: notice["filter"].as_str().expect("a filter").to_owned(),
            is_from_all: notice["from"] == "all",
            dup,
            at: At::now(),
            received: session.received.clone(),
        });
    }

    fn page(&mut self, page: &Value) -> anyhow::Result<()> {
        let Some(Request {
            action: Action::ReadPage { topic },
            mut span,
        }) = self.request.take()
        else {
            bail!(self.violate("it sent a page without a request"));
        };
        span.end();
        match page["code"].as_str() {
            Some("not_authorized") => self.refused(&topic, Right::History, span),
            Some("unavailable" | "no_history") => {}
            Some(_) => bail!(self.violate(&format!("it answered {page}"))),
            None => {
                let (mut read, mut record) = (begin_read(&topic, None), self.record());
                add_page(&mut record, &mut read, page);
                (read.device, read.span) = (Some(self.device), span);
                record.reads.push(read);
            }
        }
        Ok(())
    }

    fn push(&self, event: &Value, id: &str) {
        let parsed = PushEvent::new(&self.record(), event, self.connection);
        let newest = parsed.message;
        self.record().push_events.push(parsed);
        let Some(newest) = newest else {
            return count("push: an event about an unknown message");
        };
        if event["users"].is_array() {
            return self.member_push(event, newest);
        }
        for client in event["clients"].as_object().expect("clients").keys() {
            count("push: a device is named");
            let device = client
                .trim_start_matches("device")
                .parse()
                .expect("a device");
            let count = event["count"].as_u64().expect("a count") as usize;
            let (event, at) = (id.to_owned(), At::now());
            self.record().pushes.push(Push {
                device,
                newest,
                count,
                event,
                at,
            });
        }
    }

    fn acknowledged(&mut self, ack: &Ack, is_of_message: bool) -> anyhow::Result<()> {
        let is_it = |it: &(PacketId, Option<MessageId>)| {
            it.0 == ack.packet_id && it.1.is_some() == is_of_message
        };
        let Some(index) = self.unacknowledged.iter().position(is_it) else {
            bail!(self.violate(&format!("nothing waits for {ack:?}")));
        };
        let Some((_, Some(id))) = self.unacknowledged.remove(index) else {
            return Ok(());
        };
        tell(
            &self.name,
            format_args!("{id} is acknowledged: {:?}", ack.reason),
        );
        let mut record = self.record();
        let properties = ack.properties.as_deref();
        let detail = properties.and_then(|it| it.reason_string.as_deref());
        if let Some(refusal) = detail.and_then(Amended::of_reason) {
            record.refuse_amendment(id, refusal);
            return Ok(());
        }
        if !ack.reason.is_error() {
            record.acknowledge(
                id,
                properties.and_then(|it| Some(it.user_properties.first()?.1.as_str())),
            );
            self.world.acknowledged.notify_waiters();
            let message = record.message(id);
            // A retry that an earlier connection has stored gets its first answer.
            let may_be_stored = message.attempts > 1 && message.copies_max == 1;
            let follows_refusal = self.refused_topics.contains(&message.topic);
            if follows_refusal && may_be_stored {
                count("bridge: a stored retry follows a refusal");
            } else if follows_refusal && message.copies_max > 0 {
                record.violate("no message of a bridge overtakes a refused one", id);
            }
            return Ok(());
        }
        count(format_args!("publish: refused with {:?}", ack.reason));
        let message = &mut record.messages[id.0];
        let is_recognized = message.qos == 2 && message.copies_max == 1;
        message.copies_max = message.copies_max.min(message.attempts - 1);

        // The check and the partition refuse a message that they would recognize only if there is no earlier attempt of it. A node that refuses
        // on its own does not know.
        let is_by_node = |it: &str| {
            let causes = [
                "clock",
                "disk is",
                "no leader",
                "is unavailable",
                "earlier message",
            ];
            causes.iter().any(|cause| it.contains(cause))
                || (ack.reason == ReasonCode::NotAuthorized && it != moderator::REASON)
        };
        if detail.is_some_and(|it| !is_by_node(it)) && is_recognized {
            message.copies_max = 0;
        }
        if detail == Some(moderator::REASON) && message.verdicts.denied > 0 {
            return Ok(());
        }
        let (topic, mut span) = (message.topic.clone(), message.span);
        drop(record);
        // The delivery of a scheduled message may have ended its span before this retry.
        span.answered = At::now();
        if self.profile.is_bridge {
            self.refused_topics.insert(topic.clone());
        }
        if ack.reason == ReasonCode::NotAuthorized {
            self.refused(&topic, Right::Publish, span);
        }
        Ok(())
    }

    /// A request that has failed counts as unanswered.
    fn answered(&mut self, reason: Option<ReasonCode>) -> anyhow::Result<()> {
        tell(&self.name, format_args!("is answered: {reason:?}"));
        let Some(Request {
            mut action,
            mut span,
        }) = self.request.take()
        else {
            bail!(self.violate("it answered no request"));
        };
        let mut unanswered = 0;
        if let Action::SubscribeEach { mut filters, qos } = action {
            let filter = filters.remove(0);
            action = Action::Subscribe { filter, qos };
            unanswered = filters.len();
            let action = Action::SubscribeEach { filters, qos };
            self.request = (unanswered > 0).then_some(Request { action, span });
        }
        span.end();
        match (&action, reason.filter(|it| it.is_error())) {
            (Action::RenewToken { .. }, _) => {
                self.record().source(Source::Token(self.device)).end()
            }
            (Action::Unsubscribe { filter }, None) => {
                self.each_subscription(filter, |it| it.unsubscribed.end())
            }
            (_, None) => self
                .session()
                .subscriptions
                .iter_mut()
                .nth_back(unanswered)
                .expect("requested")
                .span
                .end(),
            (Action::Subscribe { filter, .. }, Some(ReasonCode::NotAuthorized)) => {
                self.refused(filter, Right::Subscribe, span);
            }
            (Action::Replay { filter, .. }, Some(ReasonCode::NotAuthorized)) => {
                self.refused(filter, Right::History, span);
            }
            (_, Some(_)) => {}
        }
        Ok(())
    }

    pub(super) fn refused(&self, filter: &str, right: Right, span: Span) {
        count(format_args!("access: {right:?} is refused"));
        let (device, filter) = (self.device, filter.to_owned());
        self.record().refusals.push(Refusal {
            device,
            filter,
            right,
            span,
        });
    }
}

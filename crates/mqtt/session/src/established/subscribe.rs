//! Handles SUBSCRIBE and UNSUBSCRIBE: validates them, asks the node to grant them, and acknowledges them in order.

use std::collections::VecDeque;
use std::time::Instant;

use magpie_codec::{
    Packet, PacketId, PacketType, QoS, ReasonCode, RetainHandling, SubAck, Subscribe,
    SubscriptionOptions, Text, TopicFilter, UnsubAck, Unsubscribe,
};

use super::Established;
use super::queue::{QueueGroups, queue_group};
use super::subscription_change::outcome_of;
use crate::reason::carried_by;
use crate::session::SubscriptionState;
use crate::ticket::Subject;
use crate::violation::Violation;
use crate::{
    CAUGHT_UP_TOPIC, CloseCause, LIVE_TOPIC, Note, Output, Subscription, Ticket, chat_topic,
    history_topic, timeline_topic,
};

/// The User Property by which a SUBSCRIBE asks its share groups to keep the messages of each topic in order.
const IN_ORDER: (&str, &str) = ("magpie-order", "topic");
/// The same request as a suffix of the share name, for clients that cannot send properties.
const IN_ORDER_BY_NAME: &str = ";magpie-order=topic";

/// A filter up to this length counts only against the number of subscriptions.
const FILTER_BYTES: usize = 256;
/// The limit on the total size of a session's longer filters. A session is stored as one row, which every replica rewrites on each change.
const LONG_FILTERS_BYTES_MAX: usize = 8 << 20;
/// The approximate memory of a pending filter, without its text.
const PENDING_FILTER_BYTES: usize = 256;

/// Whether the filter's share name asks its group to keep the messages of each topic in order.
pub fn is_in_order(filter: &TopicFilter) -> bool {
    let name = filter.share_name();
    name.is_some_and(|name| name.ends_with(IN_ORDER_BY_NAME))
}

/// Whether a SUBSCRIBE names `magpie-order` in a way that has no effect.
fn misspells_order(packet: &Subscribe) -> bool {
    let in_property = |(name, value): &(Text, Text)| {
        name.eq_ignore_ascii_case(IN_ORDER.0) && (&**name, &**value) != IN_ORDER
    };
    let in_name = |filter: &TopicFilter| {
        let name = filter.share_name().filter(|_| !is_in_order(filter));
        name.is_some_and(|it| it.to_ascii_lowercase().contains(IN_ORDER.0))
    };
    packet.user_properties.iter().any(in_property)
        || packet.filters.iter().any(|(filter, _)| in_name(filter))
}

/// A SUBSCRIBE or UNSUBSCRIBE that has not been acknowledged yet.
#[derive(Debug)]
pub(crate) struct OpenSubscribe {
    asker: Asker,
    pub(crate) asked_at: Instant,
    request: Request,
}

#[derive(Debug)]
pub(super) enum Asker {
    /// The client, with this Packet Identifier.
    Client(PacketId, QueueGroups),
    /// The node, for a [`SubscriptionChange`](crate::SubscriptionChange) with this number.
    Node(u32),
    /// The node, before CONNACK.
    Greeting,
}

#[derive(Debug)]
pub(super) enum Request {
    /// For each filter that the packet stands for, the subscription requested from the node, or the Reason Code if none was requested.
    Subscribe(Vec<Result<Subscription, ReasonCode>>),
    Unsubscribe(Vec<TopicFilter>),
    /// An UNSUBSCRIBE that is refused without asking the node.
    Refused(Vec<ReasonCode>),
}

impl Request {
    /// The size with which the request counts while it is pending.
    fn bytes(&self) -> usize {
        let length = |filter: &TopicFilter| filter.as_str().len();
        let with_start =
            |it: &Subscription| length(&it.filter) + it.from.as_deref().map_or(0, str::len);
        let (filters, text) = match self {
            Self::Subscribe(all) => (all.len(), all.iter().flatten().map(with_start).sum()),
            Self::Unsubscribe(all) => (all.len(), all.iter().map(length).sum()),
            Self::Refused(all) => (all.len(), 0),
        };
        filters * PENDING_FILTER_BYTES + text
    }
}

/// The state that a filter will have if all pending requests succeed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Asked {
    /// How often the filter occurs in pending requests.
    times: usize,
    subscribed: bool,
    /// A SUBSCRIBE for the filter has been pending at some time since this entry was created.
    wanted: bool,
    /// The filter is wanted and the session does not have it yet, so it counts in `asked_new`.
    counted: bool,
}

impl Established {
    pub(crate) fn handle_subscribe(
        &mut self,
        packet: Subscribe,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        self.check_answer(packet.filters.len())?;
        let mut requests = Vec::with_capacity(packet.filters.len());
        let is_order = |(name, value): &(Text, Text)| (&**name, &**value) == IN_ORDER;
        let in_order = packet.user_properties.iter().any(is_order);
        if misspells_order(&packet) {
            outputs.push_back(Output::Note(Note::UnknownOrder));
        }
        let mut groups = QueueGroups::default();
        for (at, (filter, mut options)) in packet.filters.into_iter().enumerate() {
            options.in_order = in_order;
            // [MQTT-3.8.3-4]
            if options.no_local && filter.is_shared() {
                return Err(Violation::protocol_error("no local on a shared subscription").into());
            }
            if self.is_in_use(packet.packet_id) {
                requests.push(Err(ReasonCode::PacketIdentifierInUse));
                continue;
            }
            if at >= self.filters_max() {
                requests.push(Err(ReasonCode::QuotaExceeded));
                continue;
            }
            if let Some(group) = queue_group(&filter) {
                if let Some(note) = self.keeps_queue_literal(options) {
                    outputs.push_back(Output::Note(note));
                } else {
                    match self.ask_for_queue((&filter, &group), options, packet.subscription_id) {
                        Ok(both) => {
                            groups.add(requests.len() + 1);
                            requests.extend(both);
                        }
                        Err(reason) => requests.push(Err(reason)),
                    }
                    continue;
                }
            }
            // Responses need no subscription, and no other message must be mistaken for one.
            let request = if history_topic(filter.as_str()).is_some()
                || timeline_topic(filter.as_str()).is_some()
            {
                Err(ReasonCode::granted(QoS::AtMostOnce))
            } else if filter.as_str() == LIVE_TOPIC {
                self.terms.wants_live = true;
                Err(ReasonCode::granted(options.qos.min(self.limits.qos_max)))
            } else if filter.as_str() == CAUGHT_UP_TOPIC {
                self.terms.wants_caught_up = true;
                Err(ReasonCode::granted(QoS::AtMostOnce))
            } else if chat_topic(filter.as_str()).is_some() {
                self.listens_to_chats = true;
                Err(ReasonCode::granted(QoS::AtMostOnce))
            } else {
                Self::split_from(&filter).and_then(|(filter, from)| {
                    if from.is_some() {
                        // The replay includes the retained messages of its time range.
                        options.retain_handling = RetainHandling::DoNotSend;
                    }
                    let subscription = self.ask_for(filter, options, packet.subscription_id)?;
                    Ok(Subscription {
                        from,
                        ..subscription
                    })
                })
            };
            requests.push(request);
        }
        let asker = Asker::Client(packet.packet_id, groups);
        if requests.iter().any(Result::is_ok) {
            self.ask_to_subscribe(asker, requests, now, outputs);
            return Ok(());
        }
        let open = self.open_subscribe(asker, Request::Subscribe(requests), now);
        self.subscribes.push_answered(open, Vec::new());
        self.acknowledge_subscribes(outputs);
        Ok(())
    }

    /// Counts a request as pending. The caller adds it to `subscribes`.
    pub(super) fn open_subscribe(
        &mut self,
        asker: Asker,
        request: Request,
        now: Instant,
    ) -> OpenSubscribe {
        self.subscribes_bytes += request.bytes();
        OpenSubscribe {
            asker,
            asked_at: now,
            request,
        }
    }

    /// Validates one filter, and records it as requested.
    pub(super) fn ask_for(
        &mut self,
        filter: TopicFilter,
        mut options: SubscriptionOptions,
        id: Option<u32>,
    ) -> Result<Subscription, ReasonCode> {
        let limits = &self.limits;
        if filter.is_shared() && !limits.shared_available {
            return Err(ReasonCode::SharedSubscriptionsNotSupported);
        }
        // [MQTT-3.8.3-2 v3.1.1]
        if !filter.is_exact() && !limits.wildcards_available {
            return Err(ReasonCode::WildcardSubscriptionsNotSupported);
        }
        if id.is_some() && !limits.subscription_ids_available {
            return Err(ReasonCode::SubscriptionIdentifiersNotSupported);
        }
        if !limits.admits_levels(filter.filter()) {
            return Err(ReasonCode::TopicFilterInvalid);
        }
        let asked = self.asked.get(&filter);
        let exists = self.session.subscriptions.contains_key(&filter);
        let replaces = asked.map_or(exists, |asked| asked.subscribed);
        if !exists && !asked.is_some_and(|asked| asked.wanted) {
            let reach = |max| self.subscriptions_reach(max);
            if reach(limits.subscriptions_max)
                || reach(limits.wildcards_max) && self.has_too_many_wildcards(&filter)
                || self.has_too_long_filters(&filter)
            {
                return Err(ReasonCode::QuotaExceeded);
            }
        }
        // [MQTT-3.2.2-10]
        options.qos = options.qos.min(self.limits.qos_max);
        options.in_order = filter.is_shared() && (options.in_order || is_in_order(&filter));
        if options.in_order {
            // A QoS 2 message that one member may have received cannot go to another [MQTT-4.8.2-5], so it would block its topic.
            options.qos = options.qos.min(QoS::AtLeastOnce);
        }
        if self.terms.is_bridge {
            // A bridge must not get its own messages back, which would form a loop, and retained messages must stay retained across it.
            options.no_local = !filter.is_shared();
            options.retain_as_published = true;
        }
        // Copy the filter: a subscription must not keep a read buffer alive.
        let filter = filter.compact();
        self.note_asked(&filter, true);
        Ok(Subscription {
            filter,
            options,
            id,
            replaces,
            from: None,
        })
    }

    /// Whether another request may follow the pending ones. At the limit of subscriptions it waits,
    /// because a refusal or an UNSUBSCRIBE among them makes room.
    pub(super) fn can_pipeline_subscribe(&self) -> bool {
        self.subscribes_bytes < self.limits.subscribes_pending_bytes_max
            && !self.subscriptions_reach(self.limits.subscriptions_max)
    }

    /// Whether the session has or has requested `max` subscriptions.
    fn subscriptions_reach(&self, max: u32) -> bool {
        let subscriptions = self.session.subscriptions.len() + self.asked_new;
        subscriptions.saturating_sub(self.exempt_subscriptions as usize) >= max as usize
    }

    /// The session's filters, including the requested ones that it does not have yet.
    fn filters(&self) -> impl Iterator<Item = &TopicFilter> {
        let new = self.asked.iter().filter(|(_, asked)| asked.counted);
        let new = new.map(|(filter, _)| filter);
        self.session.subscriptions.keys().chain(new)
    }

    fn has_too_many_wildcards(&self, new: &TopicFilter) -> bool {
        let max = usize::try_from(self.limits.wildcards_max).unwrap_or(usize::MAX);
        let count = || self.filters().filter(|it| !it.is_exact()).count();
        !new.is_exact() && count() >= max
    }

    /// Whether this filter would take the session's long filters over their total size limit. Ordinary filters are limited only in number.
    fn has_too_long_filters(&self, new: &TopicFilter) -> bool {
        let length =
            |filter: &TopicFilter| Some(filter.as_str().len()).filter(|it| *it > FILTER_BYTES);
        let Some(bytes) = length(new) else {
            return false;
        };
        bytes + self.filters().filter_map(length).sum::<usize>() > LONG_FILTERS_BYTES_MAX
    }

    pub(crate) fn handle_unsubscribe(
        &mut self,
        packet: Unsubscribe,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        if packet.filters.len() > self.filters_max() {
            return Err(Violation::new(
                ReasonCode::QuotaExceeded,
                "too many filters in one UNSUBSCRIBE",
            )
            .into());
        }
        self.check_answer(packet.filters.len())?;
        if self.is_in_use(packet.packet_id) {
            let reasons = vec![ReasonCode::PacketIdentifierInUse; packet.filters.len()];
            let open = self.open_subscribe(
                Asker::Client(packet.packet_id, QueueGroups::default()),
                Request::Refused(reasons),
                now,
            );
            self.subscribes.push_answered(open, Vec::new());
            self.acknowledge_subscribes(outputs);
            return Ok(());
        }
        let mut filters = Vec::with_capacity(packet.filters.len());
        let mut groups = QueueGroups::default();
        for filter in packet.filters {
            let group = queue_group(&filter);
            filters.push(self.unsubscribed_by(filter));
            if let Some(group) = group {
                groups.add(filters.len());
                filters.push(group);
            }
        }
        self.ask_to_end(
            Asker::Client(packet.packet_id, groups),
            filters,
            now,
            outputs,
        );
        Ok(())
    }

    pub(super) fn ask_to_end(
        &mut self,
        asker: Asker,
        filters: Vec<TopicFilter>,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) {
        let filters: Vec<_> = filters.iter().map(TopicFilter::compact).collect();
        for filter in &filters {
            self.note_asked(filter, false);
        }
        let open = self.open_subscribe(asker, Request::Unsubscribe(filters.clone()), now);
        let ticket = Ticket::new(Subject::Subscribe, self.subscribes.ask(open));
        outputs.push_back(Output::Unsubscribe { ticket, filters });
    }

    /// The maximum number of filters in one packet.
    fn filters_max(&self) -> usize {
        usize::try_from(self.limits.filters_per_packet_max).unwrap_or(usize::MAX)
    }

    /// Checks that a SUBACK or UNSUBACK with this many Reason Codes fits the client's Maximum Packet Size. Otherwise the client would wait for it forever
    /// [MQTT-3.8.4-1], [MQTT-3.10.4-4], [MQTT-3.1.2-24].
    fn check_answer(&self, filters: usize) -> Result<(), Violation> {
        // The body is the Packet Identifier, an empty property list and the codes. The type and the length (seven bits per byte) precede it.
        let body = 2 + 1 + filters;
        let length = match body {
            0..0x80 => 1,
            0x80..0x4000 => 2,
            0x4000..0x20_0000 => 3,
            _ => 4,
        };
        let bytes = 1 + length + body;
        let max = self.terms.packet_bytes_max;
        if max.is_some_and(|max| bytes > max.get() as usize) {
            return Err(Violation::new(
                ReasonCode::PacketTooLarge,
                "the acknowledgement would exceed the client's maximum packet size",
            ));
        }
        Ok(())
    }

    /// Whether the id belongs to a QoS 2 PUBLISH from the client [MQTT-2.2.1-3]. MQTT 3 clients are exempt, because MQTT 3 has no code to report it.
    fn is_in_use(&self, packet_id: PacketId) -> bool {
        self.terms.version.has_properties()
            && (self.session.received.contains(packet_id) || self.publishing.contains(packet_id))
    }

    pub(crate) fn handle_subscribed(
        &mut self,
        number: u32,
        reasons: Vec<ReasonCode>,
        outputs: &mut VecDeque<Output>,
    ) {
        if let Some(Request::Subscribe(_)) = self.open_request(number) {
            self.subscribes.answer(number, reasons);
            self.acknowledge_subscribes(outputs);
        }
    }

    pub(crate) fn handle_unsubscribed(
        &mut self,
        number: u32,
        reasons: Vec<ReasonCode>,
        outputs: &mut VecDeque<Output>,
    ) {
        if let Some(Request::Unsubscribe(_)) = self.open_request(number) {
            self.subscribes.answer(number, reasons);
            self.acknowledge_subscribes(outputs);
        }
    }

    fn open_request(&self, number: u32) -> Option<&Request> {
        self.subscribes.question(number).map(|open| &open.request)
    }

    /// Applies the answers to the session and sends the acknowledgements in packet order, so that the client's last request for a filter wins.
    fn acknowledge_subscribes(&mut self, outputs: &mut VecDeque<Output>) {
        while let Some((OpenSubscribe { asker, request, .. }, reasons)) = self.subscribes.pop() {
            self.subscribes_bytes -= request.bytes();
            // If the answer has too few codes, the remaining filters are refused.
            let mut reasons = reasons.into_iter();
            let mut next_reason = || reasons.next().unwrap_or(ReasonCode::UnspecifiedError);
            let is_subscribe = matches!(request, Request::Subscribe(_));
            let reasons: Vec<_> = match request {
                Request::Subscribe(requests) => {
                    let grant = |request| match request {
                        Ok(subscription) => self.settle_subscription(subscription, next_reason()),
                        Err(reason) => reason,
                    };
                    requests.into_iter().map(grant).collect()
                }
                Request::Unsubscribe(filters) => {
                    let end = |filter| self.settle_end(filter, next_reason());
                    filters.into_iter().map(end).collect()
                }
                Request::Refused(reasons) => reasons,
            };
            // [MQTT-2.2.1-6], [MQTT-3.8.4-1], [MQTT-3.8.4-2], [MQTT-3.8.4-5], [MQTT-3.8.4-6], [MQTT-3.9.3-1], [MQTT-3.10.4-4], [MQTT-3.10.4-5],
            // [MQTT-3.10.4-6], [MQTT-3.11.3-1], [MQTT-2.3.1-7 v3.1.1], [MQTT-3.8.4-1 v3.1.1], [MQTT-3.8.4-2 v3.1.1], [MQTT-3.8.4-4 v3.1.1],
            // [MQTT-3.8.4-5 v3.1.1], [MQTT-3.9.3-1 v3.1.1], [MQTT-3.10.4-4 v3.1.1], [MQTT-3.10.4-5 v3.1.1], [MQTT-3.10.4-6 v3.1.1]: one acknowledgement
            // covers all filters of a packet. It has the same Packet Identifier, and one Reason Code per filter, in order.
            match asker {
                Asker::Client(packet_id, groups) if is_subscribe => {
                    outputs.push_back(Output::Send(Packet::SubAck(SubAck {
                        packet_id,
                        reasons: groups.merge_subscribed(reasons),
                        properties: None,
                    })));
                }
                Asker::Client(packet_id, groups) => {
                    outputs.push_back(Output::Send(Packet::UnsubAck(UnsubAck {
                        packet_id,
                        reasons: groups.merge_unsubscribed(reasons),
                        properties: None,
                    })));
                }
                Asker::Node(number) => outputs.push_back(Output::SubscriptionChanged {
                    number,
                    outcome: outcome_of(&reasons),
                }),
                Asker::Greeting => self.note_begun(&reasons, outputs),
            }
        }
    }

    fn settle_subscription(
        &mut self,
        subscription: Subscription,
        reason: ReasonCode,
    ) -> ReasonCode {
        let Subscription {
            filter,
            mut options,
            id,
            replaces: _,
            from: _,
        } = subscription;
        let reason = carried_by(PacketType::SubAck, reason);
        let granted = match reason {
            ReasonCode::Success => Some(QoS::AtMostOnce),
            ReasonCode::GrantedQoS1 => Some(QoS::AtLeastOnce),
            ReasonCode::GrantedQoS2 => Some(QoS::ExactlyOnce),
            _ => None,
        };
        if let Some(qos) = granted {
            // [MQTT-3.8.4-7], [MQTT-3.8.4-5 v3.1.1]
            options.qos = qos;
            let state = SubscriptionState { options, id };
            self.session.set_subscription(&filter, Some(state));
        }
        self.note_answered(&filter);
        reason
    }

    fn settle_end(&mut self, filter: TopicFilter, reason: ReasonCode) -> ReasonCode {
        let reason = carried_by(PacketType::UnsubAck, reason);
        // [MQTT-3.10.4-1], [MQTT-3.10.4-3], [MQTT-3.10.4-1 v3.1.1], [MQTT-3.10.4-3 v3.1.1]: messages that are in flight stay in flight.
        if !reason.is_error() {
            self.session.set_subscription(&filter, None);
        }
        self.note_answered(&filter);
        reason
    }

    /// See [`Connection::set_subscription`](crate::Connection::set_subscription).
    pub(crate) fn set_subscription(
        &mut self,
        filter: &TopicFilter,
        state: Option<SubscriptionState>,
    ) {
        self.session.set_subscription(filter, state);
        self.recount(filter);
    }

    fn note_asked(&mut self, filter: &TopicFilter, subscribed: bool) {
        let new = || Asked {
            times: 0,
            subscribed,
            wanted: false,
            counted: false,
        };
        let asked = self.asked.entry(filter.clone()).or_insert_with(new);
        asked.times += 1;
        asked.subscribed = subscribed;
        asked.wanted |= subscribed;
        self.recount(filter);
    }

    /// Takes back the last [`ask_for`](Self::ask_for) of a filter, which had the state `earlier`.
    pub(super) fn withdraw_asked(&mut self, filter: &TopicFilter, earlier: Option<Asked>) {
        if let Some(asked) = self.asked.get_mut(filter) {
            asked.times -= 1;
            asked.subscribed = earlier.is_some_and(|it| it.subscribed);
            asked.wanted = earlier.is_some_and(|it| it.wanted);
            self.recount(filter);
        }
    }

    /// Call this after the answer has been applied to the session.
    fn note_answered(&mut self, filter: &TopicFilter) {
        if let Some(asked) = self.asked.get_mut(filter) {
            asked.times -= 1;
            asked.wanted &= asked.times > 0;
            self.recount(filter);
        }
    }

    fn recount(&mut self, filter: &TopicFilter) {
        let Some(asked) = self.asked.get_mut(filter) else {
            return;
        };
        let counts = asked.wanted && !self.session.subscriptions.contains_key(filter);
        self.asked_new = self.asked_new + usize::from(counts) - usize::from(asked.counted);
        asked.counted = counts;
        if asked.times == 0 {
            self.asked.remove(filter);
        }
    }
}

//! Sends one copy of a message per Subscription Identifier, and records in its token which subscription a copy is for.
//!
//! Section 3.3.4 allows one PUBLISH with all identifiers, or one per subscription. Node-RED drops the first kind. A message is queued, read and
//! tracked by cursors once; it is split only when it is sent, and is done when all its copies are.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use magpie_codec::QoS;
use magpie_session::{Delivery, SubscriptionState, Token};
use magpie_state::{PartitionId, Position};

/// A message that matches more identifiers is sent once, with all of them.
pub const COPIES_MAX: usize = 64;

/// Records the only Subscription Identifier of a delivery in its token. A persistent session needs data format 4 to store that.
pub fn record_identifier(delivery: &mut Delivery) {
    if let [id] = delivery.subscription_ids[..] {
        let (id, qos, retain) = (Some(id), delivery.qos, delivery.retain);
        SentAs { id, qos, retain }.record_in(&mut delivery.token);
    }
}

/// One copy per [overlapping](Delivery::overlapping) subscription, each with that subscription's options [MQTT-3.3.4-5].
pub(crate) fn split(delivery: &Delivery) -> Vec<Delivery> {
    let subscriptions = delivery.overlapping.iter().flat_map(|it| it.iter());
    let copies = subscriptions.map(|&SubscriptionState { options, id }| {
        let qos = delivery.qos.min(options.qos);
        let retain = delivery.retain && options.retain_as_published;
        let mut token = delivery.token;
        SentAs { id, qos, retain }.record_in(&mut token);
        Delivery {
            message: Arc::clone(&delivery.message),
            qos,
            retain,
            subscription_ids: id.into_iter().collect(),
            overlapping: None,
            token,
            expires_at: delivery.expires_at,
            published: delivery.published,
        }
    });
    copies.collect()
}

/// Merges the subscriptions that have the same identifier, or none. `None` if more than [`COPIES_MAX`] remain.
pub(crate) fn by_identifier(all: &[SubscriptionState]) -> Option<Arc<Vec<SubscriptionState>>> {
    let mut merged = all.to_vec();
    merged.sort_unstable_by_key(|it| it.id);
    merged.dedup_by(|next, kept| {
        let is_same = next.id == kept.id;
        if is_same {
            kept.options.qos = kept.options.qos.max(next.options.qos);
            kept.options.retain_as_published |= next.options.retain_as_published;
        }
        is_same
    });
    (merged.len() <= COPIES_MAX).then(|| Arc::new(merged))
}

/// How a PUBLISH of QoS 1 or 2 was sent, so that a resumed session repeats it unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SentAs {
    pub(crate) id: Option<u32>,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
}

impl SentAs {
    /// Sets [`Token::copy`], whose layout is part of the data format. An identifier has 28 bits. The QoS makes the value differ from 0.
    fn record_in(self, token: &mut Token) {
        if self.qos > QoS::AtMostOnce {
            token.copy = self.id.unwrap_or(0) << 3 | u32::from(self.retain) << 2 | self.qos as u32;
        }
    }

    pub(crate) fn decode(copy: u32) -> Option<Self> {
        let qos = QoS::from_u8((copy & 3) as u8).filter(|qos| *qos > QoS::AtMostOnce)?;
        Some(Self {
            id: Some(copy >> 3).filter(|id| *id != 0),
            qos,
            retain: copy & 4 != 0,
        })
    }
}

/// For each message of a log with several unacknowledged copies, how many there are beyond one.
#[derive(Debug, Default)]
#[expect(clippy::box_collection, reason = "a thin pointer in every connection")]
pub(crate) struct FurtherCopies(Option<Box<HashMap<(PartitionId, Position), usize>>>);

impl FurtherCopies {
    pub(crate) fn add(&mut self, message: (PartitionId, Position)) {
        *self.0.get_or_insert_default().entry(message).or_default() += 1;
    }

    /// Counts one copy as done. Returns whether it was the message's last.
    #[inline]
    pub(crate) fn finish(&mut self, message: (PartitionId, Position)) -> bool {
        let Some(Entry::Occupied(mut further)) = self.0.as_mut().map(|it| it.entry(message)) else {
            return true;
        };
        *further.get_mut() -= 1;
        if *further.get() == 0 {
            further.remove();
            self.0.take_if(|it| it.is_empty());
        }
        false
    }
}

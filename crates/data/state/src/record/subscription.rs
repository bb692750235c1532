//! A subscription, as it is stored in its session.

use bytes::{BufMut, Bytes};
use magpie_codec::{QoS, RetainHandling, SubscriptionOptions, TopicFilter};

use crate::wire::{
    Decoded, Wire, layout, put_list, put_some, put_text, read, read_filter, read_flags, read_if,
};
use crate::{DecodeError, PartitionId, Position};

/// A subscription, as it is stored in its session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSubscription {
    /// A session has at most one subscription per filter.
    pub filter: TopicFilter,
    /// Retain Handling has a special meaning here: it records whether retained messages are still to be delivered.
    pub options: SubscriptionOptions,
    /// The Subscription Identifier, which is sent with each matching message.
    pub id: Option<u32>,
    /// It receives the messages above these positions. A filter without wildcards lists one partition; any other lists all.
    pub since: Vec<(PartitionId, Position)>,
    /// Whether it ends with a topic membership.
    pub basis: Basis,
}

/// How a subscription relates to its user's topic memberships.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Basis {
    /// It does not depend on a membership.
    #[default]
    Own,
    /// The client has made it, and only a membership allows it. It ends with the last membership that covers its filter.
    Covered,
    /// It is the subscription of a membership with this QoS. The client may have subscribed again with another QoS.
    Membership(QoS),
}

impl Basis {
    /// Whether the subscription is that of a membership.
    pub const fn is_membership(self) -> bool {
        matches!(self, Self::Membership(_))
    }

    /// The three bits that are stored.
    const fn bits(self) -> u8 {
        match self {
            Self::Own => 0,
            Self::Covered => 1,
            Self::Membership(qos) => 4 + qos as u8,
        }
    }

    fn from_bits(bits: u8) -> Option<Self> {
        match bits {
            0 => Some(Self::Own),
            1 => Some(Self::Covered),
            _ => QoS::from_u8(bits.checked_sub(4)?).map(Self::Membership),
        }
    }
}

/// A subscription is suspended while its client lacks permission for it. It queues nothing then, and does not receive the messages of that time when
/// it resumes. A suspended subscription is stored with QoS 0, and its granted QoS is encoded in Retain Handling, which has no other meaning at QoS 0.
/// So it needs no format of its own.
impl StoredSubscription {
    /// Suspends it. A QoS 0 subscription is unchanged, because it queues nothing anyway.
    pub const fn suspend(&mut self) {
        self.options.retain_handling = match self.options.qos {
            QoS::AtMostOnce => return,
            QoS::AtLeastOnce => RetainHandling::SendIfNew,
            QoS::ExactlyOnce => RetainHandling::Send,
        };
        self.options.qos = QoS::AtMostOnce;
    }

    /// The QoS with which it will resume; `None` if it is not suspended.
    pub const fn suspended_qos(&self) -> Option<QoS> {
        match (self.options.qos, self.options.retain_handling) {
            (QoS::AtMostOnce, RetainHandling::SendIfNew) => Some(QoS::AtLeastOnce),
            (QoS::AtMostOnce, RetainHandling::Send) => Some(QoS::ExactlyOnce),
            _ => None,
        }
    }

    /// The QoS that was granted, whether the subscription is suspended or not.
    pub fn granted_qos(&self) -> QoS {
        self.suspended_qos().unwrap_or(self.options.qos)
    }

    /// Resumes it if it is suspended. It receives the messages above `since`, and the retained messages as of those positions.
    pub fn resume(&mut self, since: Vec<(PartitionId, Position)>) {
        if let Some(qos) = self.suspended_qos() {
            self.options.qos = qos;
            self.options.retain_handling = match self.filter.is_shared() {
                true => RetainHandling::DoNotSend,
                false => RetainHandling::SendIfNew,
            };
            self.since = since;
        }
    }
}

layout! { enum RetainHandling as u8 { Send, SendIfNew, DoNotSend } }

impl Wire for StoredSubscription {
    fn put(&self, out: &mut impl BufMut) {
        put_subscription(
            out,
            self.filter.as_str(),
            self.options,
            self.id,
            &self.since,
            self.basis,
        );
    }

    fn read(buf: &mut Bytes, _: &'static str) -> Decoded<Self> {
        let filter = read_filter(buf, "topic filter")?;
        let (options, has_id, basis) = read_options(buf)?;
        Ok(Self {
            filter,
            options,
            id: read_if(has_id, buf, "subscription id")?,
            since: read(buf, "start of a subscription")?,
            basis,
        })
    }
}

pub(crate) fn put_subscription(
    out: &mut impl BufMut,
    filter: &str,
    options: SubscriptionOptions,
    id: Option<u32>,
    since: &[(PartitionId, Position)],
    basis: Basis,
) {
    put_text(out, filter);
    let SubscriptionOptions {
        qos,
        no_local,
        retain_as_published,
        retain_handling,
        in_order,
    } = options;
    qos.put(out);
    retain_handling.put(out);
    out.put_u8(
        u8::from(no_local)
            | u8::from(retain_as_published) << 1
            | u8::from(id.is_some()) << 2
            // Since data format 3.
            | u8::from(in_order) << 3
            | basis.bits() << 4,
    );
    put_some(out, id.as_ref());
    put_list(out, since);
}

/// The options, whether an identifier follows, and the basis.
fn read_options(buf: &mut Bytes) -> Result<(SubscriptionOptions, bool, Basis), DecodeError> {
    const WHAT: &str = "subscription options";
    let qos = read(buf, WHAT)?;
    let retain_handling = read(buf, WHAT)?;
    let flags = read_flags(buf, WHAT, 0x7f)?;
    let basis = Basis::from_bits(flags >> 4).ok_or(DecodeError::new(WHAT, "unknown flags"))?;
    let options = SubscriptionOptions {
        qos,
        no_local: flags & 1 != 0,
        retain_as_published: flags & 2 != 0,
        retain_handling,
        in_order: flags & 8 != 0,
    };
    Ok((options, flags & 4 != 0, basis))
}

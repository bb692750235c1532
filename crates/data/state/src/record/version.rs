//! The parts of records whose value decides the data format. The kinds of records name theirs in
//! `layout!`. [`Version`] explains why no pattern here has a wildcard or a `..`.

use magpie_codec::{Message, SubscriptionOptions};

use super::{
    Basis, Binding, CloseKind, Condition, Inflight, Publish, PublishHead, Reach, Record, Replay,
    ReplayCursor, ReplayRecord, SessionProgress, StoredSubscription, StoredWill,
};
use crate::version::{HasFormat, formats};
use crate::{MembershipOptions, MembershipRequest, ReplayTerms, Version};

impl Record {
    /// The oldest data format that has this record. Applying it raises the partition to that
    /// format, so a released result must never change.
    pub fn version(&self) -> Version {
        self.format()
    }
}

impl HasFormat for Publish {
    fn format(&self) -> Version {
        self.head().version(&self.message)
    }
}

impl PublishHead<'_> {
    /// The oldest data format that has a publish record with this head and `message`.
    pub(super) fn version(&self, message: &Message) -> Version {
        let Self {
            client: _,
            epoch: _,
            qos: _,
            retain: _,
            reach,
            published_ms: _,
            dedup: _,
            key,
            owner,
            original,
            condition,
            is_exempt,
            extensions,
        } = self;
        let Message {
            topic: _,
            payload: _,
            properties: _,
            stamp: _,
            sender,
        } = message;
        Version::IDEMPOTENCY_KEYS
            .when(key.is_some())
            .max(Version::RETAINED_OWNERS.when(owner.is_some()))
            .max(Version::SENDERS.when(sender.is_some()))
            .max(Version::HISTORY_EXEMPTIONS.when(*is_exempt))
            .max(reach.format())
            .max(extensions.version())
            .max(Version::REPLACED_PAYLOADS.when(original.is_some()))
            .max(condition.format())
            .max(Version::EDITS.when(message.amendment().is_some()))
            .max(Version::SCHEDULED_DELETES.when(message.scheduled().is_some()))
    }
}

formats! {
    enum Reach { Subscribers since FIRST, RetainedOnly since FIRST, ArchiveOnly since STORED_QOS0 }
}
formats! {
    enum Condition {
        Verified(upto) since CONDITIONAL_PUBLISH,
        Scheduled(row) since CONDITIONAL_PUBLISH,
        Permitted(permit, key) since WILL_PERMITS with (Version::KEY_BANS.when(key.is_some())),
        IndexFull since MEMORY_CEILING,
    }
}

formats! {
    struct StoredWill { will, publish_ms, permit, client_key, is_exempt, certificates } with (
        Version::WILL_PERMITS.when(permit.is_some()),
        Version::KEY_BANS.when(client_key.is_some()),
        Version::HISTORY_EXEMPTIONS.when(*is_exempt),
        Version::DELAYED_WILLS.when(certificates.is_some())
    )
}
formats! { enum CloseKind { Unclean since FIRST, Clean since FIRST, Unused since FIRST } }

formats! { struct StoredSubscription { filter, options, id, since, basis } with (options, basis) }
formats! {
    struct SubscriptionOptions { qos, no_local, retain_as_published, retain_handling, in_order }
        with (Version::ORDERED_SHARES.when(*in_order))
}
formats! {
    enum Basis { Own since FIRST, Covered since MEMBERSHIPS, Membership(qos) since MEMBERSHIPS }
}

formats! {
    struct MembershipRequest { change, condition, data } with (change.options, condition, data)
}
formats! {
    struct MembershipOptions { qos, may_publish, history, receipts }
        with (Version::CHATS.when(*receipts))
}

formats! { struct SessionProgress { cursors, inflight } with (inflight) }
formats! {
    struct Inflight { packet_id, partition, position, qos, stage, share, copy }
        with (Version::DELIVERY_COPIES.when(*copy != 0))
}
formats! {
    struct Binding { packet_id, partition, position, share, copy }
        with (Version::DELIVERY_COPIES.when(*copy != 0))
}

formats! { struct ReplayRecord { client, epoch, change } with (change) }
formats! { struct Replay { number, filter, start, from_ms, rules, cursors } with (cursors) }
formats! {
    struct ReplayCursor { partition, above, upto, after, is_last, open, terms }
        with (Version::REPLAY_TERMS.when(*terms != ReplayTerms::default()))
}

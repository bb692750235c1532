//! The data format of each record. [`Version`] explains why no pattern here has a wildcard or a `..`.
#![deny(clippy::wildcard_enum_match_arm)]
#![deny(clippy::match_wildcard_for_single_variants)]

use magpie_codec::{Message, SubscriptionOptions};

use super::{
    Basis, Binding, CloseKind, Condition, ConnectionRecord, Erasure, Inflight, LossRecord, PublishHead, Reach, Record, ReplayChange, ReplayCursor,
    ReplayRecord, ScheduleRecord, SessionProgress, StoredSubscription, StoredWill,
};
use crate::{DirectoryRecord, MembershipOptions, MembershipRequest, ReplayTerms, TopicMembershipRecord as Membership, Version};

impl Record {
    /// The oldest data format that has this record. Applying it raises the partition to that format, so a released result must never change.
    #[must_use]
    pub fn version(&self) -> Version {
        match self {
            Self::Publish(publish) => publish.head().version(&publish.message),
            Self::DelayedWill(will) => will.publish.head().version(&will.publish.message).max(Version::DELAYED_WILLS),
            Self::Attach { client: _, clean_start: _, session_expiry_s: _, will, owner: _, replaces_foreign, replaces } => {
                Version::newest_of(will.as_deref(), of_will).max(Version::CONDITIONAL_ATTACH.when(replaces.is_some()))
                    .max(Version::SESSION_REPLACEMENT.when(*replaces_foreign))
            }
            Self::Detach { client: _, epoch: _, close_kind: CloseKind::Unclean | CloseKind::Clean | CloseKind::Unused, session_expiry_s: _, last } => {
                Version::newest_of(last, |last| of_progress(last))
            }
            Self::Subscribe { client: _, epoch: _, subscriptions } => Version::newest_of(subscriptions, of_subscription),
            Self::SubscribeOffline { client: _, session: _, subscriptions, ended: _ } => Version::newest_of(subscriptions, of_subscription).max(Version::SERVER_SUBSCRIPTIONS),
            Self::Unsubscribe { client: _, epoch: _, filters: _, inflight } => Version::newest_of(inflight, of_inflight),
            Self::Bind { client: _, epoch: _, bindings } => Version::newest_of(bindings, of_binding),
            Self::JoinShare { filter: _, member: _, qos: _, session: _, in_order } => Version::ORDERED_SHARES.when(*in_order),
            Self::Received { client: _, epoch: _, packet_ids: _ }
            | Self::Progress { floors: _, laggards: _, joined: _ }
            | Self::Release { client: _, session: _, packet_id: _ }
            | Self::Fence { client: _, epoch: _, against: _ }
            | Self::Unfence { client: _, epoch: _ }
            | Self::FenceStream { stream: _ }
            | Self::ReportLost { partition: _, topics: _ }
            | Self::SettleShare { client: _, epoch: _, deliveries: _ }
            | Self::LeaveShare { filter: _, member: _, session: _, sent: _ }
            | Self::DetachShare { member: _, sent: _ }
            | Self::ShareDone { done: _ } => Version::FIRST,
            Self::SetExpiry { client: _, epoch: _, session_expiry_s: _ } => Version::EXPIRY_UPDATES,
            Self::ClientSeen { client: _, at_ms: _ }
            | Self::NodeAlive { at_ms: _ } => Version::LAST_SEEN,
            Self::MarkDeleted { client: _ } => Version::SESSION_DELETION_MARKS,
            Self::Connection(record) => match &**record {
                ConnectionRecord::Opened { client: _, details: _ }
                | ConnectionRecord::Closed { client: _, epoch: _, details: _, time_ms: _, cause: _ }
                | ConnectionRecord::Forget(_) => Version::CONNECTION_EVENTS,
                ConnectionRecord::Receipts { client: _, epoch: _, user: _, events: _ } => Version::RECEIPTS,
            },
            Self::Loss(record) => match &**record {
                LossRecord::Topics { partition: _, topics: _ }
                | LossRecord::Partition { partition: _, upto: _ }
                | LossRecord::Session { client: _, session: _ }
                | LossRecord::Resuming { client: _, epoch: _ }
                | LossRecord::Confirm { client: _, epoch: _, needs_event: _ } => Version::LOSS_FLAGS,
            },
            Self::ShareTooLarge { member: _, join_id: _, position: _, packet_bytes_max: _ } => Version::SHARE_DECLINES,
            Self::PauseShare { member: _, sent: _ }
            | Self::ResumeShare { member: _ } => Version::SHARE_PAUSES,
            Self::EraseRetained { topic: _, owner: _ }
            | Self::Erase { erasure: Erasure::Message(_, _) | Erasure::Topic(_) | Erasure::Sender(_) | Erasure::Leftovers { is_urgent: _ }, at_ms: _ } => Version::ERASURE,
            Self::Erase { erasure: Erasure::FormerMembers, at_ms: _ } => Version::MEMBERSHIP_FILES,
            Self::Erase { erasure: Erasure::Copies(_, _), at_ms: _ } => Version::COPY_ERASURES,
            Self::Qos0Lost { loss: _, preceding: _ } => Version::QOS0_GAPS,
            Self::CountLost { client: _, epoch: _, messages: _ } => Version::LOSS_COUNTS,
            Self::Erase { erasure: Erasure::Expired { until_ms: _ }, at_ms: _ } => Version::EXPIRY_ERASURE,
            Self::Schedule(record) => match &**record {
                ScheduleRecord::Add { due_ms: _, permit: _, limits: _, publish } => publish.head().version(&publish.message).max(Version::SCHEDULED_MESSAGES),
                ScheduleRecord::AddCertified { due_ms: _, permit: _, limits: _, publish, certificates: _ } => publish.head().version(&publish.message).max(Version::SCHEDULED_CERTIFICATES),
                ScheduleRecord::Cancel(_) | ScheduleRecord::CancelUser(_) => Version::SCHEDULED_MESSAGES,
                ScheduleRecord::Erase { topic: _, position: _, user: _, at_ms: _ } => Version::SCHEDULED_DELETES,
            },
            Self::TopicMembership(record) => match &**record {
                Membership::Change { change: _, start: _, based_on: _, limits: _, registered: Some(_) } => Version::MEMBERSHIP_DIRECTORY,
                Membership::Directory(
                    DirectoryRecord::AddMembers(_)
                    | DirectoryRecord::RemoveMembers(_, _)
                    | DirectoryRecord::AddSessions { user: _, partition: _, at: _ }
                    | DirectoryRecord::RemoveSessions { user: _, partition: _, at: _ },
                ) => Version::MEMBERSHIP_DIRECTORY,
                Membership::Change { change, start: _, based_on: _, limits: _, registered: None } | Membership::Changed { change, start: _, revision: _ } => {
                    Version::newest_of(change.options, of_options).max(Version::MEMBERSHIPS)
                }
                Membership::ErasedChats { user: _, chats: _, is_pending: _ } => Version::ERASURE_NOTICES,
                Membership::Close { filter: _, upto: _, is_pending: _ } => Version::GROUP_CLOSING,
                Membership::Mark { user: _, chat: _, read: _, muted_until_ms: _ } => Version::CHATS,
                Membership::Clear { user: _, chat: _, upto: _ } => Version::CLEARED_CHATS,
                Membership::Request { request: MembershipRequest { change: _, condition: _, data: _ }, start: _, based_on: _, limits: _, registered: _ }
                | Membership::Private { user: _, chat: _, text: _ } => Version::MEMBERSHIP_TEXTS,
                Membership::Synchronize { client: _, epoch: _, revision: _, memberships: _, covered: _, since: _ } => Version::MEMBERSHIPS,
                Membership::Started { client: _, epoch: _, revision: _, subscriptions } => Version::newest_of(subscriptions, of_subscription).max(Version::MEMBERSHIPS),
            },
            Self::Replay(record) => of_replay(record).max(Version::REPLAYS),
        }
    }
}

impl PublishHead<'_> {
    /// The oldest data format that has a publish record with this head and `message`.
    pub(super) fn version(&self, message: &Message) -> Version {
        let Self { client: _, epoch: _, qos: _, retain: _, reach, published_ms: _, dedup: _, key, owner, original, condition, is_exempt, extensions } = self;
        let Message { topic: _, payload: _, properties: _, stamp: _, sender } = message;
        Version::IDEMPOTENCY_KEYS.when(key.is_some())
            .max(Version::RETAINED_OWNERS.when(owner.is_some()))
            .max(Version::SENDERS.when(sender.is_some()))
            .max(Version::HISTORY_EXEMPTIONS.when(*is_exempt))
            .max(of_reach(*reach))
            .max(extensions.version())
            .max(Version::REPLACED_PAYLOADS.when(original.is_some()))
            .max(Version::newest_of(*condition, of_condition))
            .max(Version::EDITS.when(message.amendment().is_some()))
            .max(Version::SCHEDULED_DELETES.when(message.scheduled().is_some()))
    }
}

const fn of_reach(reach: Reach) -> Version {
    match reach {
        Reach::Subscribers | Reach::RetainedOnly => Version::FIRST,
        Reach::ArchiveOnly => Version::STORED_QOS0,
    }
}

const fn of_condition(condition: Condition) -> Version {
    match condition {
        Condition::Verified(_) | Condition::Scheduled(_) => Version::CONDITIONAL_PUBLISH,
        Condition::Permitted(_, None) => Version::WILL_PERMITS,
        Condition::Permitted(_, Some(_)) => Version::KEY_BANS,
        Condition::IndexFull => Version::MEMORY_CEILING,
    }
}

fn of_will(StoredWill { will: _, publish_ms: _, permit, client_key, is_exempt, certificates }: &StoredWill) -> Version {
    Version::WILL_PERMITS.when(permit.is_some()).max(Version::KEY_BANS.when(client_key.is_some())).max(Version::HISTORY_EXEMPTIONS.when(*is_exempt))
        .max(Version::DELAYED_WILLS.when(certificates.is_some()))
}

fn of_subscription(StoredSubscription { filter: _, options, id: _, since: _, basis }: &StoredSubscription) -> Version {
    let SubscriptionOptions { qos: _, no_local: _, retain_as_published: _, retain_handling: _, in_order } = options;
    let basis = match basis {
        Basis::Own => Version::FIRST,
        Basis::Covered | Basis::Membership(_) => Version::MEMBERSHIPS,
    };
    basis.max(Version::ORDERED_SHARES.when(*in_order))
}

fn of_options(MembershipOptions { qos: _, may_publish: _, history: _, receipts }: MembershipOptions) -> Version {
    Version::CHATS.when(receipts)
}

fn of_progress(SessionProgress { cursors: _, inflight }: &SessionProgress) -> Version {
    Version::newest_of(inflight, of_inflight)
}

fn of_inflight(Inflight { packet_id: _, partition: _, position: _, qos: _, stage: _, share: _, copy }: &Inflight) -> Version {
    Version::DELIVERY_COPIES.when(*copy != 0)
}

fn of_binding(Binding { packet_id: _, partition: _, position: _, share: _, copy }: &Binding) -> Version {
    Version::DELIVERY_COPIES.when(*copy != 0)
}

fn of_replay(ReplayRecord { client: _, epoch: _, change }: &ReplayRecord) -> Version {
    let of_cursor = |ReplayCursor { partition: _, above: _, upto: _, after: _, is_last: _, open: _, terms }: &ReplayCursor| {
        Version::REPLAY_TERMS.when(*terms != ReplayTerms::default())
    };
    match change {
        ReplayChange::Begin(replays) => Version::newest_of(replays.iter().flat_map(|it| &it.cursors), of_cursor),
        ReplayChange::Step { parity: _, cursors } => Version::newest_of(cursors, |(_, cursor)| of_cursor(cursor)),
        ReplayChange::End(_) => Version::REPLAY_TERMS,
    }
}

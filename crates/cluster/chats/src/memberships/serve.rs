//! The replica's end of a read of topic memberships.

use magpie_codec::Text;
use magpie_failpoint::Size;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{partition_id, replica, unavailable};
use magpie_partitions::replica_task::outbox_drained;
use magpie_state::partition::Backfill;
use magpie_state::{Position, TopicMembership};
use tonic::Status;

use crate::proto;

/// The members that are counted while the state is locked once.
const COUNT_STEP: Size<usize> = Size::new(4096, "backfill step", 1);

/// Serves a read from the local replica. The caller bounds the wait.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::TopicMembershipsRequest,
) -> Result<proto::TopicMembershipsReply, Status> {
    let group = replica(groups, partition_id(request.partition)?)?;
    group
        .wait_applied(request.at_least)
        .await
        .map_err(unavailable)?;
    let mut applied = group.watch_applied();
    // The changes of one log entry are confirmed together.
    let revision = group.with_state(|state| state.memberships().revision());
    let revision = revision.min(Position::at(request.at_least, 0));
    if request.skips_connections {
        outbox_drained(&group).await;
    }
    while request.confirmed
        && !request.skips_connections
        && group.with_state(|state| state.memberships().confirmed_revision()) < revision
    {
        applied
            .changed()
            .await
            .map_err(|_| Status::unavailable("the replica has stopped"))?;
    }
    let mut count = 0;
    if request.wants_count
        && let Some(filter) = &request.filter
    {
        // The last step is followed by a pause too, before the page is read.
        magpie_task::scan(Some(String::new()), |counted| {
            let after = counted?;
            let step = COUNT_STEP.get();
            let (more, last) =
                group.with_state(|it| it.memberships().count_members(filter, &after, step));
            count += more as u64;
            Some((more == step).then_some(last))
        })
        .await;
    }
    let after = &request.after;
    let limit = request.limit as usize;
    Ok(group.with_state(|state| {
        let mut found = match (&request.user, &request.filter) {
            (Some(user), Some(filter)) => Vec::from_iter(state.memberships().get(user, filter)),
            (Some(user), None) if !request.only_filters.is_empty() => {
                let filters = request.only_filters.iter();
                Vec::from_iter(filters.filter_map(|it| state.memberships().get(user, it)))
            }
            (Some(user), None) => state.memberships().of_user(user, after, limit),
            (None, Some(filter)) => state.memberships().of_filter(filter, after, limit),
            (None, None) => match &request.after_user {
                Some(user) => state.memberships().all_after(user, after, limit),
                None => Vec::new(),
            },
        };
        for texts in found.iter_mut().map(|it| &mut it.texts) {
            texts.data.take_if(|_| !request.wants_data);
            texts.private.take_if(|_| !request.wants_private);
        }
        let chat = request.filter.as_ref().filter(|_| request.user.is_none());
        let partitions = chat.and_then(|it| state.memberships().member_partitions(it));
        let erased = request
            .user
            .as_deref()
            .filter(|_| request.wants_erased_chats);
        let erased = erased.and_then(|it| Text::try_from(it).ok());
        proto::TopicMembershipsReply {
            changes_upto: request.at_least,
            count,
            is_closing: chat.is_some_and(|it| state.memberships().closing().contains_key(it)),
            erased_chats: erased
                .iter()
                .flat_map(|it| state.memberships().erased_chats(it))
                .map(ToString::to_string)
                .collect(),
            revision: state.memberships().revision().0,
            memberships: TopicMembership::encode_list(&found),
            member_partitions: partitions.map(|all| proto::MemberPartitions {
                partitions: all.into_iter().map(|it| it.0.into()).collect(),
            }),
            has_sent_backfill: state.memberships().backfill() >= Backfill::Sent,
        }
    }))
}

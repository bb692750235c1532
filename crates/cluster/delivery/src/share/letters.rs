//! Lists, retries and drops the dead letters of a shared subscription, for an operator.
//!
//! A request visits the partitions in order, and each from its oldest letter on. A letter that
//! fails again keeps its position, so one pass retries it once.

use std::time::Duration;

use futures::future::BoxFuture;
use magpie_codec::{MessageId, ReasonCode, TopicFilter};
use magpie_partitions::Error;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{partition_id, replica, unavailable};
use magpie_partitions::replica_task::propose;
use magpie_state::partition::{DeadLetter, LetterCommand, PartitionCommand, PartitionState};
use magpie_state::{LogMessage, PartitionId, Position, ShareFault};
use magpie_task::Backoff;
use tokio::time::Instant;
use tonic::Status;

use super::Shares;
use crate::proto::{self, share_letters_request::Action};

/// The most letters in one call.
const LETTERS_MAX: usize = 1000;
/// A retry waits while a group has so many returned messages in a partition, for at most this long.
const RETURNED_MAX: usize = 1000;
const SPACE_WITHIN: Duration = Duration::from_secs(2);
/// A request begins no further call after this time.
const REQUEST_TIME: Duration = Duration::from_secs(3);

/// The place after which a request begins. The default precedes all letters.
pub type LetterCursor = (PartitionId, Position);

/// A dead letter of a shared subscription.
pub struct ShareLetter {
    /// The id of its message.
    pub id: MessageId,
    /// Why it is a dead letter.
    pub reason: String,
    /// The time of its last failure, in Unix milliseconds.
    pub failed_ms: u64,
    /// The message.
    pub item: LogMessage,
}

/// Some letters, and the place of the next page.
type LetterPage = (Vec<ShareLetter>, Option<LetterCursor>);

/// The letters that a retry or a drop takes.
#[derive(Debug, Clone, Copy)]
pub enum LetterChoice {
    /// The letter of this message.
    Only(MessageId),
    /// All that follow.
    After(LetterCursor),
}

/// The result of a retry or a drop.
#[derive(Debug, Default)]
pub struct LettersTaken {
    /// The number of letters.
    pub count: u64,
    /// The place at which another request must continue; `None` at the end.
    pub next: Option<LetterCursor>,
}

impl Shares {
    /// Reads up to `limit` letters, and the place of the next page. Expired and erased messages are
    /// left out.
    ///
    /// # Errors
    /// A partition does not respond.
    pub fn letters<'a>(
        &'a self,
        filter: &'a TopicFilter,
        after: LetterCursor,
        limit: usize,
    ) -> BoxFuture<'a, Result<LetterPage, Error>> {
        Box::pin(async move {
            let mut found = Vec::new();
            let began = Instant::now();
            let mut next = self.first_from(filter, after);
            while let Some((partition, after)) = next
                && found.len() < limit
                && began.elapsed() < REQUEST_TIME
            {
                let range = (after, Position(u64::MAX));
                let wanted = limit - found.len();
                let reply = self
                    .ask(filter, Action::List, partition, range, wanted)
                    .await?;
                next = self.following(filter, (partition, after), &reply);
                let positions =
                    Vec::from_iter(reply.letters.iter().map(|it| Position(it.position)));
                let Some(last) = positions.last() else {
                    continue;
                };
                let fetched = self.queued.reader(partition).at(&positions).await?;
                let now = self.partitions.clock.later();
                for item in fetched
                    .items
                    .into_iter()
                    .filter(|it| !now.has_passed(it.expires_ms()))
                {
                    let Ok(at) = positions.binary_search(&item.position) else {
                        continue;
                    };
                    found.push(ShareLetter {
                        id: MessageId::new(partition.0, item.position.0, self.control.id_scheme()),
                        reason: reply.letters[at].reason.clone(),
                        failed_ms: reply.letters[at].failed_ms,
                        item,
                    });
                }
                if fetched.upto < *last {
                    // The messages are large, and one page must not hold them all.
                    return Ok((found, Some((partition, fetched.upto))));
                }
            }
            Ok((found, next))
        })
    }

    /// Returns letters to their group if `is_retry`, and deletes them otherwise.
    ///
    /// # Errors
    /// [`Error::Refused`] if a retry finds no group, or the group takes none of the returned messages.
    pub fn take_letters<'a>(
        &'a self,
        filter: &'a TopicFilter,
        choice: LetterChoice,
        is_retry: bool,
    ) -> BoxFuture<'a, Result<LettersTaken, Error>> {
        let action = if is_retry {
            Action::Retry
        } else {
            Action::Drop
        };
        let (after, upto) = match choice {
            LetterChoice::Only(id) => (LetterCursor::default(), Position(id.parts().1)),
            LetterChoice::After(after) => (after, Position(u64::MAX)),
        };
        Box::pin(async move {
            let began = Instant::now();
            let mut taken = LettersTaken {
                count: 0,
                next: self.first_from(filter, after),
            };
            while let Some((partition, mut after)) = taken.next {
                match choice {
                    // After a restore to more partitions, an id no longer names its partition.
                    LetterChoice::Only(id) => {
                        let here = MessageId::new(partition.0, upto.0, self.control.id_scheme());
                        after = Position(upto.0.saturating_sub(u64::from(here == id)));
                    }
                    LetterChoice::After(_) if began.elapsed() > REQUEST_TIME => break,
                    LetterChoice::After(_) => {}
                }
                let mut reply = proto::ShareLettersReply::default();
                if after < upto {
                    reply = self
                        .ask(filter, action, partition, (after, upto), LETTERS_MAX)
                        .await?;
                }
                if reply.letters.is_empty() && reply.has_more {
                    return stalled(taken, reply.has_no_group);
                }
                taken.count += reply.letters.len() as u64;
                taken.next = self.following(filter, (partition, after), &reply);
            }
            Ok(taken)
        })
    }

    /// The first place, from `cursor` on, in a partition that the filter can match.
    fn first_from(&self, filter: &TopicFilter, cursor: LetterCursor) -> Option<LetterCursor> {
        let partitions = self.partitions.of_filter(filter).into_iter();
        let first = partitions.filter(|it| *it >= cursor.0).min()?;
        Some(cursor.max((first, Position::START)))
    }

    /// The place that follows the reply to a call at `cursor`.
    fn following(
        &self,
        filter: &TopicFilter,
        (partition, after): LetterCursor,
        reply: &proto::ShareLettersReply,
    ) -> Option<LetterCursor> {
        if reply.has_more {
            let last = reply.letters.last();
            return Some((partition, last.map_or(after, |it| Position(it.position))));
        }
        self.first_from(filter, (PartitionId(partition.0 + 1), Position::START))
    }

    async fn ask(
        &self,
        filter: &TopicFilter,
        action: Action,
        partition: PartitionId,
        (after, upto): (Position, Position),
        limit: usize,
    ) -> Result<proto::ShareLettersReply, Error> {
        let request = proto::ShareLettersRequest {
            partition: partition.0.into(),
            filter: filter.as_str().to_owned(),
            action: action.into(),
            after: after.0,
            upto: upto.0,
            limit: limit as u32,
        };
        let late = "a partition has no leader: check magpie ctl status, and repeat the request";
        let reply = self
            .partitions
            .calls
            .until_leader(partition, request, late)
            .await;
        reply.map_err(|error| match error {
            Error::NotProposed(why) if action != Action::List => Error::Unknown(why),
            error => error,
        })
    }
}

/// Ends a retry that cannot continue. If it has taken letters, the next request reports the cause.
fn stalled(taken: LettersTaken, has_no_group: bool) -> Result<LettersTaken, Error> {
    if taken.count > 0 {
        return Ok(taken);
    }
    Err(Error::Refused(if has_no_group {
        "the subscription has no member that could take its dead letters: subscribe a worker, and repeat the request".to_owned()
    } else {
        format!(
            "{RETURNED_MAX} retried messages still wait for a member: let the workers take them, and repeat the request"
        )
    }))
}

/// Serves one call for a partition that this node leads.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::ShareLettersRequest,
) -> Result<proto::ShareLettersReply, Status> {
    let group = replica(groups, partition_id(request.partition)?)?;
    let filter = TopicFilter::try_from(request.filter.as_str());
    let filter = filter.map_err(|_| Status::invalid_argument("not a topic filter"))?;
    group.catch_up().await.map_err(unavailable)?;
    let is_retry = request.action() == Action::Retry;
    let began = Instant::now();
    while is_retry
        && group.with_state(|it| space(it, &filter)) == Some(0)
        && began.elapsed() < SPACE_WITHIN
    {
        Backoff::Prompt.pause().await;
    }

    let reply = group.with_state(|state| {
        let mut limit = (request.limit as usize).min(LETTERS_MAX);
        if is_retry {
            limit = limit.min(space(state, &filter).unwrap_or(0));
        }
        let letters = state.share_groups().dead_letters(&filter).into_iter();
        let letters = letters.flat_map(|it| it.after(Position(request.after)));
        let mut letters = letters.take_while(|(position, _)| position.0 <= request.upto);
        proto::ShareLettersReply {
            letters: letters.by_ref().take(limit).map(describe).collect(),
            has_more: letters.next().is_some(),
            has_no_group: space(state, &filter).is_none(),
        }
    });
    let positions = Vec::from_iter(reply.letters.iter().map(|it| Position(it.position)));
    let command = match request.action() {
        _ if positions.is_empty() => return Ok(reply),
        Action::List => return Ok(reply),
        Action::Retry => LetterCommand::Retry { filter, positions },
        Action::Drop => LetterCommand::Drop { filter, positions },
    };
    let committed = propose(&group, &PartitionCommand::Letters(Box::new(command))).await;
    committed.ok_or_else(|| Status::unavailable("the change may not have been committed"))?;
    Ok(reply)
}

/// The number of letters that a retry may return to a subscription's group; `None` without one.
fn space(state: &PartitionState, filter: &TopicFilter) -> Option<usize> {
    let group = state.share_groups().named(filter)?;
    Some(RETURNED_MAX.saturating_sub(group.returned_count()))
}

fn describe((position, letter): (Position, &DeadLetter)) -> proto::ShareLetter {
    let reason = match letter.fault {
        ShareFault::Closed => {
            format!(
                "{} connections ended before they acknowledged it",
                letter.failures
            )
        }
        ShareFault::Refused(code) => {
            let name = ReasonCode::from_u8(code).map(|it| format!(" ({it:?})"));
            format!(
                "a member answered with 0x{code:02X}{}",
                name.unwrap_or_default()
            )
        }
        ShareFault::TooLarge(max) => {
            format!("it exceeds the Maximum Packet Size of every member, at most {max} bytes")
        }
    };
    proto::ShareLetter {
        position: position.0,
        reason,
        failed_ms: letter.failed_ms,
    }
}

//! One step of a dump: a bounded read of one part, which sees every change that was acknowledged
//! before it.

use magpie_cluster::{Cluster, Error, HistorySelection, WantedTexts};
use magpie_codec::{TopicFilter, TopicName};
use magpie_state::{PartitionId, Position};

use super::cursor::{Cursor, Key};
use super::line::Line;
use super::subject::{Part, Subject};

#[derive(Default)]
pub(super) struct Step {
    pub(super) lines: Vec<Line>,
    /// `None` at the end of the part.
    pub(super) next: Option<Key>,
    pub(super) has_gap: bool,
    pub(super) complete_from_ms: u64,
}

/// The cursor must be in one of the subject's parts.
pub(super) async fn step(
    cluster: &Cluster,
    subject: &Subject,
    cursor: &Cursor,
    limit: usize,
) -> Result<Step, Error> {
    let after = cursor.after.as_ref();
    match &cursor.part {
        Part::Rules => Ok(rules(cluster, subject, after, limit)),
        Part::Memberships(partition) => {
            memberships(
                cluster,
                subject,
                PartitionId(*partition),
                after,
                limit as u32,
            )
            .await
        }
        Part::Messages(partition, filter) => {
            let filter = TopicFilter::try_from(filter.as_str());
            let filter = filter.map_err(|error| Error::Refused(error.to_string()))?;
            let selection = HistorySelection {
                only_sender: subject.user().cloned(),
                ..HistorySelection::new(filter, limit as u32)
            };
            messages(cluster, selection, PartitionId(*partition), after).await
        }
    }
}

fn rules(cluster: &Cluster, subject: &Subject, after: Option<&Key>, limit: usize) -> Step {
    let mut rules = subject.rules(cluster);
    if let Some(Key::Rule(id)) = after {
        rules.retain(|it| it.id > *id);
    }
    Step {
        lines: rules.iter().take(limit).map(Line::of_rule).collect(),
        next: rules.get(limit - 1).map(|it| Key::Rule(it.id)),
        ..Step::default()
    }
}

async fn memberships(
    cluster: &Cluster,
    subject: &Subject,
    partition: PartitionId,
    after: Option<&Key>,
    limit: u32,
) -> Result<Step, Error> {
    let (last_user, last_filter) = match after {
        Some(Key::Membership { user, filter }) => (user.as_str(), filter.as_str()),
        _ => ("", ""),
    };
    let all = &cluster.memberships;
    let found = match subject {
        Subject::All => {
            all.of_partition(partition, (last_user, last_filter), limit)
                .await?
        }
        Subject::Topic(topic) => {
            all.of_filter(&topic.clone().into(), last_user, limit, WantedTexts::Both)
                .await?
        }
        Subject::User(user) => {
            let page = all.of_user_at(user, last_filter, limit, None, WantedTexts::Both);
            page.await?.1
        }
    };
    let lines = found.iter().map(|it| Line::of_membership(cluster, it));
    Ok(Step {
        lines: lines.collect(),
        next: found.get(limit as usize - 1).map(|it| Key::Membership {
            user: it.user.to_string(),
            filter: it.filter.to_string(),
        }),
        ..Step::default()
    })
}

async fn messages(
    cluster: &Cluster,
    mut selection: HistorySelection,
    partition: PartitionId,
    after: Option<&Key>,
) -> Result<Step, Error> {
    if let Some(Key::Message {
        topic,
        position,
        upto,
    }) = after
    {
        magpie_failpoint::case!("a dump continues within a partition");
        let topic = TopicName::try_from(topic.as_str()).ok();
        selection.after = topic.map(|it| (it, Position(*position)));
        selection.upto = Position(*upto);
    }
    if after.is_none() {
        let filters = [selection.filter.clone()];
        cluster.qos0.settle_history(filters).await;
    }
    let upto = selection.upto;
    let mut pages = cluster.history.read(partition, &[selection]).await?;
    let page = pages.pop().unwrap_or_default();
    // A notice names what was erased, and only a device with a copy needs it.
    let kept = page
        .messages
        .iter()
        .filter(|it| !it.message.is_erasure_notice());
    Ok(Step {
        lines: kept
            .map(|it| Line::of_message(cluster, partition, it))
            .collect(),
        next: page.next.map(|(topic, position)| Key::Message {
            topic: topic.to_string(),
            position: position.0,
            upto: upto.min(page.upto).0,
        }),
        has_gap: page.crosses_gap,
        complete_from_ms: page.complete_from_ms,
    })
}

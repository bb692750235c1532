//! Finds recent markers and changes of memberships in the log. Only hashes leave this module.

use std::collections::BTreeSet;
use std::time::Duration;

use magpie_state::partition::PartitionCommand;
use magpie_state::{FilterHash, NodeId, Record, TopicMembershipRecord};

use super::PartitionIndex;

const READ_BYTES: usize = 256 << 10;
/// Limits a search to about 64 MiB.
const READS_MAX: usize = 256;

impl PartitionIndex {
    /// The [hashes](FilterHash) of the chats that `nodes` have changed `within` the last time, and
    /// possibly of others. Returns `None` if the log does not reach back that far, or is too long.
    pub async fn changed_chats(&self, nodes: &[NodeId], within: Duration) -> Option<BTreeSet<u32>> {
        let mut from = self.group.settled(u64::MAX, within).unwrap_or(0) + 1;
        let end = self.group.applied() + 1;
        let mut hashes = BTreeSet::new();
        for _ in 0..READS_MAX {
            if from >= end {
                return Some(hashes);
            }
            let read = self.group.read_log(self.access, from..end, READ_BYTES);
            let read = read.await.ok().filter(|it| it.first <= from)?;
            for (_, command) in &read.commands {
                if let Ok(PartitionCommand::Append(append)) = PartitionCommand::decode(command)
                    && append.has_control
                    && nodes.contains(&append.stream.node)
                {
                    hashes.extend(append.records().filter_map(changed_chat));
                }
            }
            from = read.next;
            tokio::task::yield_now().await;
        }
        None
    }
}

fn changed_chat(record: Record) -> Option<u32> {
    let Record::TopicMembership(record) = record else {
        return None;
    };
    let chat = match *record {
        TopicMembershipRecord::Mark { chat, .. }
        | TopicMembershipRecord::Delivered { chat, .. } => chat,
        TopicMembershipRecord::Change { change, .. } => change.filter,
        TopicMembershipRecord::Request { request, .. } => request.change.filter,
        _ => return None,
    };
    Some(FilterHash::of(chat.as_str()).0)
}

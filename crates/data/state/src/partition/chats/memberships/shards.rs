//! The two large tables, which checkpoints keep in files: the pages of users, and the partitions of
//! members.

use super::TopicMemberships;
use super::users::User;
use crate::partition::table;
use crate::{Row, RowEdits, Shard, ShardedTables};

impl TopicMemberships {
    pub(in crate::partition) const SHARDED: ShardedTables = ShardedTables {
        prefixes: &[table::MEMBERSHIP_PAGE, table::MEMBER_PARTITIONS],
        shard_of,
    };

    pub(in crate::partition) fn take_edits(&mut self) -> RowEdits {
        std::mem::take(&mut self.users.edits)
    }

    pub(in crate::partition) fn rows_of_shard(&self, shard: Shard) -> Vec<Row> {
        let members = &self.directory.members;
        let keys = members.keys().filter(|key| shard_of(key) == Some(shard));
        let partitions = keys.map(|key| Row {
            value: members.value(&key[1..]).map(Into::into),
            key,
        });
        let users = self.users.iter();
        let users = users.filter(|it| it.is_paged && Shard::of(it.checksum) == shard);
        users.flat_map(User::page_rows).chain(partitions).collect()
    }
}

/// All pages of a user are in one shard. A split moves memberships between them, and the removal of
/// one must mark every file that has had it.
fn shard_of(key: &[u8]) -> Option<Shard> {
    let subject = match key {
        // The name is between its length and the id of the page.
        [table::MEMBERSHIP_PAGE, _, _, name @ .., _, _, _, _] => name,
        [table::MEMBER_PARTITIONS, _part, bound @ ..] => bound,
        _ => return None,
    };
    Some(Shard::of(crc32fast::hash(subject)))
}

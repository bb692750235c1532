//! The control state as rows of a checkpoint or snapshot.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use magpie_access::Key;
use magpie_codec::TopicFilter;
use serde::{Deserialize, Serialize};

use super::{ControlState, Raise, Settings};
use crate::wire::{Wire, from_json, read_u8, read_u16, read_u32, read_u64, read_whole};
use crate::{ClusterId, DecodeError, NodeId, PartitionId, Row, RowValue, Version};

/// The tables, by the first byte of a row's key. Part of the stored format.
mod table {
    pub(super) const SETTINGS: u8 = b'c';
    pub(super) const SHARED_SETTINGS: u8 = b'C';
    pub(super) const MEMBER: u8 = b'm';
    pub(super) const FORMER: u8 = b'x';
    pub(super) const ZONE: u8 = b'z';
    pub(super) const STANDBY: u8 = b'Y';
    pub(super) const BUDGET: u8 = b'B';
    pub(super) const MEMORY_USE: u8 = b'U';
    pub(super) const SERVICE: u8 = b'v';
    pub(super) const PLACEMENT: u8 = b'p';
    pub(super) const FOUNDERS: u8 = b'f';
    pub(super) const OUTAGE: u8 = b'o';
    pub(super) const LAST_BACKUP: u8 = b'b';
    pub(super) const BACKUP_IDS: u8 = b'i';
    pub(super) const ROUTE: u8 = b'r';
    pub(super) const TOPIC_MEMBERSHIPS: u8 = b'M';
    pub(super) const HISTORY: u8 = b'h';
    pub(super) const SINKS: u8 = b'S';
    pub(super) const ACCESS: u8 = b'a';
}

#[derive(Serialize, Deserialize)]
struct SettingsRow {
    cluster: ClusterId,
    settings: Settings,
    // Release 0.1.0 ignores unknown fields, and must still be able to read the row while a raise is prepared.
    #[serde(default, skip_serializing_if = "Version::is_first")]
    version: Version,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    raise: Option<Raise>,
    /// Since data format 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    replaced: Vec<ClusterId>,
    /// Since data format 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    splits: Vec<(u64, u16)>,
}

pub(super) fn settings_key() -> Vec<u8> {
    vec![table::SETTINGS]
}

pub(super) fn shared_settings_key() -> Vec<u8> {
    vec![table::SHARED_SETTINGS]
}

pub(super) fn topic_memberships_key() -> Vec<u8> {
    vec![table::TOPIC_MEMBERSHIPS]
}

pub(super) fn last_backup_key() -> Vec<u8> {
    vec![table::LAST_BACKUP]
}

pub(super) fn backup_ids_key() -> Vec<u8> {
    vec![table::BACKUP_IDS]
}

pub(super) fn history_key() -> Vec<u8> {
    vec![table::HISTORY]
}

pub(super) fn sinks_key() -> Vec<u8> {
    vec![table::SINKS]
}

pub(super) fn member_key(node: NodeId) -> Vec<u8> {
    node_key(table::MEMBER, node)
}

pub(super) fn former_key(node: NodeId) -> Vec<u8> {
    node_key(table::FORMER, node)
}

pub(super) fn standby_key(node: NodeId) -> Vec<u8> {
    node_key(table::STANDBY, node)
}

pub(super) fn zone_key(node: NodeId) -> Vec<u8> {
    node_key(table::ZONE, node)
}

pub(super) fn budget_key(node: NodeId) -> Vec<u8> {
    node_key(table::BUDGET, node)
}

pub(super) fn memory_use_key(partition: PartitionId) -> Vec<u8> {
    partition_key(table::MEMORY_USE, partition)
}

pub(super) fn service_key(node: NodeId) -> Vec<u8> {
    node_key(table::SERVICE, node)
}

pub(super) fn placement_key(partition: PartitionId) -> Vec<u8> {
    partition_key(table::PLACEMENT, partition)
}

pub(super) fn founders_key(partition: PartitionId) -> Vec<u8> {
    partition_key(table::FOUNDERS, partition)
}

pub(super) fn outage_key(partition: PartitionId) -> Vec<u8> {
    partition_key(table::OUTAGE, partition)
}

fn partition_key(table: u8, partition: PartitionId) -> Vec<u8> {
    let mut key = vec![table];
    key.put_u16_le(partition.0);
    key
}

pub(super) fn route_key(filter: &TopicFilter) -> Vec<u8> {
    let mut key = vec![table::ROUTE];
    key.put_slice(filter.as_str().as_bytes());
    key
}

pub(super) fn access_key(key: &Key) -> Vec<u8> {
    let mut whole = vec![table::ACCESS];
    whole.append(&mut key.encode());
    whole
}

fn node_key(table: u8, node: NodeId) -> Vec<u8> {
    let mut key = vec![table];
    key.put_u64_le(node.0);
    key
}

impl ControlState {
    /// The key of every row.
    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let plain = self.routes.iter().map(|(filter, _)| filter.to_owned());
        let shared = self
            .routes
            .shares()
            .map(|route| format!("$share/{}/{}", route.name(), route.filter()));
        let routes = plain
            .chain(shared)
            .filter_map(|filter| TopicFilter::try_from(filter).ok());
        let settings = self.cluster.map(|_| settings_key());
        settings
            .into_iter()
            .chain(self.members.keys().map(|node| member_key(*node)))
            .chain(self.former.iter().map(|node| former_key(*node)))
            .chain(self.zones.0.keys().map(|node| zone_key(*node)))
            .chain(self.standbys.iter().map(|node| standby_key(*node)))
            .chain(self.budgets.keys().map(|node| budget_key(*node)))
            .chain(self.memory_uses.keys().map(|it| memory_use_key(*it)))
            .chain(self.services.keys().map(|node| service_key(*node)))
            .chain(
                self.placement
                    .keys()
                    .map(|partition| placement_key(*partition)),
            )
            .chain(
                self.founders
                    .keys()
                    .map(|partition| founders_key(*partition)),
            )
            .chain(self.unavailable.keys().map(|it| outage_key(*it)))
            .chain(self.uses_topic_memberships.then(topic_memberships_key))
            .chain((self.shared_settings.revision > 0).then(shared_settings_key))
            .chain(self.last_backup_ms.map(|_| last_backup_key()))
            .chain(self.backup_ids.first().map(|_| backup_ids_key()))
            .chain(routes.map(|filter| route_key(&filter)))
            .chain((self.history.revision > 0).then(history_key))
            .chain((self.sinks.revision > 0).then(sinks_key))
            .chain(self.access.keys().map(|key| access_key(&key)))
    }

    /// The current value of a row; `None` if it was deleted.
    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (table, rest) = key.split_first()?;
        let node = || Some(NodeId(u64::from_le_bytes(rest.try_into().ok()?)));
        let partition = || Some(PartitionId(u16::from_le_bytes(rest.try_into().ok()?)));
        match *table {
            table::SETTINGS => Some(to_json(&SettingsRow {
                cluster: self.cluster?,
                settings: self.settings.clone(),
                version: self.version,
                raise: self.raise,
                replaced: self.replaced.clone(),
                splits: self.splits.clone(),
            })),
            table::TOPIC_MEMBERSHIPS => self.uses_topic_memberships.then(Vec::new),
            table::SHARED_SETTINGS => Some(to_json(&*self.shared_settings)),
            table::MEMBER => self.members.get(&node()?).map(to_json),
            table::FORMER => self.former.contains(&node()?).then(Vec::new),
            table::ZONE => self.zones.0.get(&node()?).map(to_json),
            table::STANDBY => self.standbys.contains(&node()?).then(Vec::new),
            table::BUDGET => self.budgets.get(&node()?).map(to_json),
            table::MEMORY_USE => self.memory_uses.get(&partition()?).map(to_json),
            table::SERVICE => self.services.get(&node()?).map(to_json),
            table::PLACEMENT => self.placement.get(&partition()?).map(to_json),
            table::FOUNDERS => self.founders.get(&partition()?).map(to_json),
            table::OUTAGE => self.unavailable.get(&partition()?).map(to_json),
            table::LAST_BACKUP => self.last_backup_ms.as_ref().map(to_json),
            table::BACKUP_IDS => self.backup_ids.first().map(|_| to_json(&self.backup_ids)),
            table::ROUTE => {
                self.route_value(&TopicFilter::try_from(std::str::from_utf8(rest).ok()?).ok()?)
            }
            table::HISTORY => (self.history.revision > 0).then(|| self.history.to_row()),
            table::SINKS => serde_json::to_vec(&self.sinks)
                .ok()
                .filter(|_| self.sinks.revision > 0),
            table::ACCESS => self.access.value(&Key::decode(rest).ok()?),
            _ => None,
        }
    }

    fn route_value(&self, filter: &TopicFilter) -> Option<Vec<u8>> {
        let members = self.routes.members_of(filter);
        let mut out = Vec::new();
        for (node, count) in &members {
            out.put_u64_le(node.0);
            out.put_u32_le(*count);
        }
        (!members.is_empty()).then_some(out)
    }

    pub(super) fn load_row(&mut self, row: Row) -> Result<(), DecodeError> {
        let mut key = Bytes::from(row.key);
        let Some(value) = row.value.and_then(RowValue::bytes) else {
            return Ok(());
        };
        match read_u8(&mut key, "table of a row")? {
            table::SETTINGS => {
                let row: SettingsRow = from_json(&value, "settings")?;
                self.cluster = Some(row.cluster);
                self.settings = row.settings;
                self.version = row.version;
                self.raise = row.raise;
                self.replaced = row.replaced;
                self.splits = row.splits;
            }
            table::TOPIC_MEMBERSHIPS => self.uses_topic_memberships = true,
            table::SHARED_SETTINGS => {
                self.shared_settings = Arc::new(from_json(&value, "shared settings")?)
            }
            table::MEMBER => {
                let node = NodeId(read_u64(&mut key, "member")?);
                self.members.insert(node, from_json(&value, "member")?);
            }
            table::FORMER => {
                self.former
                    .insert(NodeId(read_u64(&mut key, "former member")?));
            }
            table::STANDBY => {
                self.standbys.insert(NodeId(read_u64(&mut key, "standby")?));
            }
            table::ZONE => {
                let node = NodeId(read_u64(&mut key, "zone")?);
                self.zones.0.insert(node, from_json(&value, "zone")?);
            }
            table::BUDGET => {
                let node = NodeId(read_u64(&mut key, "budget")?);
                self.budgets.insert(node, from_json(&value, "budget")?);
            }
            table::MEMORY_USE => {
                let partition = PartitionId(read_u16(&mut key, "partition")?);
                self.memory_uses
                    .insert(partition, from_json(&value, "memory use")?);
            }
            table::SERVICE => {
                let node = NodeId(read_u64(&mut key, "service")?);
                self.services.insert(node, from_json(&value, "service")?);
            }
            table::PLACEMENT => {
                let partition = PartitionId(read_u16(&mut key, "partition")?);
                self.placement
                    .insert(partition, from_json(&value, "placement")?);
            }
            table::FOUNDERS => {
                let partition = PartitionId(read_u16(&mut key, "partition")?);
                self.founders
                    .insert(partition, from_json(&value, "founders")?);
            }
            table::OUTAGE => {
                let partition = PartitionId(read_u16(&mut key, "partition")?);
                self.unavailable
                    .insert(partition, from_json(&value, "outage")?);
            }
            table::BACKUP_IDS => self.backup_ids = from_json(&value, "backup ids")?,
            table::LAST_BACKUP => self.last_backup_ms = Some(from_json(&value, "last backup")?),
            table::ROUTE => {
                let filter = key
                    .try_into()
                    .map_err(|_| DecodeError::new("route", "not a topic filter"))?;
                let mut value = Bytes::from(value);
                while !value.is_empty() {
                    let node = NodeId(read_u64(&mut value, "route")?);
                    let members = read_u32(&mut value, "route members")?;
                    let set = self.set_route(&filter, node, members);
                    set.map_err(|_| DecodeError::new("route", "the route table is full"))?;
                }
            }
            table::HISTORY => self.history = read_whole(value.into(), "history rules")?,
            table::SINKS => self.sinks = from_json(&value, "sinks")?,
            table::ACCESS => {
                let loaded = Key::decode(&key).and_then(|key| self.access.load(key, &value));
                loaded.map_err(|_| DecodeError::new("access", "not valid in this version"))?;
            }
            _ => return Err(DecodeError::new("table of a row", "unknown")),
        }
        Ok(())
    }
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain data always has a JSON form")
}

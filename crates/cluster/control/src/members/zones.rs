//! Records the zones that members report in their ping replies, and finds the Raft groups that depend on a single zone.

use std::collections::{BTreeMap, BTreeSet};

use magpie_partitions::ZoneStatus;
use magpie_partitions::interface::group_ids::{CONTROL, group_of};
use magpie_state::control::{ControlCommand, Member, MemberState, Zones};
use magpie_state::{NodeId, PartitionId};

use super::Members;

const LOG: &str = "magpie_cluster::control::zones";

impl Members {
    /// On the control group's leader: commits the zones that have changed. Returns false while a member that is up may be in another zone
    /// than the recorded one, because replicas would then move twice.
    pub(crate) async fn record_zones(&self) -> bool {
        let (recorded, up) = self.control.state(|state| {
            let up = state.members().values();
            let up = up.filter(|member| member.state == MemberState::Up);
            let up = up.map(Member::node_incarnation);
            (state.zones().clone(), up.collect::<Vec<_>>())
        });
        let reported = self.reported_zones();
        if reported.is_empty() && recorded.is_empty() {
            return true;
        }
        let mut is_current = true;
        for id in up {
            let node = id.node;
            if !self.is_reachable(id) {
                is_current = false;
            } else if reported.of(node) != recorded.of(node) {
                is_current = false;
                let zone = reported.of(node).map(str::to_owned);
                tracing::info!(target: LOG, %node, ?zone, "recording the zone of a member");
                // The next round retries on failure.
                let _ = self
                    .control
                    .propose(ControlCommand::SetZone { node, zone })
                    .await;
            }
        }
        is_current
    }

    /// The zone that each member reported last; the recorded one if it has not responded since this node started.
    pub(crate) fn reported_zones(&self) -> Zones {
        let (recorded, members) = self.control.state(|state| {
            let members: Vec<NodeId> = state.members().keys().copied().collect();
            (state.zones().clone(), members)
        });
        let zone_of = |node| match node == self.node.id() {
            true => self.node.config.zone.clone(),
            false => self.peers.zone_of(node, recorded.of(node)),
        };
        let members = members.into_iter();
        members
            .filter_map(|node| Some((node, zone_of(node)?)))
            .collect()
    }

    /// Each zone with the groups that its loss would stop, judged by their current voters and not by the placement.
    pub(crate) fn zone_status(&self, zones: &Zones) -> Vec<ZoneStatus> {
        if zones.is_empty() {
            return Vec::new();
        }
        let (members, partitions): (BTreeSet<NodeId>, u16) = self.control.state(|state| {
            let members = state.members().keys().copied().collect();
            (members, state.settings().partitions)
        });
        let empty = |name: &str| ZoneStatus {
            name: name.to_owned(),
            stops_control: false,
            stops_partitions: Vec::new(),
        };
        let names = zones.sizes(&members).into_keys();
        let mut status: BTreeMap<_, _> = names.map(|name| (name, empty(name))).collect();
        for partition in (0..partitions).map(Some).chain([None]) {
            let group = partition.map_or(CONTROL, |number| group_of(PartitionId(number)));
            let Some(report) = self.peers.report_of(group) else {
                continue;
            };
            for name in zones.critical_for(&report.members.voters) {
                let zone = status.entry(name).or_insert_with(|| empty(name));
                match partition {
                    Some(number) => zone.stops_partitions.push(number),
                    None => zone.stops_control = true,
                }
            }
        }
        status.into_values().collect()
    }
}

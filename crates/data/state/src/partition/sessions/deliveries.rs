//! Outbound QoS 2: the message to which each Packet Identifier is bound, and whether its PUBREC has arrived.

use hashbrown::HashSet;
use magpie_codec::{PacketId, QoS};

use super::super::Changed;
use super::{Sessions, Superseded, cursors, key};
use crate::{
    Binding, ClientId, Cursor, Epoch, Inflight, JoinId, NOWHERE, PartitionId, Position, Stage,
    Version,
};

type Delivery = (PartitionId, Position, Option<JoinId>, u32);

impl Sessions {
    pub(in super::super) fn bind(
        &mut self,
        client: &ClientId,
        epoch: Epoch,
        bindings: &[Binding],
        changed: &mut Changed,
    ) -> Result<(), Superseded> {
        let number = self.table.find_attached(client, epoch)?;
        if !self.table.at(number).is_persistent || bindings.is_empty() {
            return Ok(());
        }
        changed.insert(key(&client.0));
        let bound = bindings.iter().map(|binding| Inflight {
            packet_id: binding.packet_id,
            partition: binding.partition,
            position: binding.position,
            qos: QoS::ExactlyOnce,
            stage: Stage::Published,
            share: binding.share,
            copy: binding.copy,
        });
        self.enter_inflight(number, &bound.collect::<Vec<_>>());
        Ok(())
    }

    /// Records deliveries that were sent, or are about to be sent, with these Packet Identifiers.
    pub(super) fn enter_inflight(&mut self, number: u32, new: &[Inflight]) {
        let cursors = self.cohorts.cursors_of(self.table.at(number));
        let reused: HashSet<PacketId> = new.iter().map(|it| it.packet_id).collect();
        let bound: HashSet<Delivery> = new.iter().map(Inflight::delivery).collect();
        // The list has all deliveries since the last progress report. Most are older than the new ones, and need no lookup.
        let oldest = new.iter().map(|it| it.position).min().unwrap_or_default();
        let is_bound = |it: &Inflight| it.position >= oldest && bound.contains(&it.delivery());
        let session = self.table.at_mut(number);
        debug_assert!(
            session.is_persistent,
            "only a persistent session stores deliveries"
        );
        let mut inflight = session.take_inflight();
        // A reused identifier was free, so its earlier message is done and must not be redelivered with another one.
        let is_replaced = |it: &Inflight| {
            it.stage != Stage::Done && reused.contains(&it.packet_id) && !is_bound(it)
        };
        // A message is done only with the last of its copies.
        let is_copy = |it: &&Inflight| it.copy != 0 && it.share.is_none();
        let open_copies = inflight.iter().filter(|it| is_copy(it) && !is_replaced(it));
        let open_copies = open_copies.chain(new.iter().filter(is_copy));
        let has_open_copy: HashSet<_> = open_copies.map(|it| (it.partition, it.position)).collect();
        let replaced = inflight.iter_mut().filter(|it| is_replaced(it));
        let mut done = Vec::new();
        for it in replaced {
            if it.share.is_some() {
                // Its share group may not have recorded that yet.
                it.stage = Stage::Done;
            } else if it.partition == NOWHERE && self.version >= Version::UNLOGGED_DELIVERIES {
                // Its position is used again, and no log has it.
            } else if !has_open_copy.contains(&(it.partition, it.position)) {
                done.push(Cursor {
                    partition: it.partition,
                    floor: Position::START,
                    done: vec![it.position],
                });
            }
        }
        if !done.is_empty() {
            let mut own = session.cursors.to_vec();
            cursors::merge(&mut own, &done);
            self.entries_cut += cursors::truncate(&mut own);
            session.cursors = own.into();
        }
        inflight.retain(|it| {
            if it.stage == Stage::Done {
                return true;
            }
            !reused.contains(&it.packet_id)
                // If the message is bound to a new identifier, it was never sent with the old one.
                && !is_bound(it)
                && !cursors::is_over(&cursors, it)
        });
        inflight.extend_from_slice(new);
        session.set_inflight(inflight);
        self.note_inflight(number);
    }

    pub(in super::super) fn received(
        &mut self,
        client: &ClientId,
        epoch: Epoch,
        packet_ids: &[PacketId],
        changed: &mut Changed,
    ) -> Result<(), Superseded> {
        let number = self.table.find_attached(client, epoch)?;
        let session = self.table.at_mut(number);
        let Some(rare) = &mut session.rare else {
            return Ok(());
        };
        changed.insert(key(&client.0));
        let packet_ids: HashSet<PacketId> = packet_ids.iter().copied().collect();
        for inflight in &mut rare.inflight {
            if inflight.qos == QoS::ExactlyOnce
                && inflight.stage == Stage::Published
                && packet_ids.contains(&inflight.packet_id)
            {
                inflight.stage = Stage::Released;
            }
        }
        Ok(())
    }

    /// Removes the shared deliveries that their groups have recorded as done.
    pub(in super::super) fn settle(
        &mut self,
        client: &ClientId,
        epoch: Epoch,
        deliveries: &[(PartitionId, JoinId, Position)],
        changed: &mut Changed,
    ) {
        let Ok(number) = self.table.find_attached(client, epoch) else {
            return;
        };
        changed.insert(key(&client.0));
        let settled: HashSet<_> = deliveries
            .iter()
            .map(|(partition, join_id, position)| (*partition, *position, Some(*join_id)))
            .collect();
        let session = self.table.at_mut(number);
        let mut inflight = session.take_inflight();
        inflight.retain(|it| !settled.contains(&(it.partition, it.position, it.share)));
        session.set_inflight(inflight);
        self.note_inflight(number);
    }

    /// Updates the index of sessions with messages in flight.
    pub(super) fn note_inflight(&mut self, number: u32) {
        if self.table.at(number).inflight().is_empty() {
            self.inflight.remove(&number);
        } else {
            self.inflight.insert(number);
        }
    }
}

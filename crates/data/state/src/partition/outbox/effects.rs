//! Turns the effects that a command has on other partitions into outbox batches.

use crate::Record;
use crate::partition::PartitionState;
use crate::partition::sessions::Effect;

impl PartitionState {
    /// Moves the effects of the entry `index` into the outbox and the pending events, and seals the outbox's batches.
    pub(crate) fn send_effects(&mut self, index: u64) {
        for effect in self.sessions.effects.take() {
            match effect {
                Effect::Publish(record) => self.outbox.send_encoded(&record, &mut self.changed),
                Effect::Release { client, session } => {
                    let release = Record::Release {
                        client,
                        session,
                        packet_id: None,
                    };
                    self.outbox.send(&release, &mut self.changed);
                }
                Effect::Disowned(owner) => self
                    .membership_handler()
                    .send_sessions(&owner, false, index),
                Effect::Presence { client, event } => {
                    self.events.note(client, event, &mut self.changed);
                }
                Effect::Waits { client, user } => {
                    self.events.note_waiting(client, user, &mut self.changed);
                }
            }
        }
        self.outbox.seal(&mut self.changed);
        self.sessions.settle_memory();
    }
}

//! The marks of the partitions that have lost their majority. Since data format 9; see ADR 92.
//!
//! ```text
//!   available ──MarkUnavailable──► marked ──LiftUnavailable──► drained ──LiftUnavailable──► available
//! ```

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ControlAnswer, ControlState, MemberState, refused, rows};
use crate::{Incarnation, NodeId, PartitionId};

/// The mark of an unavailable partition, to which no node submits new requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageMark {
    /// The log index of the command that has set or drained it. A late command for an earlier step
    /// or an earlier outage names another index.
    pub index: u64,
    /// Whether the partition has answered all batches from before the mark, so that the outboxes may
    /// send to it.
    pub is_drained: bool,
}

impl ControlState {
    /// The partitions that are marked as unavailable.
    pub const fn unavailable(&self) -> &BTreeMap<PartitionId, OutageMark> {
        &self.unavailable
    }

    pub(super) fn mark_unavailable(
        &mut self,
        index: u64,
        partitions: &[PartitionId],
    ) -> ControlAnswer {
        for partition in partitions {
            if self.placement.contains_key(partition) && !self.founders.contains_key(partition) {
                let mark = OutageMark {
                    index,
                    is_drained: false,
                };
                self.unavailable.entry(*partition).or_insert(mark);
                self.changed.insert(rows::outage_key(*partition));
            }
        }
        ControlAnswer::Done
    }

    pub(super) fn lift_unavailable(
        &mut self,
        index: u64,
        marks: &[(PartitionId, u64)],
        confirmed: &[(NodeId, Incarnation)],
    ) -> ControlAnswer {
        let up = self.members.values();
        let mut up = up.filter(|it| it.state == MemberState::Up);
        if up.any(|it| !confirmed.contains(&(it.id, it.incarnation))) {
            return refused("a member has started since the others confirmed the marks");
        }
        for (partition, lifted) in marks {
            let mark = self.unavailable.get_mut(partition);
            let Some(mark) = mark.filter(|it| it.index == *lifted) else {
                continue;
            };
            if mark.is_drained {
                self.unavailable.remove(partition);
            } else {
                mark.index = index;
                mark.is_drained = true;
            }
            self.changed.insert(rows::outage_key(*partition));
        }
        ControlAnswer::Done
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::{ControlCommand, Member, Settings};
    use crate::{ClusterId, StateMachine as _, Version};

    const FOUNDED: PartitionId = PartitionId(0);
    const FOUNDING: PartitionId = PartitionId(1);

    fn incarnation(counter: u64) -> Incarnation {
        Incarnation { counter, nonce: 0 }
    }

    /// A cluster of one member, whose founded partition was marked at index 10.
    fn marked() -> ControlState {
        let member = Member {
            id: NodeId(1),
            incarnation: incarnation(2),
            name: String::new(),
            cluster_addr: String::new(),
            http_addr: String::new(),
            mqtt_addr: String::new(),
            state: MemberState::Up,
        };
        let place = |partition| ControlCommand::SetReplicas {
            partition,
            replicas: vec![NodeId(1)],
        };
        let commands = [
            ControlCommand::Form {
                cluster: ClusterId(1),
                settings: Settings::default(),
                members: vec![member],
                version: Version::NEWEST,
            },
            place(FOUNDED),
            place(FOUNDING),
            ControlCommand::MarkFounded {
                partitions: vec![FOUNDED],
            },
            ControlCommand::MarkUnavailable {
                partitions: vec![FOUNDED, FOUNDING, PartitionId(2)],
            },
        ];
        let mut state = ControlState::default();
        for (index, command) in (6..).zip(commands) {
            assert_eq!(state.apply(index, &command.encode()), ControlAnswer::Done);
        }
        state
    }

    fn lift(state: &mut ControlState, index: u64, lifted: u64, counter: u64) -> Vec<(u64, bool)> {
        let command = ControlCommand::LiftUnavailable {
            marks: vec![(FOUNDED, lifted)],
            confirmed: vec![(NodeId(1), incarnation(counter))],
        };
        state.apply(index, &command.encode());
        let marks = state.unavailable().values();
        marks.map(|it| (it.index, it.is_drained)).collect()
    }

    #[test]
    fn a_mark_is_lifted_in_two_steps_which_every_incarnation_has_confirmed() {
        let mut state = marked();
        assert_eq!(lift(&mut state, 11, 10, 1), [(10, false)], "it restarted");
        assert_eq!(lift(&mut state, 12, 9, 2), [(10, false)], "an older mark");
        assert_eq!(lift(&mut state, 13, 10, 2), [(13, true)]);
        assert_eq!(lift(&mut state, 14, 10, 2), [(13, true)], "a duplicate");
        assert_eq!(lift(&mut state, 15, 13, 2), []);
    }

    #[test]
    fn a_mark_survives_a_restart_but_no_restore() {
        let (state, mut loaded) = (marked(), ControlState::default());
        for row in state.rows() {
            assert_eq!(loaded.load(row), Ok(()));
        }
        assert_eq!(Vec::from_iter(loaded.unavailable().keys()), [&FOUNDED]);
        assert_eq!(loaded.unavailable(), state.unavailable());
        loaded.restore(NodeId(2), 0);
        assert!(loaded.unavailable().is_empty());
    }
}

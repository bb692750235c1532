//! Merges the stored session with the progress that the previous node handed over.
//!
//! Progress is recorded only once a second. Without the handover, messages that the client has acknowledged since would be redelivered.

use std::collections::HashSet;

use magpie_codec::QoS;
use magpie_state::partition::StoredSession;
use magpie_state::{Inflight, NOWHERE, SessionProgress, Stage};

/// Updates `session` to the state in which the previous connection left it. `progress` must come from the attachment directly before the
/// current one, so that nothing else has changed the session since.
pub(super) fn merge(session: &mut StoredSession, progress: SessionProgress) {
    session.merge_cursors(&progress.cursors);
    // Start from the handover, because only it has the order of sending. A delivery that is only in the stored session may have been bound
    // just before the takeover: it was not sent, but keeps its Packet Identifier.
    let recorded = std::mem::replace(&mut session.inflight, progress.inflight);
    // The copies of a message are bound together. So if the handover has one of them, it has all that are still open.
    let message_of = |it: &Inflight| (it.partition, it.position, it.share);
    let handed_over: HashSet<_> = session.inflight.iter().map(message_of).collect();
    let mut released = Vec::new();
    for bound in recorded {
        let is_known = session
            .inflight
            .iter_mut()
            .find(|it| it.delivery() == bound.delivery());
        match is_known {
            Some(known) if bound.stage == Stage::Released && known.stage == Stage::Published => {
                known.stage = Stage::Released;
                released.push(bound.delivery());
            }
            Some(_) => {}
            None => {
                // The handover lists every open delivery of QoS 1. Any other was recorded by an UNSUBSCRIBE and has been acknowledged
                // since. A direct message that it lacks is done, or was never sent.
                let is_done = bound.qos == QoS::AtLeastOnce || bound.partition == NOWHERE
                    || handed_over.contains(&message_of(&bound))
                    // Cursors do not cover the deliveries of share groups.
                    || bound.share.is_none()
                        && session.cursors.iter().any(|cursor| {
                            cursor.partition == bound.partition && cursor.is_done(bound.position)
                        });
                let is_reused = session
                    .inflight
                    .iter()
                    .any(|it| it.packet_id == bound.packet_id && it.stage != Stage::Done);
                if !is_done && (!is_reused || bound.stage == Stage::Done) {
                    session.inflight.push(bound);
                }
            }
        }
    }
    // [MQTT-4.6.0-4]: PUBRELs are sent in the order of the PUBRECs. Releases that only the stored session has are the latest.
    session.inflight.sort_by_key(|it| match it.stage {
        Stage::Released if !released.contains(&it.delivery()) => 0,
        Stage::Released => 1,
        Stage::Published => 2,
        Stage::Done => 3,
    });
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use magpie_codec::{PacketId, QoS};
    use magpie_state::{Cursor, Epoch, PartitionId, Position};

    use super::*;

    fn inflight(number: u16, index: u64, stage: Stage) -> Inflight {
        Inflight {
            packet_id: PacketId::new(number).unwrap(),
            partition: PartitionId(0),
            position: Position::at(index, 0),
            qos: QoS::ExactlyOnce,
            stage,
            share: None,
            copy: 0,
        }
    }

    fn stored(inflight: Vec<Inflight>) -> StoredSession {
        StoredSession {
            is_restored: false,
            inflight,
            session: Epoch(1),
            attached: None,
            session_expiry_s: 60,
            subscriptions: Vec::new(),
            earlier: Vec::new(),
            cursors: Vec::new(),
            lost: 0,
            has_loss: false,
            replays: magpie_state::StoredReplays::default(),
            last_seen_ms: None,
            owner: None,
        }
    }

    #[test]
    fn what_was_bound_in_the_last_moment_keeps_its_identifier() {
        let mut session = stored(vec![
            inflight(1, 10, Stage::Released),
            inflight(2, 11, Stage::Published),
            inflight(3, 12, Stage::Published),
            inflight(5, 9, Stage::Published),
        ]);
        let progress = SessionProgress {
            cursors: vec![Cursor {
                partition: PartitionId(0),
                floor: Position::at(9, 0),
                done: vec![Position::at(12, 0)],
            }],
            inflight: vec![
                inflight(4, 13, Stage::Published),
                inflight(1, 10, Stage::Published),
            ],
        };
        merge(&mut session, progress);
        let expected = [
            inflight(1, 10, Stage::Released),
            inflight(4, 13, Stage::Published),
            inflight(2, 11, Stage::Published),
        ];
        assert_eq!(session.inflight, expected);
    }

    #[test]
    fn a_finished_copy_does_not_come_back() {
        let copy = |number, copy| Inflight {
            copy,
            ..inflight(number, 10, Stage::Published)
        };
        let mut session = stored(vec![copy(1, 9), copy(2, 18)]);
        let progress = SessionProgress {
            cursors: Vec::new(),
            inflight: vec![copy(2, 18)],
        };
        merge(&mut session, progress);
        assert_eq!(session.inflight, [copy(2, 18)]);
    }

    /// The second PUBREC is stored, but the connection that asked for it was taken over before it knew.
    #[test]
    fn releases_keep_the_order_of_the_pubrecs() {
        let (first, second) = (
            inflight(1, 10, Stage::Released),
            inflight(2, 11, Stage::Released),
        );
        let mut session = stored(vec![first, second]);
        let progress = SessionProgress {
            cursors: Vec::new(),
            // What is released stands behind what is not, in the order of the releases.
            inflight: vec![inflight(2, 11, Stage::Published), first],
        };
        merge(&mut session, progress);
        assert_eq!(session.inflight, [first, second]);
    }
}

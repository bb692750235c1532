//! The counts of failures, and dead letters.

use super::in_order::{before, join_in_order};
use super::*;
use crate::{FailedMessage, FailureLimits, ShareFailure, ShareFault};

const REFUSED: ShareFault = ShareFault::Refused(0x80);

/// A report of connection 1 about a message of 100 bytes, with a budget of 90,000.
fn failure(fault: ShareFault, join_id: JoinId, position: Position, failures: u8) -> ShareFailure {
    ShareFailure {
        member: 1,
        account: 0,
        fault,
        at_ms: 7,
        limits: FailureLimits {
            attempts_max: 5,
            dead_letter_bytes: 90_000,
        },
        messages: vec![FailedMessage {
            join_id,
            position,
            failures,
            bytes: 100,
            expires_ms: None,
        }],
    }
}

impl Replica {
    fn with_member() -> (Self, JoinId) {
        let mut replica = Self::configured();
        replica.send(A1, &[join(1, QoS::ExactlyOnce, Some(session("a", 1, 1)))]);
        let member = replica.join_id(0);
        (replica, member)
    }

    fn assign_new(&mut self, member: JoinId) -> Position {
        let position = self.publish();
        self.assign(&[(position, member, QoS::AtLeastOnce)]);
        position
    }

    fn report(&mut self, failure: ShareFailure) {
        self.send(A1, &[Record::ShareFailed(Box::new(failure))]);
    }

    /// Also checks that a reloaded replica agrees.
    fn letters(&self) -> Vec<Position> {
        let of = |state: &PartitionState| {
            let letters = state
                .share_groups()
                .dead_letters(&filter(SHARED))
                .into_iter();
            Vec::from_iter(
                letters
                    .flat_map(|it| it.after(Position::START))
                    .map(|it| it.0),
            )
        };
        let loaded = self.reloaded();
        assert_eq!(of(&loaded), of(&self.state));
        assert_eq!(loaded.memory(), self.state.memory());
        of(&self.state)
    }

    fn take(&mut self, positions: &[Position], is_retry: bool) {
        let filter = filter(SHARED);
        let positions = positions.to_vec();
        let command = if is_retry {
            LetterCommand::Retry { filter, positions }
        } else {
            LetterCommand::Drop { filter, positions }
        };
        self.apply(&PartitionCommand::Letters(Box::new(command)));
    }
}

#[test]
fn only_the_connection_that_has_a_message_counts_and_a_repeated_report_changes_nothing() {
    let (mut replica, member) = Replica::with_member();
    let job = replica.assign_new(member);
    let report = failure(ShareFault::Closed, member, job, 4);
    replica.report(ShareFailure {
        member: 2,
        ..report.clone()
    });
    assert_eq!(replica.group().failures_of(job), 0);
    replica.report(report.clone());
    replica.report(report);
    let reloaded = replica.reloaded();
    assert_eq!(
        reloaded.share_groups().assigned_to(A1, 0, 9).0[0].failures,
        4
    );
    assert_eq!(replica.letters(), []);
    replica.send(A1, &[done(member, &[job])]);
    assert_eq!(replica.groups().with_failures().count(), 0);
}

#[test]
fn a_dead_letter_outlives_its_group_and_is_retried_at_qos_1_without_its_count() {
    let (mut replica, member) = Replica::with_member();
    let job = replica.assign_new(member);
    replica.report(failure(ShareFault::Closed, member, job, 5));
    assert_eq!(replica.assigned(A1), []);
    replica.send(A1, &[leave(1, Some(session("a", 1, 1)), None)]);
    replica.take(&[job], true);
    assert_eq!(replica.letters(), [job], "a retry needs a group");
    let restarted = replica.reloaded();
    assert!(
        restarted.share_groups().generation() > 0,
        "retention asks for it"
    );
    assert_eq!(Vec::from_iter(restarted.share_groups().held()), [job]);

    replica.send(A1, &[join(1, QoS::ExactlyOnce, None)]);
    replica.take(&[job, job], true);
    assert_eq!(
        Vec::from_iter(replica.group().returned()),
        [(job, QoS::AtLeastOnce)]
    );
    assert_eq!(replica.group().failures_of(job), 0);
    assert_eq!(replica.letters(), []);
}

#[test]
fn a_group_whose_members_fail_on_everything_stops_counting_until_a_completion() {
    let (mut replica, member) = Replica::with_member();
    let mut last = Position::START;
    for _ in 0..=LETTERS_IN_A_ROW_MAX {
        last = replica.assign_new(member);
        replica.report(failure(ShareFault::Closed, member, last, 5));
    }
    assert_eq!(replica.letters().len(), usize::from(LETTERS_IN_A_ROW_MAX));
    assert!(
        replica
            .reloaded()
            .share_groups()
            .iter()
            .all(ShareGroup::has_stopped_counting)
    );
    let good = replica.assign_new(member);
    replica.send(A1, &[done(member, &[good])]);
    replica.report(failure(ShareFault::Closed, member, last, 5));
    assert_eq!(replica.letters().last(), Some(&last));
}

#[test]
fn refusals_and_the_heaviest_account_leave_space_for_others() {
    let (mut replica, member) = Replica::with_member();
    let mut fail = |fault, account| {
        let job = replica.assign_new(member);
        let mut report = ShareFailure {
            account,
            ..failure(fault, member, job, 5)
        };
        report.messages[0].bytes = 10_000;
        replica.report(report);
        (replica.letters().len(), replica.group().open_count())
    };
    for count in [1, 2, 3, 4, 4] {
        assert_eq!(
            fail(REFUSED, 0),
            (count, 0),
            "a refused message is never sent again"
        );
    }
    for count in 5..=8 {
        assert_eq!(fail(ShareFault::Closed, 0), (count, 0));
    }
    assert_eq!(fail(ShareFault::Closed, 0), (8, 1), "it keeps circulating");
    let job = replica.assign_new(member);
    replica.report(ShareFailure {
        account: 1,
        ..failure(REFUSED, member, job, 1)
    });
    assert_eq!(replica.letters().len(), 9);
    replica.take(&replica.letters(), false);
    assert_eq!(replica.letters(), []);
}

#[test]
fn a_dead_letter_blocks_its_topic_in_an_ordered_group() {
    for is_retry in [true, false] {
        let mut replica = Replica::configured();
        replica.send(A1, &[join_in_order(1, QoS::AtLeastOnce, None)]);
        let member = replica.join_id(0);
        let [first, poison, later] = [(); 3].map(|()| replica.publish());
        replica.of_topic(0, later, "chat/42", member, &[first, poison, later], None);
        replica.report(failure(ShareFault::Closed, member, poison, 5));
        assert_eq!(
            replica.letters(),
            [],
            "an earlier message would wait behind it"
        );
        replica.send(A1, &[done(member, &[first])]);
        replica.report(failure(ShareFault::Closed, member, poison, 5));
        assert_eq!(
            (replica.letters(), replica.assigned(A1)),
            (vec![poison], Vec::new())
        );
        replica.state = replica.reloaded();
        assert_eq!(replica.behind(), Some(poison));
        assert_eq!(
            replica.group().behind_of(None).count(),
            0,
            "no member may take the topic"
        );

        replica.take(&[poison], is_retry);
        let after = if is_retry { before(poison) } else { poison };
        assert_eq!(
            Vec::from_iter(replica.group().behind_of(None).map(|it| it.0)),
            [after]
        );
        assert_eq!(
            (replica.letters(), replica.returned()),
            (Vec::new(), Vec::new())
        );
    }
}

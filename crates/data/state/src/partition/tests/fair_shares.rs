//! One user fills each shared limit, and the others are not refused.

use magpie_codec::{Amendment, AmendmentKind};

use super::super::archive::history_quota::DAY_MS;
use super::super::limits::heavy_users::HeavyUsers;
use super::*;
use crate::wire::{Wire as _, read_whole};
use crate::{
    Condition, Erasure, HistoryRule, HistoryRules, Permit, PublishKey, ScheduleLimits,
    ScheduleRecord, ScheduleSize,
};

const UNLIMITED: ScheduleSize = ScheduleSize {
    messages: u64::MAX,
    bytes: u64::MAX,
};

/// A message whose record has `bytes` bytes. An empty `user` is anonymous.
fn from(user: &'static str, to: &str, bytes: usize) -> Publish {
    let mut publish = message("x", "phone", Epoch(1));
    let message = Arc::make_mut(&mut publish.message);
    message.topic = to.try_into().unwrap();
    message.sender = (!user.is_empty()).then(|| Text::from_static(user));
    let payload = vec![0; bytes + 1 - publish.to_row().len()];
    Arc::make_mut(&mut publish.message).payload = payload.into();
    publish
}

fn keyed(user: &'static str, key: &str) -> Record {
    let mut publish = from(user, "chat/1", 100);
    publish.key = Some(PublishKey::new(
        &publish.client,
        key,
        false,
        &publish.message,
    ));
    Record::Publish(publish)
}

fn retained(user: &'static str, to: &str) -> Record {
    Record::Publish(Publish {
        retain: true,
        ..from(user, to, 100)
    })
}

fn scheduled(publish: Publish, all: ScheduleSize) -> Record {
    let limits = ScheduleLimits {
        all,
        user: UNLIMITED,
    };
    ScheduleRecord::Add {
        due_ms: 9,
        permit: Permit::Client,
        limits,
        publish,
    }
    .into()
}

fn session(user: &'static str, id: &str) -> Record {
    Record::Attach {
        client: ClientId(id.try_into().unwrap()),
        clean_start: true,
        session_expiry_s: 60,
        will: None,
        owner: (!user.is_empty()).then(|| Text::from_static(user)),
        replaces_foreign: false,
        replaces: None,
    }
}

fn limited(version: Version, set: fn(&mut PartitionLimits)) -> Replica {
    let mut replica = Replica::of_version(version);
    let mut limits = PartitionLimits::default();
    set(&mut limits);
    replica.apply(&PartitionCommand::SetLimits(limits));
    replica
}

fn set_quota(replica: &mut Replica, user_bytes_per_day: u64) {
    let rule = HistoryRule {
        id: 1,
        filter: filter("chat/+"),
        retention_s: 60,
        bytes_max: 1 << 20,
        created_ms: 0,
        edit_within_s: 60,
        announces_erasures: false,
        has_chats: false,
        stores_qos0: false,
        user_bytes_per_day,
        restrictions: crate::Restrictions::default(),
    };
    set_rules(replica, vec![rule]);
}

fn set_rules(replica: &mut Replica, rules: Vec<HistoryRule>) {
    let rules = HistoryRules {
        revision: replica.index,
        rules,
    };
    replica.apply(&PartitionCommand::History(HistoryCommand::Rules(rules)));
}

fn accepts(replica: &mut Replica, record: Record) -> bool {
    replica.send(A1, &[record]).skipped().is_empty()
}

fn stores(replica: &mut Replica, publish: Publish) -> bool {
    accepts(replica, Record::Publish(publish))
}

fn top(state: &PartitionState, limit: SharedLimit) -> String {
    let users = state.heaviest(limit, 2).into_iter();
    Vec::from_iter(users.map(|it| format!("{}={}", it.user, it.amount))).join(" ")
}

/// The limit must have space for eight records, of 100 bytes each.
fn check_reserve(
    limit: SharedLimit,
    set: fn(&mut PartitionLimits),
    record: fn(&'static str, &str) -> Record,
) {
    let take_turns = |replica: &mut Replica, heavy| {
        [heavy, "ann", "ben", "cat"].map(|user| {
            let is_accepted = |it: &u32| accepts(replica, record(user, &format!("{user}{it}")));
            (0..10).filter(is_accepted).count()
        })
    };
    for heavy in ["eve", ""] {
        assert_eq!(
            take_turns(&mut limited(Version(6), set), heavy),
            [8, 0, 0, 0]
        );
        let mut replica = limited(Version::FAIR_SHARES, set);
        assert_eq!(take_turns(&mut replica, heavy), [8, 4, 4, 0], "{limit:?}");
        let unit = if limit.counts_bytes() { 100 } else { 1 };
        assert_eq!(
            top(&replica.state, limit),
            format!("{heavy}={} ann={}", 8 * unit, 4 * unit)
        );
    }
}

#[test]
fn light_users_have_a_bounded_reserve_at_each_limit() {
    check_reserve(SharedLimit::Keys, |it| it.keys_max = 8, keyed);
    check_reserve(SharedLimit::Sessions, |it| it.sessions_max = 8, session);
    check_reserve(SharedLimit::Retained, |it| it.retained_max = 8, retained);
    check_reserve(
        SharedLimit::RetainedBytes,
        |it| it.retained_bytes_max = 800,
        retained,
    );
    check_reserve(
        SharedLimit::Scheduled,
        |_| (),
        |user, to| {
            scheduled(
                from(user, to, 100),
                ScheduleSize {
                    messages: 8,
                    ..UNLIMITED
                },
            )
        },
    );
    check_reserve(
        SharedLimit::ScheduledBytes,
        |_| (),
        |user, to| {
            scheduled(
                from(user, to, 100),
                ScheduleSize {
                    bytes: 800,
                    ..UNLIMITED
                },
            )
        },
    );
}

#[test]
fn the_reserve_ends_with_the_heavy_users_rows() {
    let mut replica = limited(Version::FAIR_SHARES, |it| it.retained_max = 2);
    for (user, to) in [("eve", "a"), ("eve", "b"), ("ann", "a"), ("ben", "b")] {
        assert!(accepts(&mut replica, retained(user, to)));
    }
    assert_eq!(top(&replica.state, SharedLimit::Retained), "ann=1 ben=1");
    assert!(!accepts(&mut replica, retained("cat", "c")));
}

#[test]
fn a_full_outbox_holds_back_only_the_user_who_filled_it() {
    for (version, is_fair) in [(Version(6), false), (Version::FAIR_SHARES, true)] {
        let mut replica = limited(version, |it| it.outbox_bytes_max = 1000);
        let mut connect =
            |user, will| replica.try_connect_as(A1, user, false, 60, Some(will), Some(user));
        // Each takeover publishes the will of the connection before it.
        let eve = Vec::from_iter((0..9).map_while(|_| connect("eve", will(&[0; 400], 0))));
        assert_eq!(eve.len(), 4);
        connect("ann", will(b"ann", 0)).unwrap();
        assert_eq!(connect("ann", will(b"ann", 0)).is_some(), is_fair);
        let ben = connect("ben", will(b"ben", 1)).unwrap();
        replica.send(
            A1,
            &[
                detach("eve", eve[3].epoch, false),
                detach("ben", ben.epoch, false),
            ],
        );
        replica.pass_s(3);
        let others: &[&str] = if is_fair { &["ann", "ben"] } else { &[] };
        assert_eq!(replica.wills()[3..], *others);
        assert_eq!(
            top(&replica.state, SharedLimit::OutboxBytes).starts_with("eve="),
            is_fair
        );

        for (target, upto) in replica.state.outbox().ends() {
            replica.apply(&PartitionCommand::OutboxDone { target, upto });
        }
        assert_eq!(top(&replica.state, SharedLimit::OutboxBytes), "");
        replica.pass_s(1);
        assert_eq!(replica.wills()[0].len(), 400, "the deferred will");
    }
}

#[test]
fn the_quota_counts_every_way_into_history() {
    let mut replica = Replica::configured();
    set_quota(&mut replica, 1000);
    let plain = |bytes| from("eve", "chat/1", bytes);
    let amending = |kind, bytes| {
        let mut publish = plain(bytes);
        publish.condition = Some(Condition::Verified(Position(1)));
        let properties = &mut Arc::make_mut(&mut publish.message).properties;
        properties.get_or_insert_default().amendment = Some(Amendment { kind, original: 1 });
        publish
    };
    let mut padded = plain(50);
    let properties = &mut Arc::make_mut(&mut padded.message).properties;
    properties.get_or_insert_default().correlation_data = Some(vec![0; 100].into());
    let ways = [
        (A1, Record::Publish(plain(160))),
        (A1, Record::Publish(padded)),
        (A1, Record::Publish(amending(AmendmentKind::Edit, 140))),
        (NodeIncarnation::outbox(THERE), Record::Publish(plain(160))),
        (A1, scheduled(plain(120), UNLIMITED)),
    ];
    assert!(accepts(&mut replica, keyed("eve", "first")));
    for (stream, record) in ways.clone() {
        assert!(replica.send(stream, &[record]).is_empty());
    }
    let condition = Some(Condition::Scheduled(Position::at(replica.index, 0)));
    for (stream, record) in ways {
        assert_eq!(
            replica.send(stream, &[record]).rejected,
            [(0, Rejection::HistoryQuota)]
        );
        assert_eq!(replica.state.skip(replica.index), Skip::Records(&[0]));
    }
    assert!(!stores(&mut replica, amending(AmendmentKind::Delete, 400)));

    assert_eq!(replica.send(A1, &[keyed("eve", "first")]).duplicates, [0]);
    for publish in [
        Publish {
            condition,
            ..plain(120)
        },
        Publish {
            client: client(""),
            ..amending(AmendmentKind::Edit, 400)
        },
        amending(AmendmentKind::Delete, 200),
        Publish {
            is_exempt: true,
            ..plain(2000)
        },
        from("eve", "other", 2000),
        from("", "chat/1", 2000),
        from("ann", "chat/1", 1000),
    ] {
        assert!(stores(&mut replica, publish.clone()), "{publish:?}");
    }
}

#[test]
fn a_will_beyond_the_quota_still_replaces_the_retained_message() {
    let mut replica = Replica::of_version(Version::RETAINED_AT_LIMITS);
    set_quota(&mut replica, 1000);
    let status = |bytes| Publish {
        retain: true,
        ..from("eve", "chat/1", bytes)
    };
    assert!(stores(&mut replica, status(900)));
    assert!(!stores(&mut replica, status(101)));
    let will = [Record::Publish(status(200))];
    let outcome = replica.send(NodeIncarnation::outbox(THERE), &will);
    assert_eq!(outcome.rejected, [(0, Rejection::HistoryQuota)]);
    let found = replica.state.retained().matching(&filter("#"), None, 1);
    assert_eq!(found[0].publish.message, status(200).message);
}

#[test]
fn a_quota_starts_empty_and_is_renewed_each_day() {
    let mut replica = Replica::of_version(Version::HISTORY_QUOTA);
    let large = || from("eve", "chat/1", 2000);
    set_quota(&mut replica, 0);
    assert!(stores(&mut replica, large()));
    assert_eq!(top(&replica.state, SharedLimit::HistoryBytes), "eve=2000");
    assert!(!replica.state.has_timers());
    set_quota(&mut replica, 2000);
    assert!(stores(&mut replica, large()));
    set_quota(&mut replica, 3000);
    assert!(replica.state.has_timers());

    let clock = (DAY_MS - 1001).to_row();
    replica.state.sessions.timers.load(clock.into()).unwrap();
    replica.pass_s(1);
    assert!(!stores(&mut replica, large()));
    replica.pass_s(1);
    assert!(!replica.state.has_timers());
    assert!(stores(&mut replica, large()));
    set_rules(&mut replica, Vec::new());
    assert_eq!(top(&replica.state, SharedLimit::HistoryBytes), "");
}

#[test]
fn a_restore_keeps_the_amounts_and_an_erasure_removes_the_name() {
    let mut replica = limited(Version::FAIR_SHARES, |it| it.keys_max = 2);
    set_quota(&mut replica, 1000);
    replica.send(A1, &[keyed("greedy", "1"), keyed("greedy", "2")]);
    let mut restored = [replica.reloaded(), PartitionState::default()];
    Restore {
        index: 100,
        resume_sessions: true,
    }
    .apply(&mut restored);
    assert_eq!(top(&restored[0], SharedLimit::Keys), "greedy=2");
    assert_eq!(top(&restored[0], SharedLimit::HistoryBytes), "greedy=250");

    let mut backup = replica.reloaded();
    let end = Position::end_of(replica.index);
    let erasure = Erasure::Sender(Text::from_static("greedy"));
    replica.send(A1, &[Record::Erase { erasure, at_ms: 7 }]);
    let mut known = KnownErasures::default();
    known.insert_from(&replica.state);
    known.apply(&mut backup, end, &[], 8);
    for limit in SharedLimit::ALL {
        assert_eq!([top(&replica.state, limit), top(&backup, limit)], ["", ""]);
    }
    assert!(
        accepts(&mut replica, keyed("ann", "3")),
        "the reserve stays"
    );
}

#[test]
fn a_table_of_heavy_users_is_bounded_and_never_counts_too_much() {
    let mut table = HeavyUsers::default();
    let mut twin = HeavyUsers::default();
    let mut exact = HashMap::<_, u64>::new();
    for step in 0..20_000u64 {
        let user = if step % 20 == 0 { 0 } else { step % 3001 }.to_le_bytes();
        let more = 1 + step % 97;
        table.add(&user, more);
        twin.add(&user, more);
        *exact.entry(user).or_default() += more;
        if step % 1000 == 0 {
            twin = read_whole(twin.to_row().into(), "row").unwrap();
        }
    }
    assert_eq!(table.to_row(), twin.to_row());
    assert!(table.iter().count() < 512);
    let error_max = exact.values().sum::<u64>() / 256;
    for (user, amount) in exact {
        assert!((amount.saturating_sub(error_max)..=amount).contains(&table.of(&user)));
    }
}

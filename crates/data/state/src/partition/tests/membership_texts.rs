//! The texts of a membership, and conditional changes.

use proptest::prelude::*;

use super::*;
use crate::{
    KeptOptions, MembershipChange, MembershipCondition, MembershipLimits, MembershipOptions,
    MembershipRequest, MembershipStart, MembershipTexts, TextChange, TopicMembership,
    TopicMembershipRecord, VisibleHistory,
};

const CHATS: usize = 12;
const PLAIN: MembershipOptions = MembershipOptions {
    qos: QoS::AtLeastOnce,
    may_publish: false,
    history: VisibleHistory::Joined,
    receipts: false,
};

#[derive(Debug, Clone)]
enum Step {
    Put(MembershipOptions, MembershipCondition, TextChange),
    Private(TextChange),
    Leave,
}

/// The model of one membership.
type Stored = Option<(MembershipOptions, MembershipTexts)>;

fn replica() -> Replica {
    Replica::of_version(Version::MEMBERSHIP_TEXTS)
}

fn text(bytes: usize) -> TextChange {
    TextChange::parse(Some(&"x".repeat(bytes))).unwrap()
}

const fn put(data: TextChange) -> Step {
    Step::Put(PLAIN, MembershipCondition::Always, data)
}

fn record(replica: &Replica, user: &'static str, chat: usize, step: Step) -> Record {
    let user = Text::from_static(user);
    let chat = TopicFilter::try_from(format!("chat/{chat}")).unwrap();
    let (options, condition, data) = match step {
        Step::Put(options, condition, data) => (Some(options), condition, data),
        Step::Leave => (None, MembershipCondition::Always, TextChange::Keep),
        Step::Private(text) => {
            let record = TopicMembershipRecord::Private { user, chat, text };
            return Record::TopicMembership(Box::new(record));
        }
    };
    Record::TopicMembership(Box::new(TopicMembershipRecord::Request {
        request: MembershipRequest {
            change: MembershipChange {
                user,
                filter: chat,
                options,
            },
            condition,
            data,
        },
        start: MembershipStart {
            at_ms: 5,
            since: [(HERE, Position::START)].into(),
        },
        based_on: replica.index,
        limits: MembershipLimits {
            user_max: u64::MAX,
            partition_max: u64::MAX,
        },
        registered: Some(replica.index),
    }))
}

fn commit(replica: &mut Replica, user: &'static str, chat: usize, step: Step) -> Outcome {
    let record = record(replica, user, chat, step);
    replica.send(A1, &[record])
}

fn get(replica: &Replica, chat: usize) -> Option<TopicMembership> {
    let memberships = replica.state.memberships();
    memberships.get("ann", &format!("chat/{chat}"))
}

fn texts() -> impl Strategy<Value = TextChange> {
    let lengths = prop::sample::select(vec![0, 1, 511, 512]);
    prop_oneof![
        Just(TextChange::Keep),
        Just(TextChange::Clear),
        lengths.prop_map(text)
    ]
}

fn steps() -> impl Strategy<Value = Step> {
    let options =
        any::<[bool; 4]>().prop_map(|[qos, may_publish, all, receipts]| MembershipOptions {
            qos: if qos { QoS::ExactlyOnce } else { PLAIN.qos },
            may_publish,
            history: if all {
                VisibleHistory::All
            } else {
                PLAIN.history
            },
            receipts,
        });
    let present = any::<[bool; 4]>().prop_map(|[qos, may_publish, history, receipts]| {
        MembershipCondition::Present(KeptOptions {
            qos,
            may_publish,
            history,
            receipts,
        })
    });
    let conditions = prop_oneof![
        Just(MembershipCondition::Always),
        Just(MembershipCondition::Absent),
        present
    ];
    prop_oneof![
        4 => (options, conditions, texts()).prop_map(|(a, b, c)| Step::Put(a, b, c)),
        3 => texts().prop_map(Step::Private),
        1 => Just(Step::Leave),
    ]
}

fn expected(before: Stored, step: Step) -> Stored {
    let changed = |old, change| match change {
        TextChange::Keep => old,
        TextChange::Clear => None,
        TextChange::Set(new) => Some(new),
    };
    let (mut new, condition, data) = match step {
        Step::Put(new, condition, data) => (new, condition, data),
        Step::Leave => return None,
        Step::Private(change) => {
            let (options, mut texts) = before?;
            texts.private = changed(texts.private, change);
            return Some((options, texts));
        }
    };
    match (condition, &before) {
        (MembershipCondition::Absent, Some(_)) | (MembershipCondition::Present(_), None) => {
            return before;
        }
        (MembershipCondition::Present(kept), Some((old, _))) => {
            new.qos = [new.qos, old.qos][usize::from(kept.qos)];
            new.may_publish = [new.may_publish, old.may_publish][usize::from(kept.may_publish)];
            new.history = [new.history, old.history][usize::from(kept.history)];
            new.receipts = [new.receipts, old.receipts][usize::from(kept.receipts)];
        }
        _ => {}
    }
    let mut texts = before.map(|it| it.1).unwrap_or_default();
    texts.data = changed(texts.data, data);
    Some((new, texts))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// The replica also compares its rows and its estimate with those of a reloaded one.
    #[test]
    fn changes_follow_the_model_and_each_records_its_index(
        all in prop::collection::vec((0..CHATS, steps()), 1..80),
    ) {
        let mut replica = replica();
        let mut model: Vec<Stored> = vec![None; CHATS];
        for (chat, step) in all {
            let (before, stored_before) = (model[chat].clone(), get(&replica, chat));
            model[chat] = expected(before.clone(), step.clone());
            let is_refused = matches!(step, Step::Private(_)) && before.is_none();
            let outcome = commit(&mut replica, "ann", chat, step);
            let stored = get(&replica, chat);
            prop_assert_eq!(&stored.clone().map(|it| (it.options, it.texts)), &model[chat]);
            if model[chat] == before {
                prop_assert_eq!(stored, stored_before);
                let counts = [outcome.refused.len(), outcome.duplicates.len()];
                prop_assert_eq!(counts, [is_refused, !is_refused].map(usize::from));
            } else {
                prop_assert!(outcome.is_empty());
                prop_assert!(stored.is_none_or(|it| it.marker.changed_at == replica.index));
            }
        }
        let all = replica.state.memberships().of_user("ann", "", CHATS);
        let sent = TopicMembership::encode_list(&all);
        prop_assert_eq!(TopicMembership::decode_list(sent).unwrap(), all);
    }
}

/// A page has the same bytes in memory as in its row.
#[test]
fn a_membership_without_texts_takes_no_more_memory_than_in_data_format_7() {
    let mut replica = replica();
    let page_bytes = |replica: &Replica| {
        let rows = replica.state.rows().into_iter();
        let pages = rows.filter(|it| it.key[0] == table::MEMBERSHIP_PAGE);
        let bytes = pages.map(|it| it.value.unwrap().bytes().unwrap().len());
        (bytes.sum::<usize>(), replica.state.memory().memberships)
    };
    // The filter and two lengths; the flags, the time, one start, the marker and the last change.
    let plain = ("chat/0".len() + 2 + 7, 112 + 3 + 40 + 6 + 8);
    commit(&mut replica, "ann", 0, put(TextChange::Keep));
    assert_eq!(page_bytes(&replica), plain);
    commit(&mut replica, "ann", 0, put(text(500)));
    commit(&mut replica, "ann", 0, Step::Private(text(500)));
    let (bytes, estimate) = page_bytes(&replica);
    assert!(bytes > plain.0 + 1000 && estimate >= plain.1 + (bytes - plain.0) as u64);
    commit(&mut replica, "ann", 0, put(TextChange::Clear));
    commit(&mut replica, "ann", 0, Step::Private(TextChange::Clear));
    assert_eq!(page_bytes(&replica), plain);
}

#[test]
fn the_ceiling_stops_the_texts_of_a_heavy_user_but_not_those_of_a_light_one() {
    let mut replica = replica();
    commit(&mut replica, "ben", 0, put(TextChange::Keep));
    for chat in 0..60 {
        commit(&mut replica, "ann", chat, put(TextChange::Keep));
    }
    let share = MemoryShare::equal(replica.state.memory().total() + 20_000);
    replica.apply(&PartitionCommand::SetLimits(PartitionLimits {
        memory: Some(share),
        ..PartitionLimits::default()
    }));
    let mut accepts = |user, chat, step| match &commit(&mut replica, user, chat, step).rejected[..]
    {
        [] => true,
        [(0, Rejection::MemoryFull)] => false,
        other => panic!("{other:?}"),
    };
    let accepted = (0..60).take_while(|chat| accepts("ann", *chat, Step::Private(text(512))));
    assert!((30..40).contains(&accepted.count()));
    assert!(!accepts("ann", 0, put(text(512))));
    assert!(accepts("ben", 0, Step::Private(text(512))));
    assert!(accepts("ann", 0, Step::Private(text(100))));
    assert!(accepts("ann", 0, Step::Leave));
}

#[test]
fn private_texts_neither_delay_a_removal_nor_reach_the_outbox() {
    let mut replica = replica();
    commit(&mut replica, "ann", 0, put(text(9)));
    let upto = replica.state.memberships().revision();
    replica.apply(&PartitionCommand::ConfirmMemberships { upto });
    let (removal, outbox) = (record(&replica, "ann", 0, Step::Leave), replica.sent_out());
    commit(&mut replica, "ann", 0, Step::Private(text(9)));
    assert_eq!(replica.state.memberships().unconfirmed_users().len(), 0);
    assert_eq!(replica.sent_out(), outbox);
    assert!(!format!("{:?}", get(&replica, 0)).contains("xxx"));
    assert!(replica.send(A1, &[removal]).is_empty());
}

#[test]
fn a_failed_condition_withdraws_the_entry_that_its_proposer_has_made_in_the_directory() {
    let mut replica = replica();
    let kept = KeptOptions {
        qos: true,
        may_publish: true,
        history: true,
        receipts: true,
    };
    let step = Step::Put(PLAIN, MembershipCondition::Present(kept), text(1));
    assert_eq!(commit(&mut replica, "ann", 0, step).duplicates.len(), 1);
    let mut sent = replica.sent_out().into_iter();
    assert!(sent.any(|(_, it)| format!("{it:?}").contains("RemoveMembers")));
}

//! The copies of QoS 0 messages for history and sinks.

use super::*;
use crate::{Archived, EncodedRecords, HistoryRule, HistoryRules, Qos0Loss, RuleSet, Version};

fn reading(to: &'static str, reach: Reach) -> Publish {
    let mut publish = Publish {
        qos: QoS::AtMostOnce,
        retain: true,
        reach,
        ..message(to, "sensor", Epoch(1))
    };
    Arc::make_mut(&mut publish.message).sender = Some(Text::from_static("ann"));
    publish
}

fn copy(to: &'static str) -> Record {
    Record::Publish(reading(to, Reach::ArchiveOnly))
}

/// Sets a rule with a quota and a suspended sink, which both match `a/#`.
fn set_option(replica: &mut Replica, stores_qos0: bool) {
    let revision = replica.index;
    let rules = vec![HistoryRule {
        id: 1,
        filter: filter("a/#"),
        retention_s: 60,
        bytes_max: 1 << 20,
        created_ms: 0,
        edit_within_s: 0,
        announces_erasures: false,
        has_chats: false,
        stores_qos0,
        user_bytes_per_day: 1 << 10,
        restrictions: crate::Restrictions::default(),
    }];
    let rules = HistoryCommand::Rules(HistoryRules { revision, rules });
    replica.apply(&PartitionCommand::History(rules));
    let rules = vec![SinkRule {
        id: 1,
        filters: vec![filter("a/#")],
        reads_history: false,
        is_suspended: true,
        stores_qos0,
    }];
    let rules = SinkCommand::Rules(SinkRules { revision, rules });
    replica.apply(&PartitionCommand::Sinks(Box::new(rules)));
}

#[test]
fn a_copy_is_only_for_the_archive() {
    let mut expiring = reading("a/4", Reach::ArchiveOnly);
    let properties = &mut Arc::make_mut(&mut expiring.message).properties;
    properties.get_or_insert_default().expiry_interval_s = Some(60);
    let records = [
        copy("a/0"),
        Record::Publish(reading("a/1", Reach::RetainedOnly)),
        Record::Publish(reading("a/2", Reach::Subscribers)),
        Record::Publish(message("a/3", "phone", Epoch(1))),
        Record::Publish(expiring),
    ];
    let encoded = EncodedRecords::of(&records);
    let append = Append {
        stream: A1,
        seq: 1,
        has_control: encoded.must_read(),
        count: encoded.count(),
        records: encoded.into_bytes(),
    };
    assert_eq!(Vec::from_iter(append.records()), records);
    let command = PartitionCommand::Append(append.clone()).encode();
    let ordinals = |found: Vec<Queueable>| Vec::from_iter(found.iter().map(|it| it.ordinal));
    assert_eq!(ordinals(queueable(&command, &append, Skip::Nothing)), [3]);
    assert_eq!(
        ordinals(archivable(&command, &append, Skip::Nothing)),
        [0, 2, 3, 4]
    );
    assert!(append.deliverable().map(|it| it.0).eq([2, 3]));

    let record = append.record_bytes(0).unwrap();
    let archived = Archived::of_record(&record).unwrap();
    let stored = archived.decode(HERE, Position::at(1, 0)).unwrap();
    assert_eq!((stored.qos, stored.retain), (QoS::AtMostOnce, true));
    assert_eq!(records[0].version(), Version::STORED_QOS0);
    let plain = Publish {
        retain: false,
        ..reading("a/0", Reach::ArchiveOnly)
    };
    assert!(records[0].must_read() && !Record::Publish(plain).must_read());

    let mut replica = Replica::configured();
    replica.send(A1, &records);
    let retained = replica.state.rows().into_iter();
    let retained = retained.filter(|row| row.key[0] == table::RETAINED);
    assert_eq!(retained.count(), 2, "only a/1 and a/2");
}

#[test]
fn the_id_of_a_copy_erases_only_its_own_retained_message() {
    let record = |payload: &'static str, reach| {
        let mut publish = reading("a", reach);
        Arc::make_mut(&mut publish.message).payload = Bytes::from_static(payload.as_bytes());
        Record::Publish(publish)
    };
    let mut replica = Replica::of_version(Version::COPY_ERASURES);
    replica.send(A1, &[record("new", Reach::RetainedOnly)]);
    replica.send(A1, &["old", "new"].map(|it| record(it, Reach::ArchiveOnly)));
    let copies = replica.index;
    for (ordinal, left) in [(0, 1), (1, 0)] {
        let erasure = crate::Erasure::Message(topic("a"), Position::at(copies, ordinal));
        replica.send(A1, &[Record::Erase { erasure, at_ms: 7 }]);
        assert_eq!(replica.state.retained().count(), left);
    }
}

#[test]
fn the_option_at_the_index_of_a_message_decides_also_after_a_restart() {
    let mut replica = Replica::configured();
    let options = [false, true, true, false, true];
    let sent_at = options.map(|stores_qos0| {
        set_option(&mut replica, stores_qos0);
        replica.send(A1, &[copy("a/b"), copy("b")]);
        replica.index
    });
    assert_eq!(replica.state.sinks().all()[0].missed, 3);
    let series = replica.reloaded().series();
    assert_eq!(series, replica.state.series());
    let taken = sent_at.map(|at| series[0].takes(at, &topic("a/b"), true));
    assert_eq!(taken, options);
    assert_eq!(sent_at.map(|at| series[1].qos0.contains(at)), options);
}

#[test]
fn a_loss_is_a_gap_over_its_batch_in_the_rules_that_it_names() {
    let mut replica = Replica::configured();
    set_option(&mut replica, true);
    let rule = replica.state.history().rules().next().unwrap().0.clone();
    for (id, count) in [(2, 0), (1, 1)] {
        let loss = Qos0Loss {
            rules: RuleSet::of([&HistoryRule { id, ..rule.clone() }]),
            until_ms: 7,
        };
        let lost = Record::Qos0Lost { loss, preceding: 1 };
        replica.send(A1, &[copy("b"), copy("a/b"), lost]);
        let gap = HistoryGap {
            above: Position::at(replica.index, 0),
            upto: Position::at(replica.index, 2),
            until_ms: 7,
        };
        let reloaded = replica.reloaded();
        let (_, extent) = reloaded.history().rules().next().unwrap();
        assert_eq!(extent.gaps, vec![gap; count]);
    }
}

#[test]
fn a_quota_counts_the_copies_that_its_rule_stores() {
    // The retained message makes the partition decode its batch.
    let retained = Record::Publish(reading("b", Reach::RetainedOnly));
    for last in [copy("b"), retained] {
        let mut batch = vec![copy("a/b"); 100];
        batch.push(last);
        let mut replica = Replica::configured();
        replica.apply(&PartitionCommand::RaiseVersion {
            to: Version::STORED_QOS0,
        });
        set_option(&mut replica, false);
        assert!(replica.send(A1, &batch).skipped().is_empty());
        set_option(&mut replica, true);
        let fitting = (1 << 10) / EncodedRecords::of(&batch[..1]).size() as u32;
        let skipped = replica.send(A1, &batch).skipped();
        assert_eq!(skipped, Vec::from_iter(fitting..100));
    }
}

//! Erasures follow the push events and dead letters that repeat the text of their messages.

use magpie_codec::{IdScheme, MessageId, MessageProperties};

use super::*;
use crate::{ErasedBy, Erasure, RecordFate, RecordedErasure, partition_of, preview_properties};

const PUSH: &str = "$events/push/0";
const LETTERS: &str = "$events/dead-letters/db";
const WITH_PREVIEW: &str = r#"{"count":2,"payload":"secret"}"#;
const WITHOUT_PREVIEW: &str = r#"{"count":2}"#;
const SOURCE: Position = Position::at(1, 0);
const ANN: Text = Text::from_static("ann");

/// A topic of the partition under test.
fn chat() -> TopicName {
    let mut names = (0..).map(|it| format!("chat/{it}"));
    let name = names.find(|it| partition_of(it, PARTITIONS) == HERE);
    TopicName::try_from(name.unwrap()).unwrap()
}

/// The event about Ann's message, which may also report another one.
fn event(reports_another: bool) -> Arc<Message> {
    let id = MessageId::new(HERE.0, SOURCE.0, IdScheme::new(1));
    let sender = ANN;
    let preview = reports_another.then_some(10..WITH_PREVIEW.len() - 1);
    let properties = MessageProperties {
        user_properties: preview_properties(&chat(), [(id, Some(&sender))], preview),
        ..MessageProperties::default()
    };
    Arc::new(Message {
        properties: Some(Box::new(properties)),
        ..Message::new(topic(PUSH), Bytes::from_static(WITH_PREVIEW.as_bytes()))
    })
}

fn push(replica: &mut Replica, event: Arc<Message>) {
    let step = Box::new(PushStep {
        from: replica.state.push_cursor().cloned(),
        to: Some(PushCursor {
            after: Position::end_of(replica.index),
            round: None,
        }),
        events: Vec::new(),
    });
    let events = vec![Publish::from_broker(event)];
    replica.apply(&PartitionCommand::PushPreviews { step, events });
}

/// Makes a dead letter of the message at [`SOURCE`], and returns it.
fn reject(replica: &mut Replica, original: &Message) -> Arc<Message> {
    let rules = vec![SinkRule {
        id: 1,
        filters: Vec::new(),
        reads_history: false,
        is_suspended: false,
        stores_qos0: false,
    }];
    let rules = SinkCommand::Rules(SinkRules { revision: 1, rules });
    replica.apply(&PartitionCommand::Sinks(Box::new(rules)));
    let mut letter = original.clone();
    letter.topic = topic(LETTERS);
    let id = MessageId::new(HERE.0, SOURCE.0, IdScheme::new(1));
    let named = preview_properties(&original.topic, [(id, None)], None);
    let properties = letter.properties.get_or_insert_default();
    properties.user_properties.splice(..0, named);
    let letter = Arc::new(letter);
    let cursor = replica.state.sinks().all()[0].cursor.clone();
    let step = SinkCommand::Step(SinkStep {
        sink: 1,
        from: cursor.clone(),
        to: cursor,
        delivered: 0,
        rejected: 1,
        dead_letter: Some(Arc::clone(&letter)),
    });
    replica.apply(&PartitionCommand::Sinks(Box::new(step)));
    letter
}

fn erase(replica: &mut Replica, erasure: Erasure) {
    replica.send(A1, &[Record::Erase { erasure, at_ms: 7 }]);
}

/// Another partition, which has applied the erasures in the outbox of `source`.
fn target_of(source: &Replica) -> Replica {
    let records = source.sent_out().into_iter().map(|it| it.1);
    let erasures = Vec::from_iter(records.filter(|it| matches!(it, Record::Erase { .. })));
    let mut target = Replica::of_version(Version::COPY_ERASURES);
    target.send(A1, &erasures);
    target
}

/// The payload that a reader gets of a copy which precedes the erasures.
fn read(target: &Replica, copy: &Arc<Message>) -> Option<Bytes> {
    let mut record = BytesMut::new();
    Publish::from_broker(Arc::clone(copy)).encode(&mut record);
    let mut record = record.freeze();
    let erasures = target.state.erasures();
    let is_left = erasures.fate(&record, SOURCE).apply(&mut record);
    if is_left {
        assert_eq!(erasures.fate(&record, SOURCE), RecordFate::Intact);
    }
    let payload = is_left.then(|| {
        Publish::decode(&mut record)
            .unwrap()
            .message
            .payload
            .clone()
    });
    let reason = erasures.reason_of_message(copy, SOURCE);
    let decoded = reason.map_or_else(|| Some(Message::clone(copy)), |it| it.remains(copy));
    assert_eq!(decoded.map(|it| it.payload), payload);
    payload
}

/// Each with whether it covers Ann's message.
fn erasures() -> [(Erasure, bool); 6] {
    [
        (Erasure::Message(chat(), SOURCE), true),
        (Erasure::Topic(chat()), true),
        (Erasure::Sender(ANN), true),
        (Erasure::Message(chat(), Position::at(1, 1)), false),
        (Erasure::Topic(topic("other")), false),
        (Erasure::Sender(Text::from_static("ben")), false),
    ]
}

fn anns_message() -> Message {
    Message {
        sender: Some(ANN),
        ..Message::new(chat(), Bytes::from_static(b"secret"))
    }
}

#[test]
fn an_erasure_follows_the_copies_of_its_messages() {
    for (erasure, covers) in erasures() {
        let mut source = Replica::of_version(Version::COPY_ERASURES);
        push(&mut source, event(true));
        let letter = reject(&mut source, &anns_message());
        erase(&mut source, erasure.clone());
        let target = target_of(&source);
        let found = [event(true), event(false), letter].map(|it| read(&target, &it));
        let expected = if covers {
            [Some(WITHOUT_PREVIEW), None, None]
        } else {
            [Some(WITH_PREVIEW), Some(WITH_PREVIEW), Some("secret")]
        };
        assert_eq!(found, expected.map(|it| it.map(Bytes::from)), "{erasure:?}");
    }
}

#[test]
fn a_copy_that_commits_after_an_erasure_lacks_its_text() {
    for (erasure, covers) in erasures() {
        let mut source = Replica::of_version(Version::COPY_ERASURES);
        erase(&mut source, erasure.clone());
        push(&mut source, event(true));
        push(&mut source, event(false));
        reject(&mut source, &anns_message());
        let sent = source.wills();
        if covers {
            assert_eq!(sent, [WITHOUT_PREVIEW], "{erasure:?}");
        } else {
            assert_eq!(sent.len(), 3, "{erasure:?}");
        }
    }
}

#[test]
fn an_erasure_reaches_the_dead_letter_of_a_push_event() {
    let mut source = Replica::of_version(Version::COPY_ERASURES);
    push(&mut source, event(true));
    erase(&mut source, Erasure::Sender(ANN));
    let mut events = Replica::of_version(Version::COPY_ERASURES);
    let letter = reject(&mut events, &event(true));
    let (_, forwarded) = source.sent_out().pop().unwrap();
    events.send(A1, &[forwarded]);
    assert_eq!(read(&target_of(&events), &letter).unwrap(), WITHOUT_PREVIEW);
}

#[test]
fn a_client_cannot_make_its_text_outlast_an_erasure() {
    let forged = Message {
        topic: chat(),
        ..Message::clone(&event(true))
    };
    let letter = reject(&mut Replica::of_version(Version::COPY_ERASURES), &forged);
    assert_eq!(ErasedBy::Source.remains(&letter), None);
}

#[test]
fn a_message_after_the_last_copy_needs_no_further_erasure() {
    let mut source = Replica::of_version(Version::COPY_ERASURES);
    push(&mut source, event(true));
    source.send(A1, &[publish("phone", Epoch(1))]);
    let later = Position::at(source.index, 0);
    erase(&mut source, Erasure::Message(chat(), later));
    assert_eq!(source.sent_out().len(), 1);
}

#[test]
fn a_restore_forwards_the_erasures_since_its_backup() {
    let mut source = Replica::of_version(Version::COPY_ERASURES);
    push(&mut source, event(true));
    let mut known = KnownErasures::default();
    let erasure = Erasure::Message(chat(), SOURCE);
    known.insert(RecordedErasure::new(Position::at(99, 0), &erasure, 7, None).unwrap());
    known.apply(&mut source.state, Position::end_of(source.index), &[], 7);
    let restore = Restore {
        index: 1000,
        resume_sessions: true,
    };
    let mut states = [source.state, PartitionState::default()];
    restore.apply(&mut states);
    [source.state, _] = states;
    assert_eq!(
        read(&target_of(&source), &event(true)).unwrap(),
        WITHOUT_PREVIEW
    );
}

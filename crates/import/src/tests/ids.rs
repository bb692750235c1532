//! Seeded chats whose ids have many forms. A marker is where the source has it, or it is reported.

use std::collections::BTreeSet;

use fastrand::Rng;
use magpie_codec::MessageId;
use serde_json::{Value, json};

use super::{Imported, import};
use crate::Error;

const MESSAGES: u64 = 12;

/// The ways in which a source numbers its messages.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ids {
    Ascending,
    Padded,
    /// Ascending, but some messages are a little older than their predecessors.
    Overlapping,
    Descending,
    Text,
    /// They have the form of our message ids.
    TwentyCharacters,
    /// Only the markers have numbers.
    Absent,
}

struct Source {
    ids: Ids,
    /// By number, including the deleted messages.
    times: Vec<u64>,
    deleted: BTreeSet<u64>,
    lines: Vec<Value>,
}

impl Source {
    fn new(ids: Ids, random: &mut Rng) -> Self {
        let mut times = vec![0];
        for number in 1..=MESSAGES {
            let overlaps = ids == Ids::Overlapping && number % 2 == 0 && random.bool();
            let before = times[times.len() - 1];
            times.push(if overlaps {
                before - 5
            } else {
                number * 60_000
            });
        }
        let mut source = Self {
            ids,
            times,
            deleted: (0..4).map(|_| random.u64(1..=MESSAGES)).collect(),
            lines: Vec::new(),
        };
        for number in 1..=MESSAGES {
            source.add_message(number, random);
        }
        random.shuffle(&mut source.lines);
        source
    }

    fn add_message(&mut self, number: u64, random: &mut Rng) {
        let (id, time_ms) = (self.id(number), self.times[number as usize]);
        let is_deleted = self.deleted.contains(&number);
        let mut add = |mut line: Value| {
            (line["type"], line["topic"]) = (json!("message"), json!("a"));
            self.lines.push(line);
        };
        if !is_deleted {
            add(json!({"id": id, "time_ms": time_ms, "payload": number}));
        }
        if id.is_null() {
            return;
        }
        if is_deleted {
            add(
                json!({"id": format!("e{number:019}"), "edits": id, "time_ms": time_ms + 1, "payload": "deleted"}),
            );
        } else if random.bool() {
            // Reactions have their own table, whose counter is unrelated to that of the messages.
            let own = number * 5 % 13 * 10 + 5;
            let time_ms = time_ms + random.choice([0, 0, 1, 900_000]).unwrap();
            add(json!({"id": own, "reacts_to": id, "time_ms": time_ms, "payload": "like"}));
            if random.bool() {
                add(json!({"deletes": own, "time_ms": time_ms + 1, "payload": "unlike"}));
            }
        }
    }

    fn id(&self, number: u64) -> Value {
        match self.ids {
            Ids::Ascending | Ids::Overlapping => json!(number * 10),
            Ids::Padded => json!(format!("{:06}", number * 10)),
            Ids::Descending => json!(1000 - number * 10),
            Ids::Text => json!(format!("m{number}")),
            Ids::TwentyCharacters => json!(format!("{:012}0000abcd", number * 7 % 13)),
            Ids::Absent => Value::Null,
        }
    }

    /// The id in a marker. `is_number` stands for a marker table that has not kept the form of the ids.
    fn marker(&self, number: u64, is_number: bool) -> Value {
        match self.ids {
            Ids::Padded | Ids::Text | Ids::Absent if is_number => json!(number * 10),
            Ids::Absent => json!(format!("m{number}")),
            _ => self.id(number),
        }
    }
}

#[test]
fn a_marker_covers_the_messages_of_the_source_or_is_reported() {
    use Ids::*;
    let all = [
        Ascending,
        Padded,
        Overlapping,
        Descending,
        Text,
        TwentyCharacters,
        Absent,
    ];
    for (seed, ids) in (0..280).zip(all.into_iter().cycle()) {
        let random = &mut Rng::with_seed(seed);
        let mut source = Source::new(ids, random);
        let field = random.choice(["read", "cleared", "joined"]).unwrap();
        let (upto, has_time) = (random.u64(1..=MESSAGES), random.bool());
        let mut line = json!({"type": "membership", "user": "ann", "filter": "a"});
        line[field] = source.marker(upto, random.bool());
        if has_time {
            let time_ms = source.times[upto as usize] + u64::from(field == "joined");
            line[format!("{field}_at_ms")] = json!(time_ms);
        }
        let case = format!("seed {seed}, {ids:?}, {line}");
        source.lines.push(line);
        let must_be_exact = matches!(ids, Ascending | Padded) || has_time && ids != Overlapping;

        let imported = match import(&Vec::from_iter(source.lines.iter().map(Value::to_string))) {
            Err(Error::Invalid { listed, .. }) if !must_be_exact && ids != Overlapping => {
                assert!(listed[0].contains("names no message"), "{case}: {listed:?}");
                continue;
            }
            result => result.unwrap_or_else(|error| panic!("{case}: {error:?}")),
        };
        check_links(&imported, &source, &case);
        let member = &imported.memberships("ann")[0];
        let covered = imported.messages[..imported.count_upto(member.read())].iter();
        let covered =
            covered.filter_map(|it| str::from_utf8(&it.message.payload).ok()?.parse().ok());
        let covered: BTreeSet<u64> = covered.collect();
        let expected = BTreeSet::from_iter((1..=upto).filter(|it| !source.deleted.contains(it)));
        let is_reported = imported
            .report
            .warnings
            .iter()
            .any(|it| it.starts_with("markers"));
        if must_be_exact || !is_reported {
            assert_eq!(covered, expected, "{case}");
        }
        match ids {
            Ascending | Padded => assert!(!is_reported, "{case}"),
            Overlapping => assert!(has_time || covered.is_superset(&expected), "{case}"),
            _ => {}
        }
    }
}

/// No deleted text returns, and each reaction that is not deleted follows the message that it names.
fn check_links(imported: &Imported, source: &Source, case: &str) {
    let payloads = imported.payloads();
    assert!(!payloads.contains("deleted"), "{case}: {payloads}");
    let count = |field| {
        source
            .lines
            .iter()
            .filter(|it| it.get(field).is_some())
            .count()
    };
    let likes = Vec::from_iter(
        imported
            .messages
            .iter()
            .filter(|it| it.message.payload == "like"),
    );
    assert_eq!(likes.len(), count("reacts_to") - count("deletes"), "{case}");
    for like in likes {
        let named = &like.message.properties.as_ref().unwrap().user_properties[0].1;
        let named = named.parse::<MessageId>().unwrap().parts().1;
        let mut earlier = imported
            .messages
            .iter()
            .take_while(|it| it.position < like.position);
        assert!(earlier.any(|it| it.position.0 == named), "{case}");
    }
}

//! Seeded chats whose ids have many forms. A marker is where the source has it, or it is reported.

use std::collections::BTreeSet;

use fastrand::Rng;
use magpie_codec::MessageId;
use serde_json::{Value, json};

use super::{Imported, import};
use crate::Error;

const MESSAGES: u64 = 12;
const FIVE_DAYS_MS: u64 = 5 * 86_400_000;

/// The ways in which a source numbers its messages.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ids {
    Ascending,
    Padded,
    /// Ascending, but some messages are a little older than their predecessors.
    Overlapping,
    Descending,
    /// In a short chat, they often ascend by chance.
    Random,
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
    random_ids: Vec<u64>,
    deleted: BTreeSet<u64>,
    lines: Vec<Value>,
}

impl Source {
    fn new(ids: Ids, random: &mut Rng) -> Self {
        // A brief chat is within the tolerance for overlapping transactions.
        let is_long = ids == Ids::Overlapping || random.u8(..3) == 0;
        let count = if is_long { MESSAGES } else { random.u64(2..=5) };
        let step_ms = if ids == Ids::Overlapping || random.bool() {
            60_000
        } else {
            2000
        };
        let mut random_ids = Vec::from_iter(1..=count + 1);
        random.shuffle(&mut random_ids);
        let mut times = vec![0];
        for number in 1..=count {
            let overlaps = ids == Ids::Overlapping && number % 2 == 0 && random.bool();
            let before = times[times.len() - 1];
            times.push(if overlaps {
                before - 5
            } else {
                number * step_ms
            });
        }
        let mut source = Self {
            ids,
            times,
            random_ids,
            deleted: (0..count.div_ceil(3))
                .map(|_| random.u64(1..=count))
                .collect(),
            lines: Vec::new(),
        };
        for number in 1..=count {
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
            Ids::Random => json!(self.random_ids[number as usize] * 10),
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
        Random,
        Random,
        Random,
        Text,
        TwentyCharacters,
        Absent,
    ];
    for (seed, ids) in (0..600).zip(all.into_iter().cycle()) {
        let random = &mut Rng::with_seed(seed);
        let mut source = Source::new(ids, random);
        let field = random.choice(["read", "cleared", "joined"]).unwrap();
        let count = source.times.len() as u64 - 1;
        let upto = random.u64(1..=count);
        // Only the marker's time can show that these ids do not ascend.
        let may_ascend = ids == Random || ids == Descending && count == 2;
        let has_time = may_ascend || random.bool();
        let mut line = json!({"type": "membership", "user": "ann", "filter": "a"});
        line[field] = source.marker(upto, random.bool());
        if has_time {
            let may_be_late = upto == count || field == "read" && matches!(ids, Ascending | Padded);
            let delay_ms = if may_be_late && random.bool() {
                FIVE_DAYS_MS
            } else {
                u64::from(field == "joined")
            };
            let time_ms = source.times[upto as usize] + delay_ms;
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
        if may_ascend && field == "read" && source.deleted.contains(&upto) {
            // Unread messages from before the time of reading contradict nothing.
            assert!(covered.is_subset(&expected), "{case}");
        } else if must_be_exact || !is_reported {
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

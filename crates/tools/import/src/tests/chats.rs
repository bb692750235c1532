//! The order of messages, and the translation of ids and times.

use serde_json::json;

use super::{dumped, import, membership, message, problems};

#[test]
fn messages_and_markers_survive_many_runs_and_pieces() {
    // Five messages share each time, and the times span 50 years.
    let time_ms = |id: u64| id * 37 % 200 * 8_000_000_000;
    let topic = |id: u64| format!("a name that is longer than a prefix {:03}", id % 150);
    let messages = (0..1000).map(|id| {
        json!({"type": "message", "topic": topic(id), "id": id, "time_ms": time_ms(id), "payload": id})
    });
    let member = |id| json!({"type": "membership", "user": 7, "filter": topic(id), "read": id});
    let lines = (300..450).map(member).chain(messages);
    let imported = import(&Vec::from_iter(lines.map(|it| it.to_string()))).unwrap();

    let mut expected = Vec::from_iter(0..1000);
    expected.sort_by_key(|id| time_ms(*id));
    let expected = Vec::from_iter(expected.iter().map(u64::to_string));
    assert_eq!(imported.payloads(), expected.join(" "));
    let positions = imported.messages.iter().map(|it| it.position);
    assert!(positions.eq(expected.iter().map(|id| imported.position(id))));
    let markers = imported.memberships("7").into_iter().map(|it| it.read());
    assert!(markers.eq((300..450).map(|id| imported.position(&id.to_string()))));
    assert_eq!(imported.report.needs.user_memberships_max, 150);
    assert_eq!(imported.report.needs.memberships_max, 300);
}

#[test]
fn links_name_the_new_ids() {
    let lines = [
        r#""time_ms":1,"edits":1,"payload":"edit""#,
        r#""time_ms":2,"id":"1","payload":"first","expiry_s":4000000000"#,
        r#""time_ms":3,"reacts_to":2,"payload":"like""#,
        r#""time_ms":4,"id":2,"replies_to":1,"payload":"reply""#,
        r#""time_ms":5,"replies_to":9,"payload":"orphan""#,
        r#""time_ms":6,"edits":9,"payload":"lost""#,
        r#""time_ms":7,"id":3,"replies_to":1,"payload":"secret""#,
        r#""time_ms":8,"edits":3,"payload":"secret""#,
        r#""time_ms":9,"deletes":3,"payload":"delete""#,
    ];
    let imported = import(&lines.map(message)).unwrap();
    assert_eq!(imported.payloads(), "first edit reply like orphan delete");
    assert_eq!(imported.report.rules[0].messages, 6);
    let properties = |at: usize| imported.messages[at].message.properties.clone().unwrap();
    for (at, name, id) in [
        (1, "magpie-edits", "1"),
        (2, "replies-to", "1"),
        (3, "reacts-to", "2"),
    ] {
        let (found, value) = &properties(at).user_properties[0];
        assert_eq!((&**found, value.parse()), (name, Ok(imported.ids[id])));
    }
    assert_eq!(
        properties(1).amendment.unwrap().original,
        imported.position("1").0
    );
    assert_eq!(properties(1).expiry_interval_s, Some(4_000_000_000));
    assert!(properties(3).is_quiet() && !properties(2).is_quiet());
    let vacant: magpie_codec::MessageId = properties(4).user_properties[0].1.parse().unwrap();
    assert!(
        imported
            .messages
            .iter()
            .all(|it| it.position.0 != vacant.parts().1)
    );
    assert_eq!(
        imported.report.warnings,
        [
            "edits and deletes that get their original's later time: 1, first at in:1",
            "edits that are left out, because the original is missing or deleted: 2, first at in:6",
            "messages that are left out, because a line deletes them: 1, first at in:7",
            "reactions that get their message's later time: 1, first at in:3",
            "replies and reactions to a message that is not in the input: 1, first at in:5",
        ]
    );
}

#[test]
fn bookmarks_fall_between_the_right_messages() {
    // The messages up to the join, the marker, the receipt and the cleared position; the warnings.
    for (fields, expected, warnings) in [
        (r#""read":10,"receipts":true"#, [0, 2, 2, 0], 0),
        (r#""read":99,"receipt":9"#, [0, 2, 1, 0], 0),
        (r#""read":500,"receipts":true,"receipt":0"#, [0, 3, 0, 0], 0),
        (r#""joined_at_ms":10,"read_at_ms":10"#, [1, 2, 0, 0], 0),
        (
            r#""joined_at_ms":99,"joined":0,"cleared":9"#,
            [0, 1, 0, 1],
            0,
        ),
        (r#""cleared":"gone","cleared_at_ms":10"#, [0, 2, 0, 2], 0),
        (r#""joined":9,"read":"gone""#, [1, 1, 0, 0], 1),
    ] {
        let messages = [9, 10, 100].map(|id| message(&format!(r#""id":{id},"time_ms":{id}"#)));
        let imported = import(&[&messages[..], &[membership(fields)]].concat()).unwrap();
        let it = &imported.memberships("ann")[0];
        let found = [it.joined(), it.read(), it.read_receipt(), it.marker.cleared];
        assert_eq!(
            found.map(|it| imported.count_upto(it)),
            expected,
            "{fields}"
        );
        assert_eq!(imported.report.warnings.len(), warnings, "{fields}");
    }
}

#[test]
fn a_dump_keeps_the_order_of_its_ids_and_edits_without_an_original() {
    let lines = [
        dumped("0000000000040000abcd", r#""time_ms":6,"payload":"c""#),
        dumped("0000000000010000abcd", r#""time_ms":7,"payload":"a""#),
        dumped("0000000000020000abcd", r#""time_ms":5,"payload":"b""#),
        dumped(
            "0000000000050000abcd",
            r#""edits":"0000000000000000abcd","time_ms":8,"payload":"edit""#,
        ),
        membership(r#""read":"0000000000030000abcd""#),
    ];
    let imported = import(&lines).unwrap();
    assert_eq!(imported.payloads(), "a b c edit");
    assert_eq!(imported.messages[1].published_ms, 5);
    assert!(imported.report.warnings[0].starts_with("edits that stay"));
    assert_eq!(
        imported.count_upto(imported.memberships("ann")[0].read()),
        2
    );
}

#[test]
fn a_join_has_its_time_if_only_the_messages_look_like_a_dump() {
    let join = r#""joined":"00000000000100000042","joined_at_ms":9"#;
    let options = r#""publish":true,"qos":1,"history":"joined","receipts":false"#;
    for (fields, hidden) in [(join.to_owned(), 1), (format!("{join},{options}"), 0)] {
        let lines = [
            dumped("00000000000200000042", r#""time_ms":1"#),
            membership(&fields),
        ];
        let imported = import(&lines).unwrap();
        let joined = imported.memberships("ann")[0].joined();
        assert_eq!(imported.count_upto(joined), hidden, "{fields}");
    }
}

#[test]
fn a_join_or_a_clearing_hides_the_same_edits_of_missing_originals() {
    let id = |number: u32| format!("00000000000{number}0000abcd");
    let edit = |number| {
        let own = format!("00000000001{number}0000abcd");
        dumped(&own, &format!(r#""edits":"{}","time_ms":9"#, id(number)))
    };
    let missing = [1, 2, 4, 5];
    for (field, upto) in (0..7).flat_map(|it| [("joined", it), ("cleared", it)]) {
        let mut lines = Vec::from(missing.map(edit));
        lines.push(dumped(&id(3), r#""time_ms":1"#));
        lines.push(membership(&format!(r#""{field}":"{}""#, id(upto))));
        let imported = import(&lines).unwrap();
        let member = &imported.memberships("ann")[0];
        let hidden = imported.messages[1..].iter().map(|it| {
            let edit = it.message.properties.as_ref().unwrap().amendment.unwrap();
            edit.original <= member.joined().max(member.marker.cleared).0
        });
        assert!(hidden.eq(missing.map(|it| it <= upto)), "{field} {upto}");
    }
}

#[test]
fn seconds_in_place_of_milliseconds_are_refused() {
    let found = problems(&[membership(r#""joined_at_ms":1764369406"#)]);
    assert!(found[0].ends_with("multiply it by 1000"), "{found:?}");
}

#[test]
fn a_dump_is_read_whatever_its_clients_have_stored() {
    let (sender, payload) = ("s".repeat(2000), "x".repeat(3000));
    let options =
        r#""publish":true,"qos":1,"history":"all","receipts":false,"joined":"0","joined_at_ms":1"#;
    let line = dumped(
        "0000000000010000abcd",
        &format!(r#""time_ms":1,"sender":"{sender}","payload":"{payload}""#),
    );
    let lines = [
        r#"{"type":"rule","filter":"a","for_s":3153600000,"bytes_max":4096}"#.into(),
        membership(&format!(r#"{options},"muted_until_ms":1764369406"#)),
        line,
    ];
    let imported = import(&lines).unwrap();
    assert_eq!(
        imported.messages[0].message.sender.as_deref(),
        Some(&*sender)
    );
    assert_eq!(
        imported.memberships("ann")[0].marker.muted_until_ms,
        1_764_369_406
    );
    let rule = &imported.report.rules[1];
    assert!(rule.bytes_max > 4096 && rule.bytes_max == rule.bytes_needed);
    assert!(imported.report.warnings[0].starts_with("rules whose budget is raised"));
}

#[test]
fn a_delete_that_precedes_a_moved_reaction_and_its_message_is_refused() {
    let lines = [r#""deletes":2"#, r#""id":2,"reacts_to":1"#, r#""id":1"#];
    let found = problems(&lines.map(|it| message(&format!(r#"{it},"time_ms":1"#))));
    assert!(
        found[0].starts_with("in:1: too many lines precede"),
        "{found:?}"
    );
}

#[test]
fn a_rule_for_direct_topics_gets_a_warning() {
    let imported = import(&[r#"{"type":"rule","filter":"direct/#","for_s":1}"#.into()]).unwrap();
    assert!(imported.report.warnings[0].ends_with("not stored: 1, first at in:1"));
}

#[test]
fn overlapping_rules_each_keep_a_copy() {
    let short = r#"{"type":"rule","filter":"a","for_s":1}"#;
    let imported = import(&[short.into(), message(r#""id":1,"time_ms":1,"payload":"x""#)]).unwrap();
    assert_eq!(imported.payloads(), "x x");
    assert_eq!(imported.report.counts.messages, 1);
    assert!(imported.report.warnings.is_empty());
}

#[test]
fn a_dump_keeps_the_qos_0_messages_of_a_rule_that_has_lost_the_option() {
    let reading = r#""id":"0000000000010000abcd","qos":0,"retain":false,"time_ms":1"#;
    let short_rule = r#"{"type":"rule","filter":"a","for_s":60}"#;
    let imported = import(&[message(reading), short_rule.into()]).unwrap();
    let [reading] = &imported.messages[..] else {
        panic!("{:?}", imported.messages);
    };
    let index = reading.position.index();
    for state in &imported.states {
        let history = state.history();
        for (rule, _) in history.rules() {
            let periods = history.qos0_of(rule);
            assert_eq!(periods.contains(index), rule.filter.as_str() == "+");
            assert!(!rule.stores_qos0 && !periods.contains(index + 1));
        }
    }
}

#[test]
fn lines_that_contradict_others_are_refused() {
    let lines = [
        message(r#""id":1,"time_ms":2"#),
        message(r#""id":"1","time_ms":1"#),
        message(r#""id":2,"time_ms":1,"edits":2"#),
        membership(r#""cleared":"gone""#),
        membership(r#""qos":0"#),
        r#"{"type":"message","topic":"b/c","time_ms":1}"#.into(),
        r#"{"type":"rule","filter":"c/d","for_s":3153600000,"bytes_max":4096}"#.into(),
        json!({"type": "message", "topic": "c/d", "time_ms": 1, "payload": "x".repeat(3000)})
            .to_string(),
        r#"{"type":"rule","filter":"+","for_s":3153600000,"edit_within_s":2}"#.into(),
        message(r#""time_ms":1,"qos":0"#),
    ];
    let expected = [
        r#"in:2: duplicate id "1" in "a": see in:1"#,
        "in:3: it names an edit or a delete",
        r#"in:4: "cleared" names no message"#,
        "in:5: duplicate membership: see in:4",
        r#"in:6: no history rule covers "b/c""#,
        "in:7: the budget would drop the oldest messages",
        "in:10: no history rule keeps the QoS 0 messages",
        "in:11: duplicate rule with other limits: see in:9",
    ];
    let found = problems(&lines);
    assert_eq!(found.len(), expected.len(), "{found:#?}");
    for (found, expected) in found.iter().zip(expected) {
        assert!(found.starts_with(expected), "{found}");
    }
}

#[test]
fn the_texts_of_a_membership_are_imported_within_their_limit() {
    let line = |filter: &str, fields: &str| {
        format!(r#"{{"type":"membership","user":"ann","filter":"{filter}",{fields}}}"#)
    };
    let lines = [
        line("a", r#""data":{"role":1},"private":"""#),
        line("b/#", r#""data":"x","private":null"#),
    ];
    let texts = import(&lines).unwrap().memberships("ann").into_iter();
    let texts = texts.map(|it| [it.texts.data, it.texts.private]);
    let texts = Vec::from_iter(texts.flatten().map(|it| it.as_ref().map(String::from)));
    let expected = [Some(r#"{"role":1}"#), Some(""), Some("x"), None];
    assert_eq!(texts, expected.map(|it| it.map(String::from)));
    let long = format!(r#""data":"{}""#, "x".repeat(513));
    for invalid in [line("a", &long), line("b/#", r#""private":"x""#)] {
        assert!(import(&[invalid]).is_err());
    }
}

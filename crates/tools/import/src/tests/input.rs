//! The spellings that are accepted, and the messages for the others.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;

use super::{RULE, import, import_bytes, membership, message, problems};
use crate::Error;

#[test]
fn times_are_read_as_databases_write_them() {
    let times = [
        r#""time":"2019-05-01T09:30:00.123Z","time_ms":null"#,
        r#""time":"2019-05-01 11:30:00.123999+02""#,
        r#""time":"2019-05-01T15:00:00.123+05:30""#,
        r#""time":"2019-05-01 09:30:00.123 UTC""#,
        r#""time":"2019-05-01 04:30:00.123 -0500""#,
        r#""time_ms":"1556703000123""#,
        r#""time_ms":1556703000123.456000"#,
    ];
    let messages = import(&times.map(message)).unwrap().messages;
    let found = Vec::from_iter(messages.iter().map(|it| it.published_ms));
    assert_eq!(found, times.map(|_| 1_556_703_000_123));
}

#[test]
fn a_mute_until_the_end_of_the_calendar_is_read_in_every_zone() {
    for time in [
        "9999-12-31T18:59:59-05:00",
        "10000-01-01T08:59:59+09:00",
        "294276-12-31 23:59:59+00",
    ] {
        let imported = import(&[membership(&format!(r#""muted_until":"{time}""#))]).unwrap();
        assert_eq!(
            imported.memberships("ann")[0].marker.muted_until_ms,
            (1 << 53) - 1
        );
    }
}

#[test]
fn a_mute_until_the_start_of_the_calendar_has_ended() {
    for time in ["0001-01-01T00:00:00Z", "0001-12-31T19:03:58-04:56:02 BC"] {
        let imported = import(&[membership(&format!(r#""muted_until":"{time}""#))]).unwrap();
        assert_eq!(imported.memberships("ann")[0].marker.muted_until_ms, 0);
        let found = problems(&[message(&format!(r#""time":"{time}""#))]);
        assert!(found[0].ends_with("before 1970"), "{found:?}");
    }
}

#[test]
fn a_file_that_cannot_be_read_is_refused_with_its_cause() {
    let long = [vec![b'\n'; 700], vec![b'x'; 65 << 20]].concat();
    for (bytes, cause) in [
        (b"\xfd7zXZ\0".to_vec(), "with xz"),
        (b"\x28\xb5\x2f\xfd".to_vec(), "with zstd"),
        (b"BZh9".to_vec(), "with bzip2"),
        (b"PK\x03\x04".to_vec(), "with zip"),
        (b"\xff\xfe{\0".to_vec(), "UTF-16"),
        (long, "line 701 is longer"),
    ] {
        let Err(Error::Input(_, error)) = import_bytes(bytes) else {
            panic!("{cause}");
        };
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[test]
fn messages_that_are_longer_than_a_key_survive_the_merge() {
    let payloads = ["c", "a", "d", "b"].map(|it| it.repeat(100_000));
    let lines = payloads.iter().map(|it| {
        message(&format!(
            r#""time_ms":{},"payload":"{it}""#,
            it.as_bytes()[0]
        ))
    });
    let imported = import(&Vec::from_iter(lines)).unwrap();
    assert!(imported.payloads() == ["a", "b", "c", "d"].map(|it| it.repeat(100_000)).join(" "));
}

#[test]
fn payloads_and_properties_are_kept() {
    let lines = [
        r#""time_ms":1,"payload":"\u00e4\"","user_properties":[["a","1"],["a",2]],"mentions":[5]"#,
        r#""time_ms":1,"payload":{"a": 1.50},"user_properties":{"b":true,"c":null},"mentions":[null]"#,
        r#""time_ms":1,"payload_base64":"YW\nI=""#,
    ];
    let imported = import(&lines.map(message)).unwrap();
    assert_eq!(imported.payloads(), r#"ä" {"a": 1.50} ab"#);
    let properties = imported
        .messages
        .iter()
        .flat_map(|it| &it.message.properties);
    let pairs = properties.flat_map(|it| &it.user_properties);
    let pairs = Vec::from_iter(pairs.map(|(name, value)| format!("{name}={value}")));
    assert_eq!(pairs, ["a=1", "a=2", "magpie-mention=5", "b=true"]);
}

#[test]
fn concatenated_gzip_files_from_windows_are_read_unless_truncated() {
    let line = message(r#""time_ms":1,"payload":"x""#);
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    write!(gzip, "\u{feff}{RULE}\r\n\r\n{line}\r\n").unwrap();
    let mut bytes = gzip.finish().unwrap().repeat(2);
    assert_eq!(import_bytes(bytes.clone()).unwrap().payloads(), "x x");
    bytes.pop();
    assert!(matches!(import_bytes(bytes), Err(Error::Input(..))));
    assert!(matches!(import_bytes(Vec::new()), Err(Error::Empty)));
}

#[test]
fn each_bad_line_is_listed_with_its_cause() {
    let cases = [
        (message(r#""time":"2019-05-01 09:30:00""#), "no time zone"),
        (message(r#""time":1556703000"#), "add _ms"),
        (message(r#""time_ms":1556703000123456"#), "in the future"),
        (message(r#""id":1"#), r#""time_ms" is missing"#),
        (message(r#""time_ms":1,"text":"x""#), r#""text" is unknown"#),
        (message(r#""time_ms":1,"time_ms":2"#), "repeated"),
        (message(r#""id":1.5"#), "a string or an integer"),
        (message(r#""sender":"a\u0000""#), "without U+0000"),
        (message(r#""qos":0,"edits":1"#), "from 1 to 2"),
        (message(r#""edits":1,"deletes":1"#), "only one of"),
        (message(r#""payload":"","payload_base64":"""#), "not both"),
        (message(r#""payload":"\\"x\\"""#), "doubles backslashes"),
        (
            message(r#""user_properties":{"magpie-edits":1}"#),
            "reserved",
        ),
        (
            membership(r#""read":1"#).replace(r#""a""#, r#""+""#),
            "wildcard",
        ),
        (
            message(&format!(r#"{}"id":1"#, r#""a":1,"#.repeat(100))),
            "more than 100 fields",
        ),
        (
            message(&format!(r#""mentions":[{}1]"#, "1,".repeat(50))),
            "at most 50 users",
        ),
        ("{".into(), "on one line"),
        ("[]".into(), "one JSON object"),
        (" row_to_json ".into(), "psql needs -qAt"),
    ];
    let found = problems(&cases.clone().map(|it| it.0));
    assert_eq!(found.len(), cases.len(), "{found:#?}");
    for ((line, found), (_, cause)) in (1..).zip(found).zip(cases) {
        assert!(
            found.starts_with(&format!("in:{line}: ")) && found.contains(cause),
            "{found}"
        );
    }
}

#[test]
fn a_bad_rule_is_listed_before_its_consequences() {
    let mut lines = vec![r#"{"type":"message","topic":"b/c","time_ms":1}"#.to_owned(); 200];
    lines.push(r#"{"type":"rule","filter":"b/+"}"#.into());
    let found = problems(&lines);
    assert_eq!(found.len(), 100);
    assert_eq!(found[0], r#"in:201: "for_s" is missing"#);
}

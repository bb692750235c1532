//! Input of `magpie import`: whatever comes, all passes end with a report or a refusal.
#![no_main]

use std::io::Cursor;

use libfuzzer_sys::fuzz_target;
use magpie_import::{Error, Import, Settings, Source};

const STARTS: [&str; 3] = [
    r#"{"type":"message","topic":"1","time_ms":2"#,
    r#"{"type":"membership","user":1,"filter":"1""#,
    r##"{"type":"rule","filter":"#","for_s":3000000000,"edit_within_s":1"##,
];
const FIELDS: &str = "type topic id time time_ms sender payload payload_base64 edits deletes \
    replies_to reacts_to mentions user_properties expiry_s qos retain content_type response_topic \
    correlation_data user filter history publish receipts joined joined_at read read_at_ms receipt \
    cleared cleared_at muted_until for_s bytes_max user_bytes_per_day";
const VALUES: &str = r#"1 2 3 0 -1 1e30 null true "" "a" "+" "\u0000" "\ud800" [1,null] [["a",1]]
    {"a":1} "YQ==" "infinity" "2019-05-01T09:30:00+02" "000000000000000000a1" "message""#;

fuzz_target!(|bytes: &[u8]| {
    let input = match bytes {
        [first, rest @ ..] if first % 2 == 0 => expand(rest),
        _ => bytes.to_vec(),
    };
    let import = Import {
        sources: vec![Source::Stream("input", Box::new(Cursor::new(input)))],
        to: None,
        scratch: None,
        settings: Settings {
            partitions: 2,
            ..Settings::default()
        },
    };
    match import.run() {
        Ok(_) | Err(Error::Empty | Error::Input(..)) => {}
        Err(Error::Invalid { listed, .. }) => assert!(listed[0].starts_with("input:")),
        Err(error) => panic!("{error}"),
    }
});

/// Makes a new line, a field or a raw byte of each pair, so that most lines pass the JSON parser.
fn expand(bytes: &[u8]) -> Vec<u8> {
    let pick = |words: &'static str, number: u8| {
        let mut words = words.split_whitespace().cycle();
        words.nth(number.into()).expect("it has no end")
    };
    let mut input = Vec::from(format!("{}}}\n{}", STARTS[2], STARTS[0]));
    for &[kind, value] in bytes.as_chunks::<2>().0 {
        match kind {
            ..64 => input.extend(format!("}}\n{}", STARTS[usize::from(value) % 3]).bytes()),
            64..80 => input.insert(input.len() - 1, value),
            _ => input.extend(format!(",{:?}:{}", pick(FIELDS, kind), pick(VALUES, value)).bytes()),
        }
    }
    input.push(b'}');
    input
}

#![expect(clippy::unwrap_used, reason = "tests")]

use magpie_codec::{QoS, TopicName};

use super::*;

fn incoming() -> Incoming {
    Incoming {
        topic: TopicName::from_static("a/b"),
        payload: "h\u{e9}".into(),
        qos: QoS::AtLeastOnce,
        retain: true,
        dup: false,
        packet_id: PacketId::new(7),
        topic_alias: None,
        subscription_ids: vec![3, 4],
        properties: Some(Box::new(MessageProperties {
            expiry_interval_s: Some(60),
            content_type: Some("text/plain".try_into().unwrap()),
            user_properties: vec![
                ("k".try_into().unwrap(), "v".try_into().unwrap()),
                ("k".try_into().unwrap(), "w".try_into().unwrap()),
            ],
            ..MessageProperties::default()
        })),
    }
}

fn fill(format: &str, incoming: &Incoming) -> String {
    let mut line = Vec::new();
    Format::new(format)
        .write(incoming, false, &mut line)
        .unwrap();
    String::from_utf8(line).unwrap()
}

#[test]
fn for_a_terminal_the_message_is_escaped_and_the_format_is_not() {
    let mut message = incoming();
    message.payload = "\u{1b}\u{202e}".into();
    let mut line = Vec::new();
    let format = Format::new("\\e%p %l").escaping(true);
    format.write(&message, false, &mut line).unwrap();
    assert_eq!(line, b"\x1b\\u001b\\u202e 4");
}

#[test]
fn a_format_is_filled_in() {
    for (format, expected) in [
        ("%t %p", "a/b h\u{e9}"),
        ("%q%r %l %m", "11 3 7"),
        ("%x %X", "68c3a9 68C3A9"),
        ("100%% \\t|\\n\\\\\\e", "100% \t|\n\\\u{1b}"),
        ("%z %", "%z %"),
        ("a@@b.c \\q @", "a@b.c \\q @"),
        ("[%6t][%-6t][%.1t][%4.2t]", "[   a/b][a/b   ][a][  a/]"),
        ("[%05l][%-5l][%3m]", "[00003][3    ][  7]"),
        ("[%4A][%E][%3F][%S][%2R]", "[    ][60][   ][3][]"),
        ("%C %P", "text/plain k:v k:w"),
        ("[%8x][%4x][%-8x]", "[  68c3a9][68c3][68c3a9  ]"),
    ] {
        assert_eq!(fill(format, &incoming()), expected, "{format}");
    }
}

#[test]
fn json_has_the_properties_that_are_there() {
    let json = fill("%j", &incoming());
    let (_, after) = json.split_once(",\"topic\"").unwrap();
    assert_eq!(
        after,
        ":\"a/b\",\"qos\":1,\"retain\":1,\"payloadlen\":3,\"mid\":7,\"properties\":{\"message-expiry-interval\":60,\
         \"content-type\":\"text/plain\",\"user-properties\":{\"k\":\"v\",\"k\":\"w\"},\"subscription-identifier\":3,\
         \"subscription-identifier\":4},\"payload\":\"h\u{e9}\"}"
    );
    let time: Zoned = json[8..]
        .split('"')
        .next()
        .map(|time| Zoned::strptime("%Y-%m-%dT%H:%M:%S.%f%z", time).unwrap())
        .unwrap();
    assert!(time.timestamp().as_second() > 0);
}

#[test]
fn a_payload_that_is_not_json_is_reported() {
    let mut line = Vec::new();
    let result = Format::new("%t %J|").write(&incoming(), false, &mut line);
    assert_eq!(
        result.unwrap_err(),
        "the payload is not valid JSON on topic a/b"
    );
    assert_eq!(line, b"a/b |");
    let number = Incoming {
        payload: " [1, 2] ".into(),
        ..incoming()
    };
    assert!(fill("%J", &number).ends_with("\"payload\":[1,2]}"));
}

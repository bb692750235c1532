//! The JSON names that released versions store or send, as far as the files of each data format do not list them.

use bytes::Bytes;

use crate::control::{ControlAnswer, ControlCommand, ControlState};
use crate::{Row, StateMachine as _};

#[test]
fn control_commands_keep_their_stored_names() {
    for json in [
        r#"{"Form":{"cluster":1,"settings":{"partitions":8,"replication_factor":3,"direct_filters":[]},"members":[],"version":2}}"#,
        r#"{"Join":{"member":{"id":7,"incarnation":{"counter":3,"nonce":4},"name":"a","cluster_addr":"a:1","http_addr":"a:2","mqtt_addr":"a:3","state":"down"},"replaces":null,"newest":2}}"#,
        r#"{"SetZone":{"node":7,"zone":"a"}}"#,
        r#"{"SetReplicationFactor":{"factor":5}}"#,
        r#"{"RecordBackup":{"started_ms":5}}"#,
        r#"{"PrepareRaise":{"to":2,"attempt":9}}"#,
        r#""CancelRaise""#,
        r#"{"MarkUnavailable":{"partitions":[3]}}"#,
        r#"{"LiftUnavailable":{"marks":[[3,9]],"confirmed":[[7,{"counter":3,"nonce":4}]]}}"#,
        r#"{"Raise":{"raise":{"to":2,"attempt":9},"confirmed":[7]}}"#,
    ] {
        let stored = Bytes::from(format!("\x01{json}"));
        let command = ControlCommand::decode(&stored);
        assert_eq!(command.map(|it| it.encode()), Ok(stored));
    }
}

#[test]
fn control_answers_keep_their_names() {
    let json = r#"["Done",{"Refused":"why"},{"Fenced":{"newest":{"counter":3,"nonce":4}}},"Down","Left",{"RoutesRefused":{"ordinals":[1]}},{"Access":"Done"}]"#;
    let answers: Vec<ControlAnswer> = serde_json::from_str(json).expect("released names");
    assert_eq!(serde_json::to_string(&answers).ok().as_deref(), Some(json));
}

#[test]
fn control_rows_keep_their_stored_names() {
    let settings = r#"{"cluster":1,"settings":{"partitions":8,"replication_factor":3,"direct_filters":[]},"version":4,"raise":{"to":5,"attempt":9},"replaced":[2],"splits":[[6,4]]}"#;
    let sinks = [r#""Operator""#, r#""Restored""#, r#"{"Failed":"401"}"#].map(|pause| {
        format!(r#"{{"revision":1,"sinks":[{{"id":1,"revision":1,"name":"db","filters":["a"],"destination":[1],"bytes_max":9,"dead_letter_topic":"d","start":"Now","created_ms":7,"pause":{pause},"is_suspended":true}}]}}"#)
    });
    let sinks = sinks.iter().map(|json| (b'S', json.as_str()));
    for (table, json) in sinks.chain([(b'c', settings)]) {
        let (key, value) = (vec![table], Some(json.as_bytes().to_vec().into()));
        let (row, mut state) = (Row { key, value }, ControlState::default());
        assert_eq!(state.load(row.clone()), Ok(()), "{json}");
        assert_eq!(state.rows(), [row], "{json}");
    }
}

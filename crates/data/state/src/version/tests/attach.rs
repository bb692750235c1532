//! The conditional attach of data format 5.

use super::*;

#[test]
fn a_conditional_attach_keeps_its_encoding() {
    let record = Record::Attach {
        client: phone(),
        clean_start: false,
        session_expiry_s: 60,
        will: None,
        owner: None,
        replaces_foreign: false,
        replaces: Some(Epoch(7)),
    };
    let mut bytes = of_record(&record);
    assert_eq!(bytes[1 + 2 + 5..], [8, 60, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(record.version(), Version(5));
    assert_eq!(Record::decode(&mut bytes), Ok(record));
}

//! Requests for an upgrade, and answers to one: whatever comes, a decision is made within the limit.
#![no_main]

use libfuzzer_sys::fuzz_target;
use magpie_framing::forwarded;
use magpie_framing::upgrade::{HEAD_BYTES_MAX, Rules, accepted, answer};

fuzz_target!(|bytes: &[u8]| {
    let origins = ["https://app.example".to_owned()];
    let rules = Rules {
        path: "/mqtt",
        origins: &origins[..usize::from(bytes.len() % 3 == 0)],
        is_loopback: bytes.len() % 2 == 0,
        has_certificate: bytes.len() % 4 < 2,
    };
    match answer(bytes, rules) {
        None => assert!(bytes.len() < HEAD_BYTES_MAX),
        Some(verdict) => {
            assert!(verdict.length <= bytes.len());
            assert!(verdict.response.starts_with("HTTP/1.1 "));
        }
    }
    let _ = forwarded::client(bytes, ([10, 0, 0, 1], 1).into(), |ip| ip.is_loopback());
    let _ = accepted(bytes, [0; 16]);
});

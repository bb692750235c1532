#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::Change;

const NOW_MS: u64 = 1_800_000_000_400;
const NOW_S: u64 = NOW_MS / 1000;
const YEAR_MS: u64 = 365 * 86_400_000;

fn revoke(tables: &mut Tables, user: &str, now_ms: u64, for_s: u64) -> Result<Changed, Error> {
    let change = Change::RevokeTokens {
        user: user.to_owned(),
        revocation: Revocation::new(now_ms, for_s),
    };
    tables.apply(change, &mut Vec::new())
}

fn tidy(tables: &mut Tables, revision: u64, earlier_ms: u64, later_ms: u64) {
    let change = Change::TidyRevocations {
        revision,
        earlier_ms,
        later_ms,
    };
    tables.apply(change, &mut Vec::new()).unwrap();
}

fn with_ann(now_ms: u64, for_s: u64) -> Tables {
    let mut tables = Tables::default();
    revoke(&mut tables, "ann", now_ms, for_s).unwrap();
    tables
}

#[test]
fn tokens_of_the_same_second_or_without_a_time_are_refused_until_the_end() {
    for now_ms in [NOW_S * 1000, NOW_MS, NOW_S * 1000 + 999] {
        let revocation = Revocation::new(now_ms, 60);
        for issued_s in [None, Some(0), Some(NOW_S)] {
            assert!(revocation.refuses(issued_s, now_ms + 60_000));
            assert!(!revocation.refuses(issued_s, now_ms + 61_000));
        }
        assert!(!revocation.refuses(Some(NOW_S + 1), now_ms));
    }
}

#[test]
fn a_revocation_only_moves_forward() {
    let mut tables = with_ann(NOW_MS, 3600);
    revoke(&mut tables, "ann", NOW_MS + 5000, 1).unwrap();
    revoke(&mut tables, "ann", NOW_MS - 5000, 1).unwrap();
    let expected = Revocation {
        valid_from_s: NOW_S + 6,
        until_ms: (NOW_S + 3601) * 1000,
    };
    assert_eq!(tables.snapshot().revocation("ann"), Some(expected));
}

#[test]
fn a_revocation_ends_by_the_earlier_reading() {
    let mut tables = with_ann(NOW_MS, 60);
    let snapshot = tables.snapshot();
    assert!(!snapshot.has_untidy_revocations(NOW_MS, NOW_MS + YEAR_MS));
    assert!(!snapshot.has_untidy_revocations(NOW_MS - YEAR_MS, NOW_MS));
    tidy(&mut tables, 1, NOW_MS + 61_000, NOW_MS + 61_000);
    assert_eq!(tables.snapshot().revocation_count(), 0);
}

#[test]
fn a_revocation_by_a_clock_that_was_years_ahead_moves_to_the_present() {
    let mut tables = with_ann(NOW_MS + 9 * YEAR_MS, 60);
    tidy(&mut tables, 1, NOW_MS, NOW_MS);
    let expected = Revocation::new(NOW_MS, 60);
    assert_eq!(tables.snapshot().revocation("ann"), Some(expected));
}

#[test]
fn a_delayed_tidying_does_not_move_a_newer_revocation_back() {
    let mut tables = with_ann(NOW_MS, 60);
    tidy(&mut tables, 0, NOW_MS - 60_000, NOW_MS - 60_000);
    let expected = Revocation::new(NOW_MS, 60);
    assert_eq!(tables.snapshot().revocation("ann"), Some(expected));
}

#[test]
fn a_full_table_takes_no_further_user_but_renews_a_known_one() {
    let mut tables = Tables::default();
    for user in 0..REVOCATIONS_MAX {
        revoke(&mut tables, &user.to_string(), NOW_MS, 60).unwrap();
    }
    let refused = revoke(&mut tables, "ann", NOW_MS, 60);
    assert!(matches!(refused, Err(Error::Full(REVOCATIONS_MAX, _))));
    let older = tables.snapshot();
    revoke(&mut tables, "7", NOW_MS + 1000, 60).unwrap();
    let newer = tables.snapshot();
    assert_eq!(Vec::from_iter(newer.revoked_since(&older)), [Some("7")]);
    assert!(newer.has_same_permissions(&older));
}

#[test]
fn revocations_are_rows() {
    let tables = with_ann(NOW_MS, 60);
    let mut loaded = Tables::default();
    for key in tables.keys() {
        let value = tables.value(&key).unwrap();
        let key = Key::decode(&key.encode()).unwrap();
        loaded.load(key, &value).unwrap();
    }
    let loaded = loaded.snapshot();
    assert_eq!(loaded.revocation("ann"), Some(Revocation::new(NOW_MS, 60)));
    assert!(!loaded.has_same_permissions(&tables.snapshot()));
}

#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::Policy;

const NOW_MS: u64 = 1_800_000_000_400;
const NOW_S: u64 = NOW_MS / 1000;
const DAY_MS: u64 = 86_400_000;
const YEAR_MS: u64 = 365 * DAY_MS;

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

fn change(tables: &mut Tables, change: Change) -> Changed {
    tables.apply(change, &mut Vec::new()).unwrap()
}

/// Applies what the leader proposes at this time, and returns the number of changes.
fn keep_up(tables: &mut Tables, now_ms: u64, validity_s: Option<u64>) -> usize {
    let mut changes = 0;
    while let Some(next) = tables.revocation_upkeep(now_ms, now_ms, validity_s) {
        change(tables, next);
        changes += 1;
    }
    changes
}

/// The tables as they are after a restart.
fn reloaded(tables: &Tables) -> Tables {
    let mut loaded = Tables::default();
    for key in tables.keys() {
        let value = tables.value(&key).unwrap();
        let key = Key::decode(&key.encode()).unwrap();
        loaded.load(key, &value).unwrap();
    }
    loaded
}

fn is_refused(tables: &Tables, user: &str, issued_s: u64, now_ms: u64) -> bool {
    let policy = Policy::new(&reloaded(tables));
    let issued_s = Some(issued_s);
    policy.is_revoked(user, issued_s, now_ms) || policy.tables().is_below_lowest_iat(issued_s)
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
    revoke(&mut tables, "ben", NOW_MS, OPEN_S).unwrap();
    for (earlier_ms, later_ms) in [(NOW_MS, NOW_MS + YEAR_MS), (NOW_MS - YEAR_MS, NOW_MS)] {
        assert_eq!(
            tables.revocation_upkeep(earlier_ms, later_ms, Some(60)),
            None
        );
    }
    keep_up(&mut tables, NOW_MS + 61_000, None);
    assert!(!is_refused(&tables, "ann", NOW_S, NOW_MS + 61_000));
    assert_eq!(tables.snapshot().revocation_count(), 1);
}

#[test]
fn without_a_duration_a_revocation_lasts_for_good_also_if_it_is_of_format_8() {
    let mut tables = with_ann(NOW_MS, FORMER_DEFAULT_S);
    for (user, for_s) in [
        ("ben", None),
        ("cy", Some(FORMER_DEFAULT_S)),
        ("di", Some(60)),
    ] {
        let user = user.to_owned();
        let revocation = Revocation::starting(NOW_MS, for_s);
        change(&mut tables, Change::RevokeTokens { user, revocation });
    }
    let later_ms = NOW_MS + 200 * YEAR_MS;
    keep_up(&mut tables, later_ms, None);
    assert_eq!(tables.snapshot().revocation("di"), None);
    let refused = ["ann", "ben", "cy"].map(|it| is_refused(&tables, it, NOW_S, later_ms));
    assert_eq!(refused, [true, true, false]);
}

#[test]
fn the_tidying_in_a_log_of_format_8_still_goes_by_the_stored_ends() {
    let mut tables = with_ann(NOW_MS, FORMER_DEFAULT_S);
    revoke(&mut tables, "ben", NOW_MS, OPEN_S).unwrap();
    let end_ms = tables.snapshot().revocation("ann").unwrap().until_ms;
    for (now_ms, count) in [(end_ms - 1, 2), (end_ms, 1)] {
        tidy(&mut tables, 2, now_ms, now_ms);
        assert_eq!(tables.snapshot().revocation_count(), count);
    }
}

#[test]
fn the_end_by_the_longest_validity_revives_no_token() {
    let mut tables = with_ann(NOW_MS, OPEN_S);
    let end_ms = tables
        .snapshot()
        .revocation("ann")
        .unwrap()
        .ends_ms(Some(3600));
    assert_eq!(keep_up(&mut tables, end_ms - 1, Some(3600)), 0);
    assert_eq!(keep_up(&mut tables, end_ms, Some(3600)), 1);
    assert_eq!(tables.snapshot().revocation_count(), 0);
    assert!(is_refused(&tables, "ann", NOW_S, end_ms));
    assert!(tables.snapshot().is_below_lowest_iat(None));
    assert!(!is_refused(&tables, "ann", NOW_S + 1, end_ms));
    change(&mut tables, Change::LiftLowestIat);
    assert!(!is_refused(&tables, "ann", NOW_S, end_ms));
}

#[test]
fn a_lowest_iat_by_a_clock_that_was_years_ahead_moves_to_the_present() {
    let mut tables = with_ann(NOW_MS + YEAR_MS, OPEN_S);
    keep_up(&mut tables, NOW_MS + YEAR_MS + DAY_MS, Some(3600));
    keep_up(&mut tables, NOW_MS, Some(3600));
    assert!(is_refused(&tables, "ann", NOW_S, NOW_MS));
    assert!(!is_refused(&tables, "ann", NOW_S + 1, NOW_MS));
}

#[test]
fn an_erased_name_leaves_the_rows_and_its_revocation_holds_until_it_is_lifted() {
    let mut tables = with_ann(NOW_MS, OPEN_S);
    let older = tables.snapshot();
    let user = || "ann".to_owned();
    let mut touched = Vec::new();
    tables
        .apply(Change::EraseRevokedName { user: user() }, &mut touched)
        .unwrap();
    let digest = "\x0049915e0d7d4b402e3017d010bc1c0e83cac6c797d6c16e66340fe3268693a6a1";
    let [named, nameless] = [user(), digest.to_owned()].map(Key::Revocation);
    assert_eq!(touched, [named.clone(), nameless.clone(), Key::Counters]);
    assert_eq!(tables.value(&named), None);
    assert_eq!(Vec::from_iter(tables.keys()), [Key::Counters, nameless]);
    assert_eq!(tables.snapshot().revoked_since(&older).count(), 0);
    assert!(is_refused(&tables, "ann", NOW_S, NOW_MS));

    for expected in [Changed::Done, Changed::Absent] {
        assert_eq!(
            change(&mut tables, Change::LiftRevocation { user: user() }),
            expected
        );
    }
    assert!(!is_refused(&tables, "ann", NOW_S, NOW_MS));
    assert_eq!(keep_up(&mut tables, NOW_MS + DAY_MS, Some(60)), 0);
}

#[test]
fn many_revocations_end_in_bounded_steps() {
    let mut tables = Tables::default();
    for user in 0..2500 {
        revoke(&mut tables, &user.to_string(), NOW_MS, OPEN_S).unwrap();
    }
    let older = tables.snapshot();
    revoke(&mut tables, "7", NOW_MS + 1000, 60).unwrap();
    let newer = tables.snapshot();
    assert_eq!(Vec::from_iter(newer.revoked_since(&older)), [Some("7")]);
    assert_eq!(newer.affected_since(&older), Some(Vec::new()));
    assert_eq!(keep_up(&mut tables, NOW_MS + DAY_MS, Some(3600)), 3);
    assert_eq!(
        Vec::from_iter(tables.keys()),
        [Key::Counters, Key::LowestIat]
    );
    assert_eq!(older.revocation_count(), 2500);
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
    let mut tables = with_ann(NOW_MS, 60);
    // Filling the table would take most of a minute in a debug build.
    tables.now.revocations.len = REVOCATIONS_MAX;
    let refused = revoke(&mut tables, "ben", NOW_MS, 60).unwrap_err();
    assert!(refused.to_string().contains("auth.jwt_lifetime_max"));
    revoke(&mut tables, "ann", NOW_MS + 1000, 60).unwrap();
    assert!(is_refused(&tables, "ann", NOW_S + 1, NOW_MS));
}

#[test]
fn revocations_are_rows() {
    let tables = with_ann(NOW_MS, 60);
    let loaded = reloaded(&tables).snapshot();
    assert_eq!(loaded.revocation("ann"), Some(Revocation::new(NOW_MS, 60)));
}

//! Which cluster a restore means, and whose erasures apply.

use magpie_backup::index_by_clock;

use super::*;

/// Another restore of the same ancestor.
const THIRD: ClusterId = ClusterId(RELATED.0 + (1 << 40));

fn restored_at(hour: i64) -> u64 {
    index_by_clock(at(hour).as_millisecond().unsigned_abs(), 0).unwrap()
}

fn chosen(catalog: &Catalog, cluster: Option<ClusterId>, hour: i64) -> Result<Timestamp, NoChoice> {
    catalog
        .choose(cluster, Some(at(hour)))
        .map(|it| it.name.time)
}

#[test]
fn a_successor_is_meant_and_its_erasures_apply() {
    let dir = Directory::new();
    dir.store_chain(CLUSTER, 0, &[0, 1, 2]);
    dir.store_chain(RELATED, restored_at(3), &[4, 5]);
    let catalog = dir.catalog(9);
    assert_eq!(
        [1, 9].map(|it| chosen(&catalog, None, it)),
        [Ok(at(1)), Ok(at(5))]
    );
    let later = catalog.later(&catalog.of(CLUSTER)[1], CLUSTER);
    assert_eq!(
        later,
        [vec![name(2, true)], vec![name(5, true), name(4, false)]]
    );
    assert_eq!(catalog.copies(CLUSTER, CLUSTER), []);
}

#[test]
fn a_copy_makes_the_operator_choose_and_its_erasures_do_not_apply() {
    let dir = Directory::new();
    dir.store_chain(CLUSTER, 0, &[0, 2]);
    dir.store_chain(RELATED, restored_at(1), &[3]);
    let catalog = dir.catalog(9);
    for hour in [0, 9] {
        assert_eq!(
            chosen(&catalog, None, hour),
            Err(NoChoice::Ambiguous(vec![CLUSTER, RELATED]))
        );
    }
    assert_eq!(chosen(&catalog, Some(CLUSTER), 9), Ok(at(2)));
    assert_eq!(
        (catalog.line(CLUSTER), catalog.copies(CLUSTER, CLUSTER)),
        (vec![CLUSTER], vec![RELATED])
    );

    // The real restore ends the doubt.
    dir.store_chain(THIRD, restored_at(4), &[5]);
    let catalog = dir.catalog(9);
    assert_eq!(chosen(&catalog, None, 9), Ok(at(5)));
    assert_eq!(catalog.line(CLUSTER), [CLUSTER, THIRD]);
}

#[test]
fn an_empty_cluster_is_not_taken_for_the_lost_one() {
    let dir = Directory::new();
    dir.store_chain(CLUSTER, 100, &[0]);
    dir.store_chain(UNRELATED, 1, &[2]);
    let catalog = dir.catalog(9);
    assert!(matches!(chosen(&catalog, None, 9), Err(NoChoice::Ambiguous(it)) if it.len() == 2));
    assert_eq!(chosen(&catalog, None, 1), Ok(at(0)));
}

#[test]
fn the_erasures_of_a_backups_own_cluster_apply_whichever_is_meant() {
    let dir = Directory::new();
    dir.store_chain(CLUSTER, 0, &[0, 3]);
    dir.store_chain(RELATED, restored_at(1), &[2]);
    let catalog = dir.catalog(9);
    assert_eq!(
        catalog.later(&catalog.of(CLUSTER)[0], RELATED),
        [[name(3, true)], [name(2, false)]]
    );
    assert_eq!(catalog.copies(CLUSTER, RELATED), []);
}

#[test]
fn a_restore_under_a_fast_clock_makes_no_successor() {
    let dir = Directory::new();
    dir.store_chain(CLUSTER, 0, &[0, 1]);
    dir.store_chain(RELATED, restored_at(5), &[2]);
    let catalog = dir.catalog(9);
    assert!(matches!(
        chosen(&catalog, None, 9),
        Err(NoChoice::Ambiguous(_))
    ));
    assert_eq!(catalog.copies(CLUSTER, CLUSTER), [RELATED]);
}

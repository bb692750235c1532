//! A cluster whose data is rolled back to a snapshot, so that its newer backups have lower log indexes.

use super::*;

/// The snapshot is taken after hour 0, and restored after hour 20.
fn rolled_back(hours_after: [i64; 2]) -> Directory {
    let dir = Directory::new();
    for (index, hour) in [10, 100, 200, 20, 30]
        .into_iter()
        .zip([0, 10, 20].into_iter().chain(hours_after))
    {
        dir.store_chain(CLUSTER, index, &[hour]);
    }
    dir
}

#[test]
fn the_job_continues_and_keeps_the_backups_from_after_a_rollback() {
    let dir = rolled_back([21, 22]);
    assert_eq!(dir.obsolete(2, name(22, false), 23), [0]);
    assert_eq!(dir.base(23, &[]), name(22, false).to_string());
    // The clock may be rolled back too.
    assert_eq!(rolled_back([1, 2]).obsolete(2, name(2, false), 3), [0]);
}

#[test]
fn a_restore_asks_and_applies_no_erasure_across_a_rollback() {
    let catalog = rolled_back([21, 22]).catalog(23);
    for cluster in [None, Some(CLUSTER)] {
        let chosen = catalog.choose(cluster, Some(at(21))).map(|it| it.name);
        assert_eq!(
            chosen,
            Err(NoChoice::Disordered([name(20, false), name(21, false)]))
        );
    }
    assert!(catalog.choose(None, Some(at(20))).is_ok());
    let newest_after = |hour| {
        let chosen = catalog.entries().find(|it| it.name.time == at(hour));
        Vec::from_iter(
            catalog
                .later(chosen.unwrap(), CLUSTER)
                .iter()
                .map(|it| it[0].time),
        )
    };
    assert_eq!(newest_after(0), [at(20), at(22)]);
    assert_eq!(newest_after(21), [at(22); 2]);
}

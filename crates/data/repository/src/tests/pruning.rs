//! The rule of `--keep`, over random directories: several clusters, wrong clocks, and files that are missing, damaged or unreadable.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::*;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    Missing,
    Truncated,
    Unreadable,
}

/// One run of a job, and what has happened to its files since.
#[derive(Debug, Clone, Copy)]
struct Run {
    cluster: ClusterId,
    is_incremental: bool,
    is_encrypted: bool,
    has_sidecar: bool,
    /// The error of its clock, in years.
    skew: i64,
    of_file: Fault,
    of_sidecar: Fault,
}

fn runs(faults: &'static [Fault]) -> impl Strategy<Value = Vec<Run>> {
    let clusters = select(&[CLUSTER, CLUSTER, CLUSTER, RELATED, UNRELATED][..]);
    let parts = (
        clusters,
        any::<[bool; 3]>(),
        select(&[0, 0, 0, 0, -1, 1][..]),
        select(faults),
        select(faults),
    );
    let run = parts.prop_map(
        |(cluster, [is_incremental, is_encrypted, is_plain], skew, of_file, of_sidecar)| Run {
            cluster,
            is_incremental,
            is_encrypted,
            has_sidecar: is_incremental || is_encrypted || !is_plain,
            skew,
            of_file,
            of_sidecar,
        },
    );
    prop::collection::vec(run, 0..16)
}

fn damage(dir: &Directory, file: &str, fault: Fault) {
    let path = dir.location.path(file);
    let Ok(bytes) = std::fs::read(&path) else {
        return;
    };
    match fault {
        Fault::None => Ok(()),
        Fault::Missing => std::fs::remove_file(path),
        Fault::Truncated => std::fs::write(path, &bytes[..bytes.len() - 7]),
        // Even root cannot read a directory as a file.
        Fault::Unreadable => std::fs::remove_file(&path).and_then(|()| std::fs::create_dir(path)),
    }
    .unwrap();
}

/// Stores the runs and a last, intact one of [`CLUSTER`]. Returns them in their true order, each with whether `--keep` removes it.
fn prune(mut runs: Vec<Run>, last_is_incremental: bool, keep: usize) -> Vec<(Run, Backup, bool)> {
    runs.push(Run {
        cluster: CLUSTER,
        is_incremental: last_is_incremental,
        is_encrypted: false,
        has_sidecar: true,
        skew: 0,
        of_file: Fault::None,
        of_sidecar: Fault::None,
    });
    let (dir, mut newest, mut stored) = (Directory::new(), BTreeMap::new(), Vec::new());
    for (hour, run) in (0..).zip(runs) {
        let base = newest
            .get(&run.cluster)
            .copied()
            .filter(|_| run.is_incremental);
        let name = Name {
            is_encrypted: run.is_encrypted,
            ..name(hour + run.skew * 8760, base.is_some())
        };
        newest.insert(run.cluster, name);
        let backup = Backup {
            cluster: run.cluster,
            name,
            base,
            index: hour.unsigned_abs(),
            has_sidecar: run.has_sidecar,
        };
        dir.store(backup);
        damage(&dir, &name.to_string(), run.of_file);
        damage(&dir, &format!("{name}.json"), run.of_sidecar);
        stored.push((run, backup));
    }
    let catalog = dir.catalog(100);
    let obsolete = catalog.obsolete(CLUSTER, NonZeroUsize::new(keep).unwrap(), newest[&CLUSTER]);
    let is_removed = |name| obsolete.iter().any(|it| it.has(name));
    Vec::from_iter(
        stored
            .into_iter()
            .map(|(run, it)| (run, it, is_removed(it.name))),
    )
}

#[test]
fn a_chain_stays_while_an_unreadable_backup_may_continue_it() {
    let dir = Directory::new();
    for hours in [&[0_i64, 1][..], &[2], &[3]] {
        dir.store_chain(CLUSTER, hours[0].unsigned_abs(), hours);
    }
    for suffix in ["", ".json"] {
        damage(
            &dir,
            &format!("{}{suffix}", name(1, true)),
            Fault::Unreadable,
        );
    }
    assert!(dir.catalog(4).unidentified()[0].is_unreadable);
    assert_eq!(dir.obsolete(1, name(3, false), 4), [2]);
}

#[test]
fn a_backup_without_history_replaces_none_with_history() {
    let dir = Directory::new();
    for hour in 0..3_i64 {
        dir.store_chain(CLUSTER, hour.unsigned_abs(), &[hour]);
        let path = dir.location.path(&format!("{}.json", name(hour, false)));
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(path, text.replace("false", &(hour > 0).to_string())).unwrap();
    }
    assert_eq!(dir.obsolete(1, name(2, false), 3), [1]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, rng_seed: RngSeed::Fixed(66), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_backup_is_removed_only_on_evidence(
        runs in runs(&[Fault::None, Fault::None, Fault::None, Fault::None, Fault::Missing, Fault::Truncated, Fault::Unreadable]),
        last_is_incremental: bool,
        keep in 1..4_usize,
    ) {
        let all = prune(runs, last_is_incremental, keep);
        prop_assert!(!all[all.len() - 1].2);
        for (at, (run, backup, _)) in all.iter().enumerate().filter(|it| it.1.2) {
            prop_assert_eq!(backup.cluster, CLUSTER);
            let has_sidecar = run.has_sidecar && run.of_sidecar == Fault::None;
            let has_header = !run.is_encrypted && matches!(run.of_file, Fault::None | Fault::Truncated);
            prop_assert!(has_sidecar || has_header);
            let newer = all[at + 1..].iter().filter(|(run, it, is_removed)| {
                it.cluster == CLUSTER && it.base.is_none() && run.of_file == Fault::None && !is_removed
            });
            prop_assert!(newer.count() >= keep);
        }
    }

    #[test]
    fn a_job_keeps_exactly_its_newest_chains(runs in runs(&[Fault::None]), last_is_incremental: bool, keep in 1..4_usize) {
        // A date in the past looks like a rollback.
        let runs = runs.into_iter().map(|it| Run { skew: it.skew.max(0), ..it });
        let all = prune(runs.collect(), last_is_incremental, keep);
        let mut fulls = 0;
        for (_, backup, is_removed) in all.iter().rev().filter(|it| it.1.cluster == CLUSTER) {
            prop_assert_eq!(*is_removed, fulls >= keep);
            fulls += usize::from(backup.base.is_none());
        }
    }
}

//! Long histories: the files that a read, a restart and an erasure open, and directories that are outdated or damaged.

use std::os::unix::fs::MetadataExt as _;

use super::*;
use crate::Erased;

/// Run `n` has a message of the topic `busy`, and one of `quiet/n` from the sender `user-n`.
fn long_history(runs: u64) -> Replica {
    let replica = Replica::new();
    for run in 0..runs {
        let message = |position, topic: String, sender: String| Message {
            topic: topic.into(),
            sender: sender.into(),
            ..Message::at(position)
        };
        let both = [
            message(2 * run + 1, "busy".into(), "ann".into()),
            message(2 * run + 2, format!("quiet/{run}"), format!("user-{run}")),
        ];
        replica
            .series
            .append(both.iter().map(Message::entry), 2 * run + 2);
        replica.flush();
        replica.update_directories();
    }
    replica
}

/// Restarts with an empty cache.
fn reopen(replica: &mut Replica, cache: Cache, is_erased: fn(&Entry<'_>) -> bool) -> Cache {
    let store = StoreFiles::open(replica.dir.path().into(), &cache)
        .unwrap()
        .filtered_by(move || is_erased);
    store.use_fifth_format(|_| None);
    replica.series = store.series(7);
    cache
}

fn ample() -> Cache {
    Cache::new(1000, 1 << 20)
}

fn named(replica: &Replica, extension: &str) -> Vec<PathBuf> {
    Vec::from_iter(
        replica
            .files()
            .into_iter()
            .filter(|it| it.extension().is_some_and(|it| it == extension)),
    )
}

fn first_page(replica: &Replica, selection: Selection<'_>) -> Vec<u64> {
    let mut positions = Vec::new();
    let visit = |it: &Found<'_>| {
        positions.push(it.position);
        if positions.len() < 3 {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    };
    scan(&[replica.series.view()], selection, visit).unwrap();
    positions
}

fn of_prefix(prefix: &str) -> Selection<'_> {
    Selection {
        topics: Topics::Prefix(prefix.as_bytes()),
        ..Selection::of(Span::ALL)
    }
}

#[test]
fn reads_and_erasures_open_only_the_runs_that_they_need() {
    let mut replica = long_history(200);
    let directories = named(&replica, "directory").len() as u64;
    assert!((1..=7).contains(&directories), "{directories}");
    let cases: [fn(&Replica); 6] = [
        |it| {
            assert_eq!(
                backwards(&[it.series.view()], "none", Span::ALL).unwrap(),
                []
            )
        },
        |it| {
            assert_eq!(
                backwards(&[it.series.view()], "quiet/5", Span::ALL)
                    .unwrap()
                    .len(),
                1
            )
        },
        |it| {
            assert_eq!(
                first_page(it, Selection::of_topic(b"busy", Span::ALL)),
                [1, 3, 5]
            )
        },
        |it| {
            assert_eq!(
                first_page(
                    it,
                    Selection {
                        after: Some((b"busy", 101)),
                        ..of_prefix("b")
                    }
                ),
                [103, 105, 107]
            )
        },
        |it| assert_eq!(first_page(it, of_prefix("quiet/")), [2, 4, 22]),
        |it| {
            let suspects = Suspects {
                messages: vec![(b"busy", 397)],
                topics: vec![b"quiet/9"],
                senders: vec![b"user-7"],
                ..Suspects::default()
            };
            assert_eq!(it.series.suspect_runs(&suspects).unwrap().len(), 1);
        },
    ];
    for (number, case) in cases.into_iter().enumerate() {
        let cache = reopen(&mut replica, ample(), |_| false);
        case(&replica);
        assert!(
            cache.open_files() <= directories + 10,
            "case {number}: {}",
            cache.open_files()
        );
    }
}

#[test]
fn a_scan_of_everything_stays_within_the_budgets() {
    let mut replica = long_history(60);
    let cache = reopen(&mut replica, Cache::new(4, 500), |_| false);
    let mut count = 0;
    let visit = |_: &Found<'_>| {
        count += 1;
        assert!(cache.open_files() <= 4);
        ControlFlow::<()>::Continue(())
    };
    scan(&[replica.series.view()], Selection::of(Span::ALL), visit).unwrap();
    assert_eq!(count, 120);
    assert_eq!(
        backwards(&[replica.series.view()], "busy", Span::ALL)
            .unwrap()
            .len(),
        60
    );
    assert!(
        (1..=500).contains(&cache.index_bytes()),
        "{}",
        cache.index_bytes()
    );
}

#[test]
fn a_restart_reads_no_run_that_a_directory_lists_with_its_size() {
    let mut replica = long_history(30);
    let path = replica.dir.path().join("7-2-4.run");
    let bytes = path.metadata().unwrap().len() as usize;
    for (length, holes) in [(bytes, 0), (bytes - 1, 1)] {
        std::fs::write(&path, vec![0; length]).unwrap();
        replica.restart();
        assert_eq!(replica.series.view().holes(Span::ALL).len(), holes);
    }
}

#[test]
fn a_damaged_directory_hides_nothing_and_is_written_again() {
    let mut replica = long_history(30);
    let (all, path) = (
        replica.all().unwrap(),
        named(&replica, "directory").remove(0),
    );
    let intact = std::fs::read(&path).unwrap();
    for at in (0..intact.len()).step_by(97) {
        let mut bytes = intact.clone();
        bytes[at] ^= 4;
        std::fs::write(&path, bytes).unwrap();
        replica.restart();
        let of_prefix = scanned(&[replica.series.view()], of_prefix("")).unwrap();
        assert_eq!(of_prefix, all, "byte {at}");
        replica.restart();
        assert_eq!(
            backwards(&[replica.series.view()], "quiet/1", Span::ALL)
                .unwrap()
                .len(),
            1,
            "byte {at}"
        );
    }
    std::fs::write(&path, &intact[1..]).unwrap();
    replica.restart();
    replica.update_directories();
    let cache = reopen(&mut replica, ample(), |_| false);
    assert_eq!(
        backwards(&[replica.series.view()], "none", Span::ALL).unwrap(),
        []
    );
    assert!(cache.open_files() < 12, "{}", cache.open_files());
}

#[test]
fn an_erasure_rewrites_only_its_runs_and_reaches_the_directories() {
    let mut replica = long_history(30);
    reopen(&mut replica, ample(), |it| {
        it.topic == b"quiet/11" || it.sender == b"user-12" || it.sender == b"user-25"
    });
    let inodes = |it: &Replica| {
        Vec::from_iter(
            named(it, "run")
                .iter()
                .map(|it| it.metadata().map(|it| (it.ino(), it.len())).unwrap()),
        )
    };
    let is_on_disk = |it: &Replica, text: &str| {
        it.files().iter().any(|it| {
            std::fs::read(it)
                .unwrap()
                .windows(text.len())
                .any(|it| it == text.as_bytes())
        })
    };
    let mut suspects = Suspects {
        topics: vec![b"quiet/11"],
        senders: vec![b"user-12", b"user-25"],
        ..Suspects::default()
    };
    // First the recent runs, and then all.
    for (from_ms, rewritten, left) in [(1040, 1, [true, true, false]), (0, 2, [false; 3])] {
        suspects.from_ms = from_ms;
        let before = inodes(&replica);
        replica.erase(&suspects, UNLIMITED.rewrites).unwrap();
        assert_eq!(
            inodes(&replica)
                .iter()
                .filter(|it| !before.contains(it))
                .count(),
            rewritten
        );
        assert_eq!(
            ["quiet/11", "quiet/12", "quiet/25"].map(|it| is_on_disk(&replica, it)),
            left
        );
    }
    replica.restart();
    assert_eq!(replica.all().unwrap().len(), 57);
}

#[test]
fn a_read_backwards_fails_only_when_it_reaches_a_hole() {
    let mut replica = long_history(30);
    std::fs::remove_file(replica.dir.path().join("7-14-16.run")).unwrap();
    replica.restart();
    let mut found = Vec::new();
    let result = newest_first(
        &[replica.series.view()],
        b"busy",
        Span::ALL,
        &mut Bookmarks::default(),
        collect(&mut found),
    );
    assert!(matches!(result, Err(Error::Incomplete)));
    assert_eq!(found.len(), 19);
}

#[test]
fn of_two_overlapping_fills_only_the_first_counts() {
    let replica = Replica::new();
    replica.series.skip_to(20).unwrap();
    let fills =
        [(0, 15), (10, 20)].map(|(above, upto)| replica.series.fill(Span { above, upto }).unwrap());
    fills.into_iter().for_each(|it| it.finish().unwrap());
    assert_eq!(
        replica.series.view().holes(Span::ALL),
        [Span {
            above: 15,
            upto: 20
        }]
    );
    assert_eq!(replica.files().len(), 1);
}

#[test]
fn both_positions_of_erasures_survive_a_restart() {
    let replica = Replica::new();
    let (partly, name) = (
        Erased {
            recent: 0x20,
            old: 0x10,
        },
        || replica.files().remove(0),
    );
    open(&replica.dir).set_erased(partly).unwrap();
    assert!(name().ends_with("erased-20-10"));
    let store = open(&replica.dir);
    assert!(store.is_clear_of(partly) && !store.is_clear_of(Erased::upto(0x11)));
    store.set_erased(Erased::upto(0x20)).unwrap();
    assert!(name().ends_with("erased-20"));
}

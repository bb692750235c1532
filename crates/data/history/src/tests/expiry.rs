//! The cost of removing expired entries.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::*;

/// Each period has this many messages, one a millisecond.
const PERIOD: u64 = 20;
const LIFETIME: u64 = 150 * PERIOD;

/// Every third message expires.
fn expiry_of(entry: &Entry<'_>) -> Option<u64> {
    entry
        .position
        .is_multiple_of(3)
        .then_some(entry.time_ms + LIFETIME)
}

fn reopen(replica: &mut Replica, until_ms: &Arc<AtomicU64>) {
    let until_ms = Arc::clone(until_ms);
    let store = StoreFiles::open(replica.dir.path().into(), &Cache::new(3, 600))
        .unwrap()
        .filtered_by(move || {
            let until_ms = until_ms.load(Relaxed);
            move |entry| expiry_of(entry).is_some_and(|it| it <= until_ms)
        });
    store.use_fifth_format(expiry_of);
    replica.series = store.series(7);
}

fn expire(replica: &Replica, until_ms: &AtomicU64, rewrites: Rewrites) {
    until_ms.store(rewrites.now_ms, Relaxed);
    let suspects = Suspects {
        expired_ms: Some(rewrites.now_ms),
        ..Suspects::default()
    };
    replica.erase(&suspects, rewrites).unwrap();
    assert!(replica.series.next_expiry_ms() > Some(rewrites.now_ms));
}

fn rewrites(now_ms: u64) -> Rewrites {
    Rewrites {
        now_ms,
        expire_every_ms: PERIOD,
        end_mask: 1,
        ..UNLIMITED.rewrites
    }
}

fn assert_only_live_ones_are_stored(replica: &mut Replica, upto: u64, now_ms: u64) {
    replica.restart();
    let live = messages(0, upto)
        .into_iter()
        .filter(|it| expiry_of(&it.entry()).is_none_or(|at| at > now_ms));
    assert_eq!(replica.all().unwrap(), sorted(live.collect()));
}

#[test]
fn expiry_at_most_doubles_the_writes() {
    let end = 2 * LIFETIME;
    let (mut plain, mut expiring, until_ms) = (Replica::new(), Replica::new(), Arc::default());
    reopen(&mut expiring, &until_ms);
    let usual = writes_upto(&mut plain, end, |_, _| ());
    let written = writes_upto(&mut expiring, end, |replica, rewrites| {
        expire(replica, &until_ms, rewrites)
    });
    assert!(
        written <= 2 * usual,
        "{written} entries written, against {usual}"
    );
    let files = expiring.files().len();
    assert!(files < 60, "{files} files");
    assert_only_live_ones_are_stored(&mut expiring, end, 1000 + end);
}

/// Appends, calls `each_period` and merges. Returns the number of entries that were written to files.
fn writes_upto(replica: &mut Replica, end: u64, each_period: impl Fn(&Replica, Rewrites)) -> u64 {
    let (mut files, mut written) = (BTreeSet::new(), 0);
    let mut count_writes = |replica: &Replica| {
        for (path, run) in replica
            .series
            .view()
            .files
            .runs
            .iter()
            .map(|it| (&it.path, it.summary))
        {
            let is_new = files.insert((path.clone(), path.metadata().unwrap().ino(), run.messages));
            written += if is_new { run.messages } else { 0 };
        }
    };
    for upto in (PERIOD..=end).step_by(PERIOD as usize) {
        replica.append_upto(upto);
        replica.flush();
        let rewrites = rewrites(1000 + upto);
        count_writes(replica);
        each_period(replica, rewrites);
        count_writes(replica);
        while replica
            .series
            .merge(MergeLimits {
                rewrites,
                ..UNLIMITED
            })
            .unwrap()
        {
            count_writes(replica);
        }
    }
    written
}

#[test]
fn a_run_of_an_older_format_is_read_for_its_expiry_and_divided() {
    let (mut replica, until_ms) = (Replica::new(), Arc::default());
    replica.series = StoreFiles::open(replica.dir.path().into(), &Cache::new(3, 600))
        .unwrap()
        .filtered_by(|| |_| false)
        .series(7);
    replica.append_upto(400);
    replica.flush();
    reopen(&mut replica, &until_ms);
    assert_eq!(replica.series.next_expiry_ms(), Some(0));
    let (path, whole) = (
        replica.files().remove(0),
        std::fs::read(&replica.files()[0]).unwrap(),
    );
    expire(&replica, &until_ms, rewrites(1000));
    assert_eq!(std::fs::read(&path).unwrap(), whole);

    let now_ms = 1100 + LIFETIME;
    expire(&replica, &until_ms, rewrites(now_ms));
    let ends = Vec::from_iter(replica.series.view().runs().map(|it| it.span.upto));
    assert!(
        ends.len() > 4 && ends.iter().all(|it| it % 2 == 1 || *it == 400),
        "{ends:?}"
    );
    assert_only_live_ones_are_stored(&mut replica, 400, now_ms);

    // A crash before the run is deleted undoes the division.
    std::fs::write(&path, whole).unwrap();
    assert_only_live_ones_are_stored(&mut replica, 400, 0);
    assert_eq!(replica.files(), [path]);
}

#[test]
fn recent_runs_stay_small_while_their_messages_can_be_deleted() {
    let replica = Replica::with_runs(8);
    let can_merge = |now_ms, deletable_ms| {
        replica.series.can_merge(MergeLimits {
            rewrites: Rewrites {
                now_ms,
                erase_every_ms: PERIOD,
                deletable_ms,
                ..UNLIMITED.rewrites
            },
            ..UNLIMITED
        })
    };
    assert_eq!(
        [
            can_merge(1100, 5000),
            can_merge(1200, 5000),
            can_merge(1100, 0)
        ],
        [false, true, true]
    );
}

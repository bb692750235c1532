//! The online rewrite of the store: it frees the disk, and loses nothing to concurrent changes or to crashes.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use magpie_storage::{Batch, KeyValue, SledStore, Tree};

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

fn open(home: &Path) -> SledStore {
    SledStore::open(home.join("db"), 1 << 20).unwrap()
}

fn put(tree: &dyn Tree, key: &[u8], value: &[u8]) {
    let mut batch = Batch::default();
    batch.put(key.to_vec(), value.to_vec());
    tree.apply(batch).unwrap();
}

fn rows(store: &SledStore, name: &str) -> Rows {
    let mut rows = Rows::new();
    let mut each = |key: &[u8], value: &[u8]| rows.insert(key.into(), value.into()).is_none();
    let tree = store.tree(name).unwrap();
    tree.scan_prefix(b"", b"", &mut each).unwrap();
    rows
}

fn names_in(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.collect()
}

/// The batch with this number, also applied to `model`. It sets some rows, deletes others, and stores its number under the empty key.
fn batch(number: u64, model: &mut Rows) -> Batch {
    let mut batch = Batch::default();
    for change in number * 20..(number + 1) * 20 {
        let key = (change * 7919 % 1500).to_be_bytes().to_vec();
        if change % 7 == 0 {
            model.remove(&key);
            batch.delete(key);
        } else {
            model.insert(key.clone(), change.to_be_bytes().to_vec());
            batch.put(key, change.to_be_bytes().to_vec());
        }
    }
    model.insert(Vec::new(), number.to_be_bytes().to_vec());
    batch.put(Vec::new(), number.to_be_bytes().to_vec());
    batch
}

/// Opens a store whose file plain sled has grown to 100 MiB. Also returns the key of the only row that is left.
fn grown() -> (tempfile::TempDir, SledStore, u32) {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("db/db");
    let config = sled::Config::new().path(home.path().join("db"));
    let config = config.segment_size(8 << 20).flush_every_ms(None);
    let db = config.open().unwrap();
    let tree = db.open_tree("one").unwrap();
    let mut count = 0_u32;
    while fs::metadata(&file).unwrap().len() < 100 << 20 {
        tree.insert(count.to_be_bytes(), vec![7; 60_000]).unwrap();
        count += 1;
    }
    // The last row stays, at the end of the file.
    for key in 0..count - 1 {
        tree.remove(key.to_be_bytes()).unwrap();
    }
    db.flush().unwrap();
    drop((tree, db));

    let store = open(home.path());
    (home, store, count - 1)
}

#[test]
fn a_file_that_an_older_release_has_grown_shrinks_by_itself() {
    // Now and then sled has moved the row and truncated the file itself, so that no rewrite is due.
    let is_large =
        |home: &Path| fs::metadata(home.join("db/db")).is_ok_and(|it| it.len() >= 64 << 20);
    let (home, store, key) = std::iter::repeat_with(grown)
        .take(10)
        .find(|(home, store, _)| is_large(home.path()) || store.usage().rewrites > 0)
        .unwrap();
    let file = home.path().join("db/db");
    let deadline = Instant::now() + Duration::from_secs(120);
    while store.usage().rewrites == 0 {
        assert!(Instant::now() < deadline, "{:?}", store.usage());
        thread::sleep(Duration::from_millis(50));
    }
    assert!(fs::metadata(&file).unwrap().len() <= 16 << 20);
    assert_eq!(names_in(home.path()), ["db"]);
    let last = (key.to_be_bytes().to_vec(), vec![7; 60_000]);
    assert!(rows(&store, "one") == Rows::from([last]));
    assert_eq!(store.usage().live_bytes, 4 + 60_000 + 16);
}

#[test]
fn deleted_values_are_in_no_file_afterwards() {
    let home = tempfile::tempdir().unwrap();
    let is_stored = |value: &str| {
        let file = fs::read(home.path().join("db/db")).unwrap();
        String::from_utf8_lossy(&file).contains(value)
    };
    let store = open(home.path());
    let tree = store.tree("one").unwrap();
    put(&*tree, b"key", b"the first value");
    put(&*tree, b"key", b"the second value");
    store.flush().unwrap();
    assert!(is_stored("the first value"));
    store.rewrite().unwrap();
    assert!(!is_stored("the first value") && is_stored("the second value"));
    assert_eq!(names_in(home.path()), ["db"]);
}

#[test]
fn changes_during_rewrites_are_kept() {
    let home = tempfile::tempdir().unwrap();
    let store = open(home.path());
    let tree = store.tree("rows").unwrap();
    let mut model = Rows::new();
    let is_over = AtomicBool::new(false);
    let mut last = 0_u64;
    thread::scope(|scope| {
        scope.spawn(|| {
            let rewritten = (0..3).try_for_each(|_| store.rewrite());
            is_over.store(true, Ordering::Release);
            rewritten.unwrap();
        });
        while !is_over.load(Ordering::Acquire) {
            last += 1;
            tree.apply(batch(last, &mut model)).unwrap();
            assert_eq!(tree.get(b"").unwrap().unwrap(), &last.to_be_bytes()[..]);
            // As the slot of a snapshot does.
            let before = store.tree("slot").unwrap();
            store.drop_tree("slot").unwrap();
            put(&*store.tree("slot").unwrap(), &last.to_be_bytes(), b"");
            assert!(before.get(&last.to_be_bytes()).is_err());
        }
    });
    store.flush().unwrap();
    drop((tree, store));
    let store = open(home.path());
    assert_eq!(store.tree_names(), ["rows", "slot"]);
    assert!(rows(&store, "rows") == model);
    let slot = Rows::from([(last.to_be_bytes().to_vec(), Vec::new())]);
    assert_eq!(rows(&store, "slot"), slot);
}

#[test]
fn a_rewrite_ends_although_writers_append_without_pause() {
    let home = tempfile::tempdir().unwrap();
    let store = open(home.path());
    let tree = store.tree("rows").unwrap();
    let append = |number: u64| {
        let mut batch = Batch::default();
        for key in number * 100..(number + 1) * 100 {
            batch.put(key.to_be_bytes().to_vec(), vec![7; 10_000]);
        }
        tree.apply(batch).unwrap();
    };
    (0..8).for_each(append);
    let (count, is_over) = (AtomicU64::new(8), AtomicBool::new(false));
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                while !is_over.load(Ordering::Acquire) && count.load(Ordering::Relaxed) < 200 {
                    append(count.fetch_add(1, Ordering::Relaxed));
                }
            });
        }
        let rewritten = store.rewrite();
        is_over.store(true, Ordering::Release);
        rewritten.unwrap();
    });
    let count = count.into_inner();
    assert!(count < 200, "the rewrite ended only after the writers");
    assert_eq!(rows(&store, "rows").len() as u64, count * 100);
}

#[test]
fn a_crash_at_any_step_of_the_swap_leaves_the_data() {
    // The directory that has the data, and one that must not be opened.
    for (whole, damaged) in [("db", "db.new"), ("db.old", "db.new"), ("db", "db.old")] {
        let home = tempfile::tempdir().unwrap();
        let store = open(home.path());
        put(&*store.tree("one").unwrap(), b"key", b"value");
        store.flush().unwrap();
        drop(store);
        fs::rename(home.path().join("db"), home.path().join(whole)).unwrap();
        fs::create_dir(home.path().join(damaged)).unwrap();
        fs::write(home.path().join(damaged).join("conf"), "half").unwrap();
        let store = open(home.path());
        assert_eq!(rows(&store, "one").len(), 1, "{whole}");
        assert_eq!(names_in(home.path()), ["db"]);
    }
}

#[test]
fn a_rewrite_that_fails_leaves_the_store_working() {
    let home = tempfile::tempdir().unwrap();
    let store = open(home.path());
    let tree = store.tree("one").unwrap();
    put(&*tree, b"1", b"");
    fs::write(home.path().join("db.new"), "no directory").unwrap();
    assert!(store.rewrite().is_err());
    put(&*tree, b"2", b"");
    store.flush().unwrap();
    fs::remove_file(home.path().join("db.new")).unwrap();
    store.rewrite().unwrap();
    assert_eq!(rows(&store, "one").len(), 2);
}

/// The test runs itself as a child process that changes and rewrites without pause, and prints the number of each flushed batch.
#[test]
fn kill_9_during_rewrites_loses_nothing_that_was_flushed() {
    const HOME: &str = "STORAGE_REWRITE_TEST_DIR";
    let stored = |rows: &Rows| {
        rows.get(&[][..])
            .map_or(0, |it| u64::from_be_bytes(it[..].try_into().unwrap()))
    };
    if let Some(home) = std::env::var_os(HOME) {
        let store = open(home.as_ref());
        let tree = store.tree("rows").unwrap();
        return thread::scope(|scope| {
            scope.spawn(|| while store.rewrite().is_ok() {});
            for number in stored(&rows(&store, "rows")) + 1.. {
                tree.apply(batch(number, &mut Rows::new())).unwrap();
                store.flush().unwrap();
                println!("\nflushed {number}");
            }
        });
    }
    let home = tempfile::tempdir().unwrap();
    let mut rewrites_cut = 0;
    for round in 0..10 {
        let name = "rewrite::kill_9_during_rewrites_loses_nothing_that_was_flushed";
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", name, "--nocapture"])
            .env(HOME, home.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut flushed = BufReader::new(child.stdout.take().unwrap())
            .lines()
            .filter_map(|line| line.ok()?.strip_prefix("flushed ")?.parse::<u64>().ok());
        let seen = flushed.nth(5 + round * 13).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        let flushed = flushed.max().unwrap_or(0).max(seen);
        rewrites_cut += usize::from(names_in(home.path()).len() > 1);

        let found = rows(&open(home.path()), "rows");
        assert!(stored(&found) >= flushed, "round {round}");
        let mut model = Rows::new();
        (1..=stored(&found)).for_each(|number| drop(batch(number, &mut model)));
        assert!(found == model, "round {round}");
    }
    assert!(rewrites_cut > 0);
}

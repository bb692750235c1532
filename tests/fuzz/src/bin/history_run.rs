//! Whatever becomes of the bytes of a run, reading it neither panics nor hangs. Checksums are off, so that the parsers see the damage.
#![no_main]

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use magpie_history::{
    Bookmarks, Cache, Entry, Found, Selection, Span, Store, StoreFiles, Suspects, newest_first,
    scan,
};

/// The path and the bytes of an intact run with three blocks.
static INTACT: LazyLock<(PathBuf, Vec<u8>)> = LazyLock::new(|| {
    let dir = std::env::temp_dir().join("magpie-history-fuzz");
    Store::destroy(&dir).expect("a temporary directory");
    let files = StoreFiles::open(dir.clone(), &Cache::default()).expect("an empty store");
    let series = files.filtered_by(|| |_| false).series(1);
    let entries = (1..=70).map(|position| Entry {
        topic: [&b"a"[..], b"a/1", b"b"][position as usize % 3],
        position,
        time_ms: position,
        sender: b"ann",
        flags: 0,
        body: &[1; 1000],
    });
    series.append(entries, 70);
    series.flush().expect("a temporary directory");
    let path = dir.join("1-0-46.run");
    let bytes = std::fs::read(&path).expect("the run was written");
    (path, bytes)
});

// Each three bytes of input replace one byte of the file, counted from its start or from its end.
fuzz_target!(|input: &[u8]| {
    let _ = magpie_history::entries(input);
    let (path, intact) = &*INTACT;
    let mut bytes = intact.clone();
    for &[near, far, value] in input.as_chunks().0 {
        let at = match far {
            0..128 => bytes.len() - 1 - usize::from(near),
            _ => usize::from(far - 128) * 256 + usize::from(near),
        };
        bytes[at] = value;
    }
    std::fs::write(path, bytes).expect("a temporary directory");
    let dir = path.parent().expect("a file");
    let files = StoreFiles::inspect(dir.into(), &Cache::default()).expect("damage is no error");
    let series = files.filtered_by(|| |_| false).series(1);
    let visit = |_: &Found<'_>| ControlFlow::<Infallible>::Continue(());
    let _ = newest_first(
        &[series.view()],
        b"a/1",
        Span::ALL,
        &mut Bookmarks::default(),
        visit,
    );
    let _ = scan(&[series.view()], Selection::of(Span::ALL), visit);
    let suspects = Suspects {
        topics: vec![b"b"],
        senders: vec![b"ann"],
        expired_ms: Some(u64::MAX),
        ..Suspects::default()
    };
    for run in series.suspect_runs(&suspects).unwrap_or_default() {
        let _ = series.erase_in(run, Default::default());
    }
});

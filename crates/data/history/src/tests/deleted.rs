//! Files that another program deletes while the store is open.

use std::fs::remove_file;

use super::{Replica, messages, open};
use crate::{Erased, Span};

#[test]
fn a_deleted_run_is_saved_if_it_is_open_and_is_a_hole_otherwise() {
    let mut replica = Replica::with_runs(2);
    replica.all().unwrap();
    assert_eq!(replica.series.count_missing().unwrap(), 0);
    replica.files().iter().try_for_each(remove_file).unwrap();
    assert_eq!(replica.series.count_missing().unwrap(), 2);
    replica.series.save_deleted().unwrap();
    replica.restart();
    assert_eq!(replica.all().unwrap().len(), messages(0, 20).len());

    replica.restart();
    remove_file(&replica.files()[0]).unwrap();
    replica.series.save_deleted().unwrap();
    let holes = replica.series.view().holes(Span::ALL);
    assert_eq!(holes, [Span { above: 0, upto: 10 }]);
}

#[test]
fn a_deleted_mark_is_written_again() {
    let dir = Replica::with_runs(1).dir;
    let store = open(&dir);
    store.set_erased(Erased::upto(5)).unwrap();
    assert_eq!(store.save_deleted_watermarks().unwrap(), 0);
    remove_file(dir.path().join("erased-5")).unwrap();
    assert_eq!(store.save_deleted_watermarks().unwrap(), 1);
    assert_eq!(open(&dir).erased(), Erased::upto(5));
}

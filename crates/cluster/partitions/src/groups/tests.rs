//! Tests of a leader's tasks.
#![expect(clippy::unwrap_used, reason = "tests")]

use futures::FutureExt as _;
use magpie_raft::Leadership;
use tokio::sync::{mpsc, oneshot, watch};

use super::replica_task;

/// A leader's task. It reports a channel that closes when the task is dropped.
async fn report(started: mpsc::Sender<oneshot::Sender<()>>) {
    let (task, alive) = oneshot::channel();
    started.try_send(task).unwrap();
    alive.await.unwrap();
}

#[test]
fn each_term_of_this_node_has_its_own_task() {
    let ((started, mut tasks), leadership) = (mpsc::channel(1), watch::Sender::default());
    let task = Box::new(move || report(started.clone()).boxed());
    let mut terms = replica_task::in_each_term(leadership.subscribe(), task).boxed();
    let mut enter = |term, is_here| {
        leadership.send_modify(|it: &mut Leadership| (it.term, it.is_here) = (term, is_here));
        assert!((&mut terms).now_or_never().is_none());
        tasks.try_recv().ok()
    };
    assert!(enter(1, false).is_none());
    let first = enter(2, true).unwrap();
    assert!(!first.is_closed());
    // Another node has led term 3 unnoticed.
    let second = enter(4, true).unwrap();
    assert!(first.is_closed() && !second.is_closed());
    assert!(enter(5, false).is_none() && second.is_closed());
}

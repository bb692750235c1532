//! Tests of the events that a trace records and drops.
#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;

fn filter(filter: &str) -> TopicFilter {
    TopicFilter::try_from(filter).unwrap()
}

fn wanted(topic: &str) -> TraceWanted {
    TraceWanted {
        client: None,
        user: None,
        topic: Some(filter(topic)),
        payload: false,
    }
}

#[test]
fn a_trace_is_bounded_and_tells_what_it_left_out() {
    let traces = Traces::default();
    let remote = SocketAddr::from(([127, 0, 0, 1], 1));
    let refuse = |topic: &str| {
        if traces.is_on() {
            traces.refused("ann", None, remote, "no rule allows it", Some(topic));
        }
    };
    refuse("a/1");
    assert_eq!(traces.follow(1, &wanted("a/+")).unwrap().events.len(), 0);
    for _ in 0..EVENTS_MAX + 7 {
        refuse("a/1");
        refuse("b/1");
    }
    let traced = traces.follow(1, &wanted("a/+")).unwrap();
    assert_eq!((traced.events.len(), traced.left_out), (EVENTS_MAX, 7));
    refuse("a/2");
    let traced = traces.follow(1, &wanted("a/+")).unwrap();
    assert_eq!((traced.events.len(), traced.left_out), (1, 0));
    for id in 2..=TRACES_MAX as u64 {
        assert!(traces.follow(id, &wanted("a/+")).is_some());
    }
    assert!(traces.follow(99, &wanted("a/+")).is_none(), "too many");
    (1..=TRACES_MAX as u64).for_each(|id| traces.end(id));
    assert!(!traces.is_on());
}

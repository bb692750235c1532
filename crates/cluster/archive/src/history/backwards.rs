//! Reads a topic from its newest message back, across the rules that match it.
//!
//! Such a read takes each range from one series. Overlapping rules have the same QoS 1 and 2
//! messages, but only some have those of QoS 0. So each range must come from one of those.

use std::ops::ControlFlow;

use magpie_history::{Bookmarks, Error, Found, Span, View, newest_first};
use magpie_state::Position;

use crate::replica::RuleSeries;

/// As [`newest_first`]. `views` has one view for each of the `rules`.
pub(super) fn read<B>(
    rules: &[&RuleSeries],
    views: &[View],
    topic: &[u8],
    mut span: Span,
    bookmarks: &mut Bookmarks,
    mut visit: impl FnMut(&Found<'_>) -> ControlFlow<B>,
) -> Result<Option<B>, Error> {
    debug_assert_eq!(rules.len(), views.len());
    if rules.len() == 1 || rules.iter().all(|it| it.qos0.is_empty()) {
        return newest_first(views, topic, span, bookmarks, visit);
    }
    while span.above < span.upto {
        let index = Position(span.upto).index();
        let changes = rules.iter().flat_map(|it| it.qos0.changes());
        let first = changes.filter(|it| *it <= index).max().unwrap_or(0);
        let above = Position::at(first, 0).0.saturating_sub(1).max(span.above);
        let mut ordered = Vec::from_iter(rules.iter().zip(views));
        ordered.sort_by_key(|(rule, _)| !rule.qos0.contains(index));
        let ordered = Vec::from_iter(ordered.into_iter().map(|(_, view)| view.clone()));
        if let Some(result) = newest_first(
            &ordered,
            topic,
            Span { above, ..span },
            bookmarks,
            &mut visit,
        )? {
            return Ok(Some(result));
        }
        debug_assert!(above < span.upto, "each range ends before the previous one");
        span.upto = above;
    }
    Ok(None)
}

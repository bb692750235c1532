//! Works out which messages a reader of history may miss, from the replicated extents of the rules.

use magpie_codec::TopicFilter;
use magpie_history::{Entry, Span};
use magpie_partitions::Later;
use magpie_state::partition::{HistoryExtent, HistoryGap};
use magpie_state::{HistoryRule, Position};

use super::window::HistoryWindow;
use crate::proto;
use crate::replica::{RuleSeries, archived_of};

/// The messages that one rule keeps in a partition, of those that match it.
#[derive(Debug, Clone)]
pub struct HistoryRange {
    /// The rule's id.
    pub rule: u64,
    /// They are above this position.
    pub above: Position,
    /// They were published at or after this time, in Unix milliseconds.
    pub from_ms: u64,
    /// The messages above the first position of a pair, and up to the second, may be lost.
    pub gaps: Vec<(Position, Position)>,
}

impl HistoryRange {
    /// Reads the range from another node's reply.
    pub(crate) fn decode(range: &proto::HistoryRange) -> Self {
        let gaps = range.gaps.chunks_exact(2);
        Self {
            rule: range.rule,
            above: Position(range.above),
            from_ms: range.from_ms,
            gaps: gaps.map(|it| (Position(it[0]), Position(it[1]))).collect(),
        }
    }
}

/// The messages that history may lack, for some topics of one partition.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Completeness {
    /// The messages that were dropped, or are older than the rules, are at or below this position.
    pub(crate) floor: Position,
    /// They were published before this time, in Unix milliseconds.
    pub(crate) floor_ms: u64,
    gaps: Vec<HistoryGap>,
}

/// The time before which the messages of a rule have expired.
pub(crate) const fn expired_ms(rule: &HistoryRule, now_ms: u64) -> u64 {
    now_ms.saturating_sub(rule.retention_s.saturating_mul(1000))
}

impl RuleSeries {
    /// Whether the rule keeps an entry of history at `now`. The entry may come from the files of
    /// another rule.
    pub(crate) fn keeps(&self, entry: &Entry<'_>, topic: &str, now: Later) -> bool {
        let index = Position(entry.position).index();
        index > self.extent.floor.index
            && entry.time_ms >= expired_ms(&self.rule, now.ms())
            && (!archived_of(entry).is_qos0() || self.qos0.contains(index))
            && self.rule.filter.matches_text(topic)
    }
}

impl Completeness {
    /// The parts of a rule's history that are complete at `now_ms`.
    pub(crate) fn of_rule(rule: &HistoryRule, extent: &HistoryExtent, now_ms: u64) -> Self {
        let expired_ms = expired_ms(rule, now_ms);
        // The floor of an idle partition never passes a gap, although the lost messages would have expired.
        let (expired, gaps): (Vec<HistoryGap>, _) =
            (extent.gaps.iter()).partition(|it| it.until_ms <= expired_ms);
        Self {
            floor: (expired.iter().map(|it| it.upto)).fold(extent.last_missing, Position::max),
            floor_ms: extent.kept_from_ms(rule).max(expired_ms),
            gaps,
        }
    }

    /// The [`HistoryRange`] of the rule that this was made [of](Self::of_rule).
    pub(crate) fn range(&self, rule: &HistoryRule, now_ms: u64) -> proto::HistoryRange {
        proto::HistoryRange {
            rule: rule.id,
            above: self.floor.0,
            from_ms: expired_ms(rule, now_ms),
            gaps: (self.gaps.iter())
                .flat_map(|it| [it.above.0, it.upto.0])
                .collect(),
        }
    }

    /// Combines the rules that overlap `filter`, each given with its own filter. Returns `None` if there is none.
    pub(crate) fn of_filter(filter: &TopicFilter, rules: &[(&TopicFilter, Self)]) -> Option<Self> {
        // The topics of one rule reach back as far as any rule that has all of them.
        let floors = rules.iter().map(|(own, it)| {
            let wider = rules
                .iter()
                .filter(|(other, _)| covers(other, filter) || covers(other, own));
            wider.fold((it.floor, it.floor_ms), |(floor, floor_ms), (_, it)| {
                (floor.min(it.floor), floor_ms.min(it.floor_ms))
            })
        });
        let (floor, floor_ms) = floors.reduce(|a, b| (a.0.max(b.0), a.1.max(b.1)))?;
        // A page backwards takes each range from one series, so the gap of any rule counts.
        let gaps = rules.iter().flat_map(|(_, it)| &it.gaps).copied().collect();
        Some(Self {
            floor,
            floor_ms,
            gaps,
        })
    }

    /// The time from which no message is missing, in Unix milliseconds.
    pub(crate) fn complete_from_ms(&self) -> u64 {
        (self.gaps.iter().map(|it| it.until_ms)).fold(self.floor_ms, u64::max)
    }

    /// Whether a gap may have had a message in `span`, published at or after `from_ms`, that is in one of `windows`.
    pub(crate) fn has_gap_in(&self, span: Span, from_ms: u64, windows: &[HistoryWindow]) -> bool {
        self.gaps.iter().any(|gap| {
            windows.iter().any(|window| {
                let above = gap.above.max(window.above).0.max(span.above);
                above < gap.upto.0.min(span.upto) && from_ms.max(window.from_ms) < gap.until_ms
            })
        })
    }
}

/// Whether `wide` matches every topic that `narrow` matches. Both overlap one filter, so they agree on topics that begin with `$`.
fn covers(wide: &TopicFilter, narrow: &TopicFilter) -> bool {
    let mut wide = wide.levels();
    let mut narrow = narrow.levels();
    loop {
        match (wide.next(), narrow.next()) {
            (Some("#"), _) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || a == "+" && b != "#" => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use magpie_state::partition::HistoryFloor;

    use super::*;

    #[test]
    fn a_newer_rule_shortens_history_only_for_topics_that_no_older_one_has() {
        let floor_of = |filter, older, newer| {
            let [filter, older, newer] = [filter, older, newer].map(TopicFilter::from_static);
            let since = |at| Completeness {
                floor: Position(at),
                floor_ms: at,
                gaps: Vec::new(),
            };
            let rules = [(&older, since(1)), (&newer, since(2))];
            Completeness::of_filter(&filter, &rules).map(|it| (it.floor.0, it.floor_ms))
        };
        assert_eq!(floor_of("a/b", "a/b", "#"), Some((1, 1)));
        assert_eq!(floor_of("a/+", "a/#", "#"), Some((1, 1)));
        assert_eq!(floor_of("#", "a/#", "a/b/#"), Some((1, 1)));
        assert_eq!(floor_of("a/#", "a/+", "a/#"), Some((2, 2)));
        assert_eq!(floor_of("#", "a/#", "b/#"), Some((2, 2)));
    }

    #[test]
    fn a_gap_concerns_the_readers_that_would_have_got_its_messages() {
        let rule = HistoryRule {
            id: 1,
            filter: TopicFilter::from_static("#"),
            retention_s: 1,
            bytes_max: 0,
            created_ms: 5,
            edit_within_s: 0,
            announces_erasures: false,
            has_chats: false,
            stores_qos0: false,
            user_bytes_per_day: 0,
            restrictions: magpie_state::Restrictions::default(),
        };
        let extent = HistoryExtent {
            floor: HistoryFloor {
                index: 0,
                time_ms: 5,
            },
            last_missing: Position(1),
            gaps: vec![HistoryGap::new(Position(10), Position(20), None, 500)],
        };
        let all = HistoryWindow::ALL;
        let it = Completeness::of_rule(&rule, &extent, 1000);
        assert_eq!(
            (it.floor.0, it.floor_ms, it.complete_from_ms()),
            (1, 5, 500)
        );
        for (above, upto, from_ms, window, expected) in [
            (0, 10, 0, all, false),
            (0, 11, 0, all, true),
            (19, 99, 499, all, true),
            (20, 99, 0, all, false),
            (0, 99, 500, all, false),
            (
                0,
                99,
                0,
                HistoryWindow {
                    above: Position(20),
                    ..all
                },
                false,
            ),
            (
                0,
                99,
                0,
                HistoryWindow {
                    from_ms: 500,
                    ..all
                },
                false,
            ),
        ] {
            let found = it.has_gap_in(Span { above, upto }, from_ms, &[window]);
            assert_eq!(found, expected, "{above} {upto} {from_ms} {window:?}");
        }
        let expired = Completeness::of_rule(&rule, &extent, 1500);
        assert_eq!((expired.floor.0, expired.gaps.len()), (20, 0));
    }
}

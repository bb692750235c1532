//! The history rules of the input, and the layout of each rule's messages in each partition.

use std::collections::BTreeMap;

use magpie_codec::TopicFilter;
use magpie_history::Span;
use magpie_state::{HISTORY_RULES_MAX, HistoryChange, HistoryRule, PartitionId, Position};

use crate::RuleReport;
use crate::findings::{Findings, Origin};
use crate::record::Draft;

/// The log index at which the rules begin. All messages are above it.
pub(crate) const FLOOR: u64 = 1;

/// Stands for the default quota of chats until the budget is settled.
pub(crate) const QUOTA_OF_CHATS: u64 = u64::MAX;

/// A piece becomes a file, and files expire whole. So it takes at most this part of the rule's
/// period and budget, as in a running cluster.
const PIECE_PARTS: u64 = 8;
const PIECE_BYTES_MIN: u64 = 256 << 10;
const PIECE_BYTES_MAX: u64 = 64 << 20;

/// Upper bounds on the bytes that history adds to a message, to one with a link, and to a file.
const MESSAGE_OVERHEAD: usize = 28;
const LINK_OVERHEAD: usize = 56;
const PIECE_OVERHEAD: u64 = 1 << 10;

#[derive(Default)]
pub(crate) struct Rules(BTreeMap<TopicFilter, (HistoryRule, Origin)>);

/// A rule with the messages that it keeps.
pub(crate) struct Rule {
    pub(crate) limits: HistoryRule,
    origin: Origin,
    now_ms: u64,
    /// By partition.
    series: Vec<Series>,
    /// Whether it keeps a message that is not from a dump.
    has_own_messages: bool,
    /// Whether it lacks the option `qos0`, but keeps the QoS 0 messages of the input.
    had_qos0: bool,
}

#[derive(Clone, Default)]
struct Series {
    /// The log index at which each piece but the last one ends.
    ends: Vec<u64>,
    piece_bytes: u64,
    /// The age of the last piece, in parts of the period.
    piece_age: u64,
    /// The size of the messages within the period.
    bytes: u64,
}

impl Rules {
    pub(crate) fn add(&mut self, rule: HistoryRule, origin: Origin, findings: &Findings) {
        match self.0.get(&rule.filter) {
            Some((known, _)) if *known == rule => {}
            Some((_, other)) => findings.duplicate(origin, *other, "rule with other limits"),
            None if self.0.len() >= HISTORY_RULES_MAX => {
                let cause = format!("more than {HISTORY_RULES_MAX} rules: use wildcards");
                findings.conflict(origin, cause);
            }
            None => drop(self.0.insert(rule.filter.clone(), (rule, origin))),
        }
    }

    pub(crate) fn absorb(&mut self, other: Self, findings: &Findings) {
        for (rule, origin) in other.0.into_values() {
            self.add(rule, origin, findings);
        }
    }

    pub(crate) fn finish(self, partitions: u16, now_ms: u64) -> Vec<Rule> {
        let begin = |(limits, origin)| Rule {
            limits,
            origin,
            now_ms,
            series: vec![Series::default(); partitions.into()],
            has_own_messages: false,
            had_qos0: false,
        };
        self.0.into_values().map(begin).collect()
    }
}

/// Finds a rule for a dumped QoS 0 message. Its rule may have lost the option `qos0` before the
/// dump. The dump does not say which rule that was, so the longest one keeps the message.
pub(crate) fn admit_qos0(rules: &mut [Rule], topic: &str) {
    if rules.iter().any(|it| it.covers(topic, true)) {
        return;
    }
    let matching = rules.iter_mut().filter(|it| it.covers(topic, false));
    if let Some(rule) = matching.max_by_key(|it| it.limits.retention_s) {
        rule.had_qos0 = true;
    }
}

impl Rule {
    pub(crate) fn covers(&self, topic: &str, is_qos0: bool) -> bool {
        (self.takes_qos0() || !is_qos0) && self.limits.filter.matches_text(topic)
    }

    const fn takes_qos0(&self) -> bool {
        self.limits.stores_qos0 || self.had_qos0
    }

    pub(crate) fn warn_if_direct(&self, direct_filters: &[String], findings: &Findings) {
        let mut direct = direct_filters
            .iter()
            .flat_map(|it| TopicFilter::try_from(it.as_str()));
        if direct.any(|it| it.overlaps(&self.limits.filter)) {
            let what = "rules that overlap --direct-filters, whose new messages are not stored";
            findings.warn(self.origin, what);
        }
    }

    /// Makes space for the message at the next log index. Returns whether it is within the period.
    pub(crate) fn reserve(
        &mut self,
        partition: PartitionId,
        index: u64,
        draft: &Draft<'_>,
    ) -> bool {
        let share = self.budget(0) / self.series.len() as u64;
        let piece_bytes_max = (share / PIECE_PARTS).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX);
        let age = self.age(draft);
        let overhead = MESSAGE_OVERHEAD + draft.link.map_or(0, |_| LINK_OVERHEAD);
        let mut bytes =
            (draft.topic.len() + draft.sender.len() + draft.body.len() + overhead) as u64;

        let series = &mut self.series[usize::from(partition.0)];
        if age < series.piece_age || series.piece_bytes >= piece_bytes_max {
            series.ends.push(index - 1);
            series.piece_bytes = 0;
        }
        if series.piece_bytes == 0 {
            series.piece_age = age;
            bytes += PIECE_OVERHEAD;
        }
        series.piece_bytes += bytes;
        let is_kept = age < PIECE_PARTS;
        if is_kept {
            series.bytes += bytes;
            self.has_own_messages |= !draft.is_dumped;
        }
        is_kept
    }

    /// Whether a message is within the period.
    pub(crate) fn keeps(&self, draft: &Draft<'_>) -> bool {
        self.age(draft) < PIECE_PARTS
    }

    fn age(&self, draft: &Draft<'_>) -> u64 {
        let part_ms = self.limits.retention_s * 1000 / PIECE_PARTS;
        (self.now_ms.saturating_sub(draft.time_ms) / part_ms).min(PIECE_PARTS)
    }

    /// The number of the piece that has a position.
    pub(crate) fn piece_of(&self, partition: PartitionId, position: Position) -> usize {
        let ends = &self.series[usize::from(partition.0)].ends;
        ends.partition_point(|end| *end < position.index())
    }

    /// The pieces from the floor to the log index `last`. A hole between them would become a gap.
    pub(crate) fn pieces(&self, partition: PartitionId, last: u64) -> Vec<Span> {
        let ends = &self.series[usize::from(partition.0)].ends;
        let bounds = [&[FLOOR], &ends[..], &[last]].concat();
        let span = |pair: &[u64]| Span {
            above: Position::end_of(pair[0]).0,
            upto: Position::end_of(pair[1]).0,
        };
        bounds.windows(2).map(span).collect()
    }

    /// Settles the budget once all messages are known, and refuses one that would drop some.
    /// The last pass counts the report's messages, because some are still to be left out.
    pub(crate) fn settle(&mut self, findings: &Findings) -> RuleReport {
        let sizes = || self.series.iter().map(|it| it.bytes);
        let bytes_needed = sizes().max().unwrap_or(0) * self.series.len() as u64;
        let mut bytes_max = self.budget(bytes_needed);
        if bytes_max < bytes_needed && !self.has_own_messages {
            // Clients can fill a budget, and the estimate here is an upper bound.
            findings.warn(
                self.origin,
                "rules whose budget is raised, to keep all messages of a dump",
            );
            bytes_max = bytes_needed;
        } else if bytes_max < bytes_needed {
            let cause = format!(
                "the budget would drop the oldest messages at once: raise \"bytes_max\" from \
                 {bytes_max} to at least {bytes_needed}, or leave it out"
            );
            findings.conflict(self.origin, cause);
        }
        self.limits.bytes_max = bytes_max;
        if self.limits.user_bytes_per_day == QUOTA_OF_CHATS {
            self.limits.user_bytes_per_day = self.limits.chat_quota(self.series.len() as u16);
        }
        RuleReport {
            filter: self.limits.filter.to_string(),
            messages: 0,
            bytes: sizes().sum(),
            bytes_needed,
            bytes_max,
        }
    }

    /// The command that creates it. It is backdated, or readers of old messages would get a gap.
    pub(crate) fn creation(&self) -> HistoryChange {
        let created_ms = self.now_ms.saturating_sub(self.limits.retention_s * 1000);
        let limits = HistoryRule {
            stores_qos0: self.takes_qos0(),
            ..self.limits.clone()
        };
        limits.to_change(created_ms.max(1))
    }

    /// The command that follows the imported messages, if they needed another option `qos0`.
    pub(crate) fn correction(&self) -> Option<HistoryChange> {
        self.had_qos0.then(|| self.limits.to_change(self.now_ms))
    }

    fn budget(&self, bytes_needed: u64) -> u64 {
        match self.limits.bytes_max {
            0 => HistoryRule::BUDGET_DEFAULT.max(2 * bytes_needed),
            given => given,
        }
    }
}

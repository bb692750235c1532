//! The alarm for a node that is near its memory limit.

use super::{Alarm, Kind, Severity};
use crate::metrics::memory::MemoryUse;

const WARNING_PERCENT: u64 = 80;
/// From here, the node closes connections.
const CRITICAL_PERCENT: u64 = 90;

/// The alarm's subject is the largest part.
pub(crate) fn of_memory(node: &str, memory: &MemoryUse) -> Option<Alarm> {
    let severity = match memory.percent() {
        ..WARNING_PERCENT => return None,
        WARNING_PERCENT..CRITICAL_PERCENT => Severity::Warning,
        CRITICAL_PERCENT.. => Severity::Critical,
    };
    let [(largest, _), ..] = memory.parts();
    let remedy = match largest {
        "state" => ", or delete retained messages and abandoned sessions",
        "messages" | "kernel" => ", or check the clients with the most queued messages",
        "connections" => ", or add a node",
        _ => "",
    };
    let text = format!("is short of memory, and uses {memory}. Raise its limit{remedy}");
    Some(Alarm::about_node(node, Kind::MemoryLow, severity, text).with_subject(largest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_begins_at_80_percent_and_names_the_largest_part() {
        for (used_bytes, expected) in [
            (799, None),
            (800, Some(Severity::Warning)),
            (900, Some(Severity::Critical)),
        ] {
            let memory = MemoryUse {
                limit_bytes: 1000,
                used_bytes,
                messages_bytes: 500,
                state_bytes: used_bytes - 500,
                ..MemoryUse::default()
            };
            let alarm = of_memory("node1", &memory);
            assert_eq!(alarm.as_ref().map(|it| it.severity), expected);
            assert!(alarm.is_none_or(|it| it.subject.as_deref() == Some("messages")));
        }
    }
}

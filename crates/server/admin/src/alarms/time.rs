//! The alarms about a node's system clock, and about cluster time as that node has it.

use std::time::Duration;

use magpie_cluster::Standing;

use super::{Alarm, Kind, Severity};

pub(crate) fn of_time(node: &str, standing: Standing, hold: Duration) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    let mut raise = |kind, severity, text: String| {
        alarms.push(Alarm::about_node(node, kind, severity, text));
    };
    if standing.is_clock_wrong() {
        let error = describe(standing.system_ahead_ms, "ahead of", "behind");
        let text = format!(
            "has a clock that is {error} cluster time, and uses cluster time instead: check its time synchronization (NTP)"
        );
        raise(Kind::WrongClock, Severity::Warning, text);
    }
    if !standing.is_agreed {
        let text = "finds no majority of clocks that agree within 5 s, so it deletes no expired message, and neither accepts nor publishes scheduled messages: check the time synchronization (NTP) of all nodes";
        raise(Kind::ClockHold, Severity::Critical, text.to_owned());
    } else if standing.is_held() {
        let jump = describe(standing.held_jump_ms, "forward", "back");
        let text = format!(
            "has seen the time jump {jump}, or all nodes were stopped. Until cluster.clock_hold has passed, expired messages are hidden but not deleted, and messages that were scheduled before wait: if the clocks are wrong, correct them before that. If they are right, a cluster.clock_hold of 0s ends the wait"
        );
        raise(Kind::ClockHold, Severity::Critical, text);
    } else if hold.is_zero() {
        let text = "would follow a jump of all clocks at once, and delete messages: run magpie ctl settings unset cluster.clock_hold";
        raise(Kind::ClockHold, Severity::Warning, text.to_owned());
    }
    alarms
}

/// A difference in whole seconds, with the word for its direction.
fn describe(ms: i64, positive: &str, negative: &str) -> String {
    let seconds = Duration::from_secs((ms.unsigned_abs() + 500) / 1000);
    let direction = if ms > 0 { positive } else { negative };
    format!("{} {direction}", magpie_config::format_duration(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(is_agreed: bool, system_ahead_ms: i64, held_jump_ms: i64, expected: &[(Kind, &str)]) {
        let standing = Standing {
            is_agreed,
            system_ahead_ms,
            held_jump_ms,
        };
        let alarms = of_time("node1", standing, Duration::from_secs(900));
        assert_eq!(alarms.len(), expected.len(), "{alarms:?}");
        for (alarm, (kind, text)) in alarms.iter().zip(expected) {
            assert!(
                alarm.kind == *kind && alarm.text.contains(text),
                "{alarm:?}"
            );
        }
    }

    #[test]
    fn a_wrong_clock_a_hold_and_a_missing_agreement_raise_alarms() {
        check(true, -1000, 0, &[]);
        check(true, -59_990, 0, &[(Kind::WrongClock, "1m behind")]);
        check(true, 0, 86_400_000, &[(Kind::ClockHold, "1d forward")]);
        check(false, 0, 0, &[(Kind::ClockHold, "no majority")]);
        let both = [(Kind::WrongClock, "7s ahead"), (Kind::ClockHold, "7s back")];
        check(true, 7000, -7000, &both);
    }
}

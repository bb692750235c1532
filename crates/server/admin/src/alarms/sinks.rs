//! Alarms about sinks. Only the control group's leader raises them, since it has to query every partition.

use std::time::{Duration, UNIX_EPOCH};

use magpie_cluster::{BlockingMessage, Cluster, SinkStatus, Status};
use magpie_state::{Sink, SinkGap, SinkPause};

use super::{Alarm, Kind, Severity};

/// After this time, the alarms that need the partitions' reports are left out.
const REPORTS_WITHIN: Duration = Duration::from_millis(2200);
/// The age of a backlog that raises a warning.
const LAG_MS_MAX: u64 = 300_000;
/// The same for the time that one message fails, if its failures look temporary.
const BLOCKED_MS_MAX: u64 = 30_000;

pub(crate) async fn of_sinks(cluster: &Cluster, status: &Status) -> Vec<Alarm> {
    if !status
        .groups
        .iter()
        .any(|it| it.group == "control" && it.leading)
    {
        return Vec::new();
    }
    let within = REPORTS_WITHIN + cluster.members.idle_commit_time();
    let reports = tokio::time::timeout(within, cluster.sinks.status()).await;
    let reports = reports.unwrap_or_default();
    let now_ms = cluster.clock.now_ms();
    let of = |sink: &Sink| {
        of_sink(
            sink,
            reports.iter().find(|it| it.sink.id == sink.id),
            now_ms,
        )
    };
    let without_source = |sink: &Sink| {
        let text = format!("Sink {} {}", sink.name, missing_source(cluster, sink)?);
        Some(Alarm::about_cluster(
            Kind::SinkWithoutSource,
            Severity::Warning,
            text,
        ))
    };
    let sinks = cluster.sinks.all();
    let alarms = sinks
        .iter()
        .flat_map(|it| of(it).into_iter().chain(without_source(it)));
    alarms.collect()
}

/// Says so if a filter of the sink selects only events that are off.
pub(crate) fn missing_source(cluster: &Cluster, sink: &Sink) -> Option<String> {
    sink.topic_filters().find_map(|filter| {
        let setting = cluster.missing_event_source(&filter)?;
        Some(format!(
            "gets no events from {:?}: set {setting}",
            filter.as_str()
        ))
    })
}

fn of_sink(sink: &Sink, report: Option<&SinkStatus>, now_ms: u64) -> Vec<Alarm> {
    let (name, mut alarms) = (&sink.name, Vec::new());
    let mut raise = |kind, severity, text: String| {
        let text = format!("Sink {name} {text}");
        alarms.push(Alarm::about_cluster(kind, severity, text));
    };
    let resume = format!("run magpie ctl sink resume {name}");
    if sink.is_suspended || sink.gap.is_some() {
        let missed = report.map_or_else(|| "new".to_owned(), |it| it.missed.to_string());
        let time = |ms| humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms));
        let text = match sink.gap {
            Some(SinkGap {
                from_ms,
                to_ms: Some(to_ms),
            }) => format!(
                "collects again, but has a gap between {from} and {to}, because its backlog exceeded the budget; it has missed {missed} messages in all. To send them from history, add a sink with --from {from}. To end this alarm, {resume}",
                from = time(from_ms),
                to = time(to_ms),
            ),
            _ => format!(
                "is suspended because its backlog exceeded the budget, and has missed {missed} messages: repair the receiver or raise the budget. It collects again below half of the budget"
            ),
        };
        raise(Kind::SinkSuspended, Severity::Critical, text);
    }
    let lag_ms = report.map_or(0, |it| it.lag_ms);
    let refusal = report
        .filter(|it| it.is_refused)
        .and_then(|it| it.last_error.as_ref());
    let blocking = report.and_then(|it| it.blocking.first());
    let blocking = blocking
        .filter(|it| refusal.is_some() || now_ms.saturating_sub(it.since_ms) > BLOCKED_MS_MAX);
    match &sink.pause {
        None if let Some(BlockingMessage {
            id, topic, error, ..
        }) = blocking =>
        {
            let (kind, severity, state) = match refusal {
                Some(_) => (
                    Kind::SinkRefused,
                    Severity::Critical,
                    "is refused by its receiver",
                ),
                None => (Kind::SinkBlocked, Severity::Warning, "is blocked"),
            };
            let text = format!(
                "{state} at message {id} on topic {topic:?} ({error}): it keeps retrying, and continues when the cause is gone. If the receiver will never take that message, run magpie ctl sink skip {name} {id}"
            );
            raise(kind, severity, text);
        }
        None if let Some((_, why)) = refusal => raise(
            Kind::SinkRefused,
            Severity::Critical,
            format!(
                "is refused by its receiver ({why}): it keeps retrying, and continues when the cause is gone"
            ),
        ),
        Some(SinkPause::Failed(why)) => raise(
            Kind::SinkPaused,
            Severity::Critical,
            format!("is paused ({why}): remove the cause, then {resume}"),
        ),
        Some(SinkPause::Restored) => raise(
            Kind::SinkPaused,
            Severity::Warning,
            format!(
                "is paused after a restore: if this cluster should write to its receiver, {resume}"
            ),
        ),
        Some(SinkPause::Operator) if lag_ms > LAG_MS_MAX => raise(
            Kind::SinkPaused,
            Severity::Warning,
            format!(
                "is paused and {} s behind: {resume} before its budget is used up",
                lag_ms / 1000
            ),
        ),
        None if lag_ms > LAG_MS_MAX => raise(
            Kind::SinkBehind,
            Severity::Warning,
            format!(
                "is {} s behind: magpie ctl sink list shows the last error of its receiver",
                lag_ms / 1000
            ),
        ),
        _ => {}
    }
    alarms
}

#[cfg(test)]
mod tests {
    use magpie_state::{SinkDestination, SinkStart};

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn texts(change: impl FnOnce(&mut SinkStatus)) -> Vec<String> {
        let mut status = SinkStatus {
            sink: Sink {
                id: 1,
                revision: 1,
                name: "db".into(),
                filters: Vec::new(),
                destination: SinkDestination(Vec::new()),
                bytes_max: 0,
                dead_letter_topic: String::new(),
                start: SinkStart::Now,
                created_ms: 0,
                pause: None,
                is_suspended: false,
                stores_qos0: false,
                dead_letter_bytes: None,
                are_letters_full: false,
                gap: None,
            },
            is_complete: true,
            complete_partitions: 1,
            lag_messages: 5,
            lag_ms: 1000,
            backlog_bytes: 0,
            is_reading_history: false,
            delivered: 0,
            dead_letters: 0,
            missed: 7,
            letters: None,
            omissions: Default::default(),
            is_failing: false,
            is_refused: false,
            last_error: None,
            blocking: Vec::new(),
        };
        change(&mut status);
        let alarms = of_sink(&status.sink, Some(&status), NOW_MS);
        alarms.into_iter().map(|it| it.text).collect()
    }

    #[test]
    fn a_sink_that_needs_an_operator_raises_an_alarm() {
        assert!(texts(|it| it.sink.pause = Some(SinkPause::Operator)).is_empty());
        assert!(texts(|it| it.lag_ms = 301_000)[0].starts_with("Sink db is 301 s behind"));
        assert!(
            texts(|it| it.sink.pause = Some(SinkPause::Restored))[0].contains("after a restore")
        );
        let refused = texts(|it| (it.is_refused, it.last_error) = (true, Some((0, "404".into()))));
        assert!(refused[0].starts_with("Sink db is refused by its receiver (404)"));
        let blocked_for = |ms| {
            texts(|it| {
                it.blocking.push(BlockingMessage {
                    partition: 0,
                    id: "7".into(),
                    topic: "a\nb".into(),
                    since_ms: NOW_MS - ms,
                    error: "500".into(),
                });
            })
        };
        assert!(blocked_for(0).is_empty());
        assert!(blocked_for(60_000)[0].contains(r#"at message 7 on topic "a\nb" (500)"#));
        let gap = SinkGap {
            from_ms: NOW_MS,
            to_ms: Some(NOW_MS + 1000),
        };
        assert!(texts(|it| it.sink.gap = Some(gap))[0].contains("--from 2027-01-15T08:00:00Z"));
        let both = texts(|it| {
            (it.sink.pause, it.sink.is_suspended) = (Some(SinkPause::Failed("401".into())), true)
        });
        assert!(both[0].contains("has missed 7 messages") && both[1].contains("is paused (401)"));
    }
}

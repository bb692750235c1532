//! The section `sinks`. The start of a sink, and whether it is paused, are not compared.

use std::collections::BTreeSet;

use magpie_cluster::{Cluster, NewSink, SinkError, SinkUpdate};
use magpie_codec::TopicFilter;
use magpie_sink::Destination;
use magpie_state::{SINK_BYTES_DEFAULT, SINKS_MAX, Sink, SinkStart};
use serde_json::{Value, json};

use super::document::{HIDDEN, exported, fill_secrets, parse, within};
use super::plan::{Plan, Step};
use super::{Difference, DifferenceAction as Action, Section};
use crate::api::sinks::settings::SinkSettings;
use crate::api::sinks::{origin, refusal};
use crate::error::ApiError;

/// The fields that only a new sink takes.
const FIXED: [&str; 2] = ["filters", "dead_letter_topic"];

/// The fields that can change without a test of the destination.
const OF_THE_BACKLOG: [&str; 3] = ["bytes_max", "dead_letter_bytes", "qos0"];

/// The settings whose filters must not match a dead-letter topic.
const FILTER_SETTINGS: [&str; 4] = [
    "direct_filters",
    "cluster.push_filters",
    "cluster.member_push_filters",
    "cluster.broadcast_push_filters",
];

pub(super) fn export(cluster: &Cluster) -> Section {
    let entry = |sink: &Sink| (sink.name.clone(), exported(&stored_entry(sink)));
    cluster.sinks.all().iter().map(entry).collect()
}

pub(super) async fn compare(plan: &mut Plan<'_>, wanted: &Section) -> Result<(), ApiError> {
    let sinks = plan.cluster.sinks.all();
    for (name, entry) in wanted {
        let known = sinks.iter().find(|it| it.name == *name);
        compare_one(plan, name, entry.clone(), known)
            .map_err(|error| within(&format!("sinks.{name}"), error))?;
    }
    plan.check_capacity("sinks", sinks.len(), SINKS_MAX)?;
    if sinks.iter().all(|it| wanted.contains_key(&it.name)) {
        return Ok(());
    }
    for status in plan.cluster.sinks.status().await {
        let name = status.sink.name;
        if !wanted.contains_key(&name) {
            let is_done = status.is_complete
                && status.lag_messages == 0
                && !status.is_reading_history
                && status.letters.is_none_or(|it| it.count == 0);
            let risk = "removing the sink deletes the messages that it has not delivered";
            let difference = plan.surplus("sinks", &name).risky_if(!is_done, risk);
            plan.add(difference, Step::RemoveSink(name));
        }
    }
    Ok(())
}

fn compare_one(
    plan: &mut Plan<'_>,
    name: &str,
    mut entry: Value,
    known: Option<&Sink>,
) -> Result<(), ApiError> {
    let before = known.map(stored_entry).unwrap_or_default();
    let is_moved = |url: &&str| {
        *url != HIDDEN
            && before["url"]
                .as_str()
                .is_some_and(|it| origin(it) != origin(url))
    };
    let mut stored = before.clone();
    // A client key is never sent, so it may stay.
    let is_moved = entry["url"].as_str().filter(is_moved).is_some();
    if is_moved {
        stored = json!({ "client_key": before["client_key"] });
    }
    fill_secrets(&mut entry, &stored).map_err(|mut error| {
        if is_moved {
            error.body.error = "the stored secret is for another scheme, host or port, and is not sent to the new one: set its variable, or provide its file".to_owned();
        }
        error
    })?;
    let settings: SinkSettings = parse(&entry)?;
    let sink = settings.new_sink(name, &plan.cluster.clock)?;
    let Some(difference) = Difference::between("sinks", name, &before, &entry_of(&sink)) else {
        return Ok(());
    };
    let mut changed = difference.fields.iter().map(|it| it.field.as_str());
    let has_new_destination = changed.clone().any(|it| !OF_THE_BACKLOG.contains(&it));
    if known.is_some()
        && let Some(field) = changed.find(|it| FIXED.contains(it))
    {
        let what = format!(
            "{field} cannot be changed: add a sink of another name, and remove this one when its lag is 0"
        );
        return Err(ApiError::bad_request(&what).field(field));
    }
    check(plan, sink.clone(), known.is_some())?;
    // A receiver may be deployed after its configuration. Only the probe finds a bridge that loops.
    let is_bridge = sink.destination.is_bridge();
    if has_new_destination && settings.probe.unwrap_or(is_bridge) {
        plan.probes.push(sink.clone());
    }
    let bytes_max = sink.bytes_max.unwrap_or(SINK_BYTES_DEFAULT);
    let is_lower = known.is_some_and(|it| bytes_max < it.bytes_max);
    let had_letters = known.is_some_and(|it| it.dead_letter_bytes != Some(0));
    let deletes_letters = had_letters && sink.dead_letter_bytes == Some(0);
    let has_new_letter_bytes =
        known.is_some_and(|it| it.dead_letter_bytes != sink.dead_letter_bytes);
    let step = if known.is_some() {
        let update = SinkUpdate {
            destination: has_new_destination.then_some(sink.destination),
            bytes_max: Some(bytes_max),
            stores_qos0: Some(sink.stores_qos0),
            dead_letter_bytes: has_new_letter_bytes.then_some(sink.dead_letter_bytes),
        };
        Step::UpdateSink(sink.name, Box::new(update))
    } else {
        Step::AddSink(Box::new(sink))
    };
    let risk = if deletes_letters {
        "the sink's dead letters are deleted"
    } else {
        "the sink misses messages if its backlog exceeds the lower budget"
    };
    plan.add(difference.risky_if(is_lower || deletes_letters, risk), step);
    Ok(())
}

/// Checks a sink against the cluster, and against the changes that are committed before it.
fn check(plan: &Plan<'_>, mut sink: NewSink, exists: bool) -> Result<(), ApiError> {
    let is_read = |rule: &Difference| sink.filters.iter().any(|it| overlaps(it, &rule.name));
    if exists || plan.planned("history", Action::Add).any(is_read) {
        sink.start = SinkStart::Now;
    }
    let settings = plan.planned("settings", Action::Change);
    for setting in settings.filter(|it| FILTER_SETTINGS.contains(&it.name.as_str())) {
        let lists = setting.fields.iter().filter_map(|it| it.to.as_array());
        let mut filters = lists.flatten().filter_map(Value::as_str);
        if filters.any(|it| overlaps(it, &sink.dead_letter_topic())) {
            let what = format!("the dead-letter topic must not match {}", setting.name);
            return Err(ApiError::bad_request(&what).field("dead_letter_topic"));
        }
    }
    match plan.cluster.sinks.check(&sink) {
        Err(SinkError::Exists) if exists => Ok(()),
        checked => checked.map_err(|error| refusal(&sink.name, error)),
    }
}

fn overlaps(first: &str, second: &str) -> bool {
    match [first, second].map(TopicFilter::try_from) {
        [Ok(first), Ok(second)] => first.overlaps(&second),
        _ => false,
    }
}

fn stored_entry(sink: &Sink) -> Value {
    entry_of(&NewSink {
        name: sink.name.clone(),
        filters: sink.filters.clone(),
        destination: Destination::from_bytes(&sink.destination.0).unwrap_or_default(),
        bytes_max: Some(sink.bytes_max),
        dead_letter_bytes: sink.dead_letter_bytes,
        dead_letter_topic: Some(sink.dead_letter_topic.clone()),
        start: sink.start,
        stores_qos0: sink.stores_qos0,
    })
}

/// The sink as a request has it, with its secrets.
fn entry_of(sink: &NewSink) -> Value {
    let mut entry = json!(sink.destination);
    let mut sasl = entry["sasl"].take();
    for part in ["mechanism", "username", "password"] {
        entry[format!("sasl_{part}")] = sasl[part].take();
    }
    entry["filters"] = json!(BTreeSet::from_iter(&sink.filters));
    entry["qos0"] = json!(sink.stores_qos0);
    entry["bytes_max"] = json!(sink.bytes_max.unwrap_or(SINK_BYTES_DEFAULT));
    entry["dead_letter_bytes"] = json!(sink.dead_letter_bytes);
    entry["dead_letter_topic"] = json!(sink.dead_letter_topic());
    entry
}

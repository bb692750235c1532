//! `ctl status`.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use magpie_admin::api::status::Status;
use magpie_admin_client::NodeHttp;
use magpie_cluster::{ForeignSeed, SecretMatch};

use super::nodes::{shown_state, state_with_cause};
use super::paged::warn_missing;
use super::table::{Table, or_dash};
use super::target::Targets;

/// A slow partition must not hold up the status.
const AWAITED_WITHIN: Duration = Duration::from_secs(1);

pub(super) fn status(node: &NodeHttp, targets: &Targets, json: bool) -> anyhow::Result<()> {
    let answer = node.status(&targets.query()).send()?;
    if json {
        println!("{answer}");
    } else {
        let mut status = answer.parse()?;
        if status.ready && !status.awaits_history {
            // The node may have no replica of the partitions that wait.
            let awaited = node.within(AWAITED_WITHIN).awaited_history().read();
            status.awaits_history = awaited.is_ok_and(|it| !it.partitions.is_empty());
        }
        status.missing.iter().flatten().for_each(warn_missing);
        print!("{}", text(&status));
    }
    Ok(())
}

fn text(status: &Status) -> String {
    let state = match (status.ready, status.draining) {
        (_, true) => "draining".to_owned(),
        (true, _) => "ready".to_owned(),
        _ if status
            .members
            .iter()
            .any(|it| it.this && it.standby.is_some()) =>
        {
            "standby".to_owned()
        }
        (false, _) => format!("not ready: {}", status.not_ready),
    };
    let count = |state| {
        let members = status.members.iter();
        members.filter(|it| shown_state(it) == state).count()
    };
    let up = count("up");
    let others = [
        "standby",
        "slow",
        "set aside",
        "draining",
        "unreachable",
        "down",
    ]
    .map(|state| match count(state) {
        0 => String::new(),
        count => format!(", {count} {state}"),
    })
    .concat();
    let cluster = status.cluster_id.as_deref().unwrap_or("not formed yet");
    let mut text = format!(
        "node     {} ({}), magpie {}, up {}\nstate    {state}\ncluster  {cluster}: {} nodes up{others}\n\
             clients  {} ({} connections, {} subscriptions), {} routes in the cluster\n",
        status.node_name,
        status.node_id,
        status.version,
        duration(status.uptime_s),
        up,
        status.clients,
        status.connections,
        status.subscriptions,
        status.routes,
    );
    if let Some(memory) = &status.memory {
        text += &format!("memory   {memory}\n");
    }
    text += &margin(status);
    text += &standbys(status);
    text += &alarms(status);
    if !status.groups.is_empty() {
        text += &format!("\n{}", groups_table(status));
    }
    text
}

/// The line about each standby. After a disaster its lag keeps growing, so the line also has a time.
fn standbys(status: &Status) -> String {
    let mut text = String::new();
    for member in &status.members {
        let Some(standby) = &member.standby else {
            continue;
        };
        let lag = standby.lag_ms.map(Duration::from_millis);
        let as_of = lag.and_then(|it| magpie_failpoint::wall_clock().checked_sub(it));
        text += &match lag.zip(as_of.filter(|it| *it >= UNIX_EPOCH)) {
            Some((lag, as_of)) => format!(
                "standby  {}: lag {:.1} s, complete as of {}\n",
                member.name,
                lag.as_secs_f64(),
                humantime::format_rfc3339_seconds(as_of)
            ),
            None => format!(
                "standby  {}: lag unknown, not complete since its start\n",
                member.name
            ),
        };
        if standby.behind {
            text += &format!(
                "alarm    {} is behind: run magpie ctl alarms\n",
                member.name
            );
        }
    }
    text
}

/// The lines about the problems that the status shows.
fn alarms(status: &Status) -> String {
    let mut text = String::new();
    let split = ForeignSeed::problem(&status.foreign_seeds);
    if let Some(split) = split.filter(|split| *split != status.not_ready) {
        text += &format!("alarm    {split}\n");
    }
    for member in status.members.iter().filter(|it| it.slow.is_some()) {
        let state = state_with_cause(member);
        text += &format!(
            "alarm    {} is {state}: run magpie ctl alarms\n",
            member.name
        );
    }
    if let count @ 1.. = status.under_replicated_partitions.len() {
        text +=
            &format!("alarm    partitions with fewer replicas than the members allow: {count}\n");
    }
    for (name, partitions) in &status.missing_history {
        let count = partitions.len();
        text += &format!("history  partitions that {name} is still copying: {count}\n");
    }
    if status.awaits_history {
        text += "alarm    history is still in a backup: run magpie ctl restore-history SOURCE\n";
    }
    let mut secrets = status.members.iter().filter_map(|it| it.cluster_secret);
    if secrets.any(|it| it != SecretMatch::Same) {
        text += "alarm    the nodes have different cluster secrets: run magpie ctl secrets\n";
    }
    text
}

fn groups_table(status: &Status) -> Table {
    let names: BTreeMap<&str, &str> = status
        .members
        .iter()
        .map(|member| (member.id.as_str(), member.name.as_str()))
        .collect();
    let name = |id: &String| (*names.get(id.as_str()).unwrap_or(&id.as_str())).to_owned();
    let mut table = Table::new(&[
        "GROUP",
        "LEADER",
        "TERM",
        "COMMITTED",
        "TO-COMMIT",
        "TO-APPLY",
        "TO-SERVE",
        "VOTERS",
        "REPLICA",
    ]);
    for group in &status.groups {
        let leader = group
            .leader
            .as_ref()
            .filter(|_| group.has_quorum)
            .map_or_else(|| "none".to_owned(), name);
        let to_serve = or_dash(group.tail.map(|tail| group.applied.saturating_sub(tail)));
        let mut voters: Vec<String> = group.voters.iter().map(name).collect();
        voters.sort();
        // The status of all nodes has each group as its leader sees it.
        let holder = if group.leading {
            &leader
        } else {
            &status.node_name
        };
        let mut missing = status.missing_history.get(holder).into_iter().flatten();
        let is_copying = missing.any(|it| it.to_string() == group.group);
        table.row([
            &group.group,
            &leader,
            &group.term,
            &group.committed,
            &group.last_log.saturating_sub(group.committed),
            &group.committed.saturating_sub(group.applied),
            &to_serve,
            &voters.join(","),
            &match group.compared.map(|compared| compared.equal) {
                Some(false) => "DIFFERS",
                _ if is_copying => "copying",
                Some(true) => "equal",
                None => "-",
            },
        ]);
    }
    table
}

/// The lines about the failures that the cluster tolerates, and about the replicas that are not in place.
fn margin(status: &Status) -> String {
    let (Some(failures), Some(replication)) = (status.failures_tolerated, &status.replication)
    else {
        return String::new();
    };
    let margin = match failures {
        0 => format!(
            "no more node may fail; groups at risk: {}",
            status.weakest_groups.join(", ")
        ),
        1 => String::from("1 more node may fail"),
        _ => format!("{failures} more nodes may fail"),
    };
    let mut text = format!(
        "margin   {margin} (replication factor {})\n",
        replication.factor
    );
    for line in &replication.summary {
        text += &format!("replicas {line}\n");
    }
    if !status.unavailable_partitions.is_empty() {
        let numbers = Vec::from_iter(status.unavailable_partitions.iter().map(u16::to_string));
        let numbers = numbers.join(", ");
        text +=
            &format!("alarm    unavailable partitions: {numbers}. Start the nodes that are down\n");
    }
    text
}

fn duration(seconds: u64) -> String {
    match (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, minutes) => format!("{minutes} min"),
        (0, hours, minutes) => format!("{hours} h {minutes} min"),
        (days, hours, _) => format!("{days} d {hours} h"),
    }
}

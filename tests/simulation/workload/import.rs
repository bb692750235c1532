//! Begins the cluster with an imported chat, which must outlast all faults and cause no push.

use std::io::Cursor;
use std::path::Path;
use std::time::Duration;

use magpie_import::{Import, Settings, Source};
use magpie_restore::{Restore, Sources};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::{Request, in_path};
use super::backups::Backups;
use super::{operator, refill};
use crate::os::{EPOCH_MS, HOME};
use crate::plan::{DIRECT, IMPORTED, LIVE};
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const MEMBER: &str = "old-member";
const DAY_S: u64 = 86_400;
/// One a day, so they are in several files.
const MESSAGES: u64 = 12;
const READ: u64 = 5;

/// No node has started yet.
pub(crate) async fn begin(world: &World) -> Result<(), Violation> {
    let directory = Path::new(HOME).join("import");
    let import = Import {
        sources: vec![Source::Stream("lines", Box::new(Cursor::new(lines())))],
        to: Some(directory.clone()),
        scratch: None,
        settings: Settings {
            partitions: world.partitions.get() as u16,
            direct_filters: vec![LIVE.into(), DIRECT.into()],
            ..Settings::default()
        },
    };
    let first = &world.machines[0];
    let target = first.disk.root.clone();
    let is_state_only = world.plan.has_backup_parts;
    let restoring = first.run_tool(move || {
        import.run()?;
        let backups = Backups::read(&directory)?;
        let sources = Sources {
            directories: Vec::new(),
            backup: Some(backups.clone().into_source()),
            erasures: None,
            is_state_only,
        };
        let restored = Restore::prepare(sources, &target, None)?.run(false)?;
        anyhow::Ok((restored.cluster, backups))
    });
    let restored = restoring.await;
    let (cluster, backups) = restored.map_err(|it| Violation::new("an import succeeds", it))?;
    for machine in &world.machines {
        machine.pin_cluster(&cluster.to_string());
        machine.held_down.set(0);
    }
    operator::await_redundancy(world).await;
    if is_state_only {
        refill::run(world, backups).await?;
        operator::await_redundancy(world).await;
    }
    // The first round of push events is over by then.
    sleep(Duration::from_secs(3)).await;
    let metrics = Request::new("GET", "/metrics").text(first.index).await;
    if !metrics.lines().any(|it| it == "magpie_push_events_total 0") {
        return Err(Violation::new("an import causes no push", IMPORTED));
    }
    check(world).await
}

pub(crate) async fn check(world: &World) -> Result<(), Violation> {
    let get = async |path: String| Request::new("GET", path).insist(world).await;
    let path = format!("messages/{}", in_path(IMPORTED));
    let mut pages = vec![get(path.clone()).await];
    while let Some(next) = pages.last().and_then(|it| it["next"].as_str()) {
        let page = get(format!("{path}?before={next}")).await;
        pages.push(page);
    }
    let messages = pages.iter().filter_map(|it| it["messages"].as_array());
    let times = messages
        .flatten()
        .rev()
        .map(|it| it["published_ms"].as_u64());
    let may_have_gap = world.record.borrow().restores.iter().any(|it| it.is_lossy);
    if !times.eq((1..=MESSAGES).map(|id| Some(time_ms(id))))
        || (pages.iter().any(|it| it["gap"] == true) && !may_have_gap)
    {
        return Err(Violation::new("imported history is complete", json!(pages)));
    }
    if world.plan.has_chats() {
        let list = get(format!("users/{MEMBER}/chats")).await;
        if list["chats"][0]["unread"] != MESSAGES - READ {
            return Err(Violation::new("imported messages count as unread", list));
        }
    }
    count("check: an imported chat is intact");
    Ok(())
}

/// The requests that delete all that was imported.
pub(super) fn removals() -> [Request; 2] {
    let chat = in_path(IMPORTED);
    let paths = [
        format!("history-rules/{chat}"),
        format!("users/{MEMBER}/memberships/{chat}"),
    ];
    paths.map(|path| Request::new("DELETE", path).accepting(&[404]))
}

fn lines() -> String {
    let message =
        |id| json!({"type": "message", "topic": IMPORTED, "id": id, "time_ms": time_ms(id)});
    let mut lines = Vec::from_iter((1..=MESSAGES).rev().map(message));
    lines.push(json!({"type": "rule", "filter": IMPORTED, "for_s": 40 * DAY_S}));
    lines.push(json!({"type": "membership", "user": MEMBER, "filter": IMPORTED, "read": READ}));
    Vec::from_iter(lines.iter().map(Value::to_string)).join("\n")
}

const fn time_ms(id: u64) -> u64 {
    EPOCH_MS - (MESSAGES + 1 - id) * DAY_S * 1000
}

//! `/replication`: the replication factor, and the replicas that the cluster is rebuilding or cannot place.

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use magpie_access::Scope::{Admin, Read};
use magpie_cluster::{Cluster, DownMember, Rebuild};
use magpie_state::control::Settings;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::alarms::lacking;
use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::Body;
use crate::route::Route;
use crate::state::SharedState;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/replication", show)
            .scopes(&[Read])
            .doc(
                "getReplication",
                "Get the replication factor, and the progress of rebuilds",
            )
            .response(200, "The state of the replicas."),
        Route::put("/replication", change)
            .scopes(&[Admin])
            .audited("cluster.replication_factor")
            .doc("setReplicationFactor", "Change the replication factor")
            .response(200, "The factor is set. The replicas follow gradually.")
            .response(
                409,
                "A lower factor needs `confirm`, or the cluster's data format is too old.",
            ),
    ]
}

/// The replicas of the partitions, as the responding node sees them.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Replication {
    /// The number of replicas that each partition should have. A smaller cluster uses all of its members.
    pub factor: u8,
    /// The replicas that have yet to be added to reach the factor, apart from those of members that are down.
    pub missing: usize,
    /// The replicas that have yet to be dropped to reach it.
    pub surplus: usize,
    /// The replicas that are being copied now.
    pub copying: Vec<ReplicaCopy>,
    /// The partitions with a replica that fits on no node.
    pub unplaced: Vec<UnplacedReplica>,
    /// The members that are down.
    pub down: Vec<DownNode>,
    /// The same in words, one line for each subject. It is empty if all replicas are in place.
    pub summary: Vec<String>,
}

/// A replica that does not vote yet.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ReplicaCopy {
    /// The number of the partition.
    pub partition: u16,
    /// The name of the node that receives it.
    pub node: String,
}

/// A replica that fits on no node.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct UnplacedReplica {
    /// The number of the partition.
    pub partition: u16,
    /// The resource that is lacking: `node`, `zone`, `memory` or `disk`.
    pub lacks: String,
}

/// A member that is down, and the rebuild of its replicas.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DownNode {
    /// The name of the node.
    pub node: String,
    /// The partitions that still have a replica on it.
    pub partitions: Vec<u16>,
    /// `waiting` for `cluster.rebuild_after`, `running` or `done`; or why there is no rebuild: `off`, `no_spare_node`, `too_many_down` or `blocked`.
    pub rebuild: String,
    /// The seconds until the rebuild starts; null unless it is waiting.
    pub starts_in_s: Option<u64>,
}

/// A new replication factor.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ReplicationChange {
    /// The number of replicas of each partition, 1 to 7.
    pub factor: u8,
    /// Accepts that a lower factor deletes replicas.
    #[serde(default)]
    pub confirm: bool,
}

impl ReplicationChange {
    /// Why the change from the factor `from` needs `confirm`, if it does.
    pub fn risk(&self, from: u8) -> Option<String> {
        let to = self.factor;
        let effect = match to.saturating_sub(1) / 2 {
            _ if to == 1 => String::from("the loss of one disk then loses data"),
            0 => String::from("the failure of one node then stops partitions"),
            1 => String::from("each partition then tolerates 1 failure"),
            more => format!("each partition then tolerates {more} failures"),
        };
        (to < from).then(|| {
            format!(
                "lowering the replication factor from {from} to {to} deletes replicas, and {effect}"
            )
        })
    }
}

async fn show(State(state): State<SharedState>) -> Result<Json<Replication>, ApiError> {
    Ok(Json(Replication::of(state.current_cluster().await?)))
}

async fn change(
    State(state): State<SharedState>,
    Body(request): Body<ReplicationChange>,
) -> Result<(Extension<Details>, Json<Replication>), ApiError> {
    if !Settings::REPLICATION_FACTORS.contains(&request.factor) {
        let why = "the replication factor must be 1 to 7";
        return Err(ApiError::bad_request(&why).field("factor"));
    }
    let cluster = state.current_cluster().await?;
    let from = cluster.members.healing().replication_factor;
    if let Some(risk) = request.risk(from).filter(|_| !request.confirm) {
        let why = format!("{risk}; repeat the request with confirm");
        return Err(ApiError::new(StatusCode::CONFLICT, why).field("confirm"));
    }
    if request.factor != from {
        cluster
            .members
            .set_replication_factor(request.factor)
            .await?;
    }
    let details = Details(json!({ "from": from, "to": request.factor }));
    Ok((Extension(details), Json(Replication::of(cluster))))
}

impl Replication {
    pub(super) fn of(cluster: &Cluster) -> Self {
        let healing = cluster.members.healing();
        let copying = healing.copies.iter().map(|(partition, node)| ReplicaCopy {
            partition: partition.0,
            node: cluster.name_of(*node),
        });
        let unplaced = healing.unplaced.iter().map(|it| UnplacedReplica {
            partition: it.partition.0,
            lacks: lacking(it.obstacle).to_owned(),
        });
        let mut this = Self {
            factor: healing.replication_factor,
            missing: healing.missing,
            surplus: healing.surplus,
            copying: copying.collect(),
            unplaced: unplaced.collect(),
            down: Vec::new(),
            summary: Vec::new(),
        };
        for member in &healing.down {
            let (node, line) = describe(cluster.name_of(member.node), member);
            this.down.push(node);
            this.summary.push(line);
        }
        this.summarize_moves();
        this
    }

    fn summarize_moves(&mut self) {
        for (count, verb) in [(self.missing, "added"), (self.surplus, "dropped")] {
            if count > 0 {
                let line = format!("{} yet to be {verb}", replicas(count));
                self.summary.push(line);
            }
        }
        let copies = self.copying.iter();
        let copies = Vec::from_iter(copies.map(|it| format!("{} to {}", it.partition, it.node)));
        if !copies.is_empty() {
            let line = format!("copying partition {}", copies.join(", "));
            self.summary.push(line);
        }
        if !self.unplaced.is_empty() {
            let count = replicas(self.unplaced.len());
            let line = format!("no node can take {count}: run magpie ctl alarms");
            self.summary.push(line);
        }
    }
}

/// A member that is down, and its line of the summary.
fn describe(node: String, member: &DownMember) -> (DownNode, String) {
    let mut starts_in_s = None;
    let (rebuild, words) = match member.rebuild {
        Rebuild::Emptied => ("done", "the rebuild is done".to_owned()),
        Rebuild::Running => ("running", "the rebuild is running".to_owned()),
        Rebuild::StartsIn(wait) => {
            let seconds = wait.as_secs() + 1;
            starts_in_s = Some(seconds);
            let wait = match seconds {
                ..120 => format!("{seconds} s"),
                _ => format!("{} min", seconds.div_ceil(60)),
            };
            ("waiting", format!("the rebuild starts in {wait}"))
        }
        Rebuild::Standby => ("off", "a standby keeps them until it is removed".to_owned()),
        Rebuild::Off => ("off", "cluster.rebuild_after is 0s".to_owned()),
        Rebuild::NoSpareNode => ("no_spare_node", "no node is spare".to_owned()),
        Rebuild::TooManyDown => ("too_many_down", "too many nodes are down".to_owned()),
        Rebuild::NoRoom(obstacle) => (
            "blocked",
            format!("no node can take them, because {obstacle}"),
        ),
        Rebuild::Blocked => ("blocked", "the rebuild is blocked".to_owned()),
    };
    let count = replicas(member.partitions.len());
    let line = format!("{node} is down and has {count}: {words}");
    let described = DownNode {
        node,
        partitions: member.partitions.iter().map(|it| it.0).collect(),
        rebuild: rebuild.to_owned(),
        starts_in_s,
    };
    (described, line)
}

fn replicas(count: usize) -> String {
    match count {
        0 => String::from("no replicas"),
        1 => String::from("1 replica"),
        _ => format!("{count} replicas"),
    }
}

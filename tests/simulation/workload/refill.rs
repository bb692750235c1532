//! `ctl restore-history`, which the operator interrupts at random and repeats. Its blocking calls reach the network through a channel.

use std::num::NonZeroUsize;

use magpie_restore::{CallError, Refill, RefillEvent, RunningCluster};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::api::{RETRY_AFTER, Request};
use super::backups::Backups;
use crate::plan::{Fault, Step};
use crate::record::Violation;
use crate::story::{count, tell};
use crate::world::World;

const INTERRUPTED: &str = "interrupted";

/// A request's body, or `None` for a pause.
type Call = (Option<Vec<u8>>, oneshot::Sender<Result<Vec<u8>, CallError>>);

struct Cluster(mpsc::Sender<Call>);

impl Cluster {
    fn ask(&self, body: Option<Vec<u8>>) -> Result<Vec<u8>, CallError> {
        let (answer, answered) = oneshot::channel();
        self.0
            .blocking_send((body, answer))
            .expect("the driver serves the tool");
        answered.blocking_recv().expect("the driver answers")
    }
}

impl RunningCluster for Cluster {
    fn call(&self, body: &[u8]) -> Result<Vec<u8>, CallError> {
        self.ask(Some(body.to_vec()))
    }

    fn pause(&self) {
        let _ = self.ask(None);
    }

    fn report(&self, _: RefillEvent) {}
}

pub(super) async fn run(world: &World, backups: Backups) -> Result<(), Violation> {
    send(world, backups).await?;
    let fills_disk = |step: &Step| matches!(step, Step::Fault(Fault::FillDisk { .. }, _));
    // All nodes share one set of metrics.
    let metrics = Request::new("GET", "/metrics").text(world.any_node()).await;
    let mut lines = metrics.lines();
    let errors = lines.find_map(|it| it.strip_prefix("magpie_history_write_errors_total "));
    match errors {
        Some(count) if count != "0" && !world.plan.steps.iter().any(|it| fills_disk(&it.1)) => {
            Err(Violation::new("a healthy disk raises no alarm", count))
        }
        _ => Ok(()),
    }
}

async fn send(world: &World, backups: Backups) -> Result<(), Violation> {
    for calls_max in [world.below(60), usize::MAX] {
        let ((cluster, mut calls), backups) = (mpsc::channel::<Call>(1), backups.clone());
        let filling = world.machines[0].run_remote_tool(move || {
            let cluster = Cluster(cluster);
            let Some(refill) = Refill::begin(&cluster)? else {
                return Ok(None);
            };
            refill
                .run(&backups, &backups.newest(), NonZeroUsize::MIN)
                .map(Some)
        });
        let serving = async {
            let mut served = 0;
            while let Some((body, answer)) = calls.recv().await {
                served += 1;
                let _ = answer.send(serve(world, body, served > calls_max).await);
            }
        };
        match tokio::join!(filling, serving).0 {
            Ok(Some(done))
                if !(done.failures.is_empty()
                    && done.unfinished.is_empty()
                    && done.gaps.is_empty()) =>
            {
                return Err(Violation::new(
                    "history is restored",
                    format_args!("{done:?}"),
                ));
            }
            Ok(done) => {
                tell(
                    "operator",
                    format_args!("has restored the history: {done:?}"),
                );
                count(if done.is_some_and(|it| it.messages > 0) {
                    "restore: history is filled in"
                } else {
                    "restore: no history is left to fill in"
                });
                break;
            }
            Err(magpie_restore::Error::Refill(why)) if why == INTERRUPTED => {
                count("restore: a fill is interrupted")
            }
            Err(error) => return Err(Violation::new("history is restored", error)),
        }
    }
    Ok(())
}

async fn serve(
    world: &World,
    body: Option<Vec<u8>>,
    is_interrupted: bool,
) -> Result<Vec<u8>, CallError> {
    let failure = |message: String, is_temporary| {
        Err(CallError {
            message,
            is_temporary,
        })
    };
    let Some(body) = body else {
        sleep(RETRY_AFTER).await;
        return Ok(Vec::new());
    };
    if is_interrupted {
        return failure(INTERRUPTED.into(), false);
    }
    match Request::new("POST", "restore/history")
        .with_bytes(body)
        .send(world.any_node())
        .await
    {
        Ok((200, reply)) => Ok(reply.into()),
        Ok((status, body)) => failure(format!("{status} {body:?}"), status >= 500),
        Err(error) => failure(error.to_string(), true),
    }
}

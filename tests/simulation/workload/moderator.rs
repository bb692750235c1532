//! The service of the publish check. It is slow at random, and answers a retry differently from the first attempt.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::receiver::serve_http;
use crate::plan::CANARIES;
use crate::record::{MessageId, REPLACED};
use crate::story::{count, tell};
use crate::world::{CLIENTS, World};

const PORT: u16 = 81;
/// The Reason String of its denials.
pub(super) const REASON: &str = "moderated";
/// Beyond `publish_check.timeout`.
const TOO_LATE: Duration = Duration::from_secs(3);

pub(crate) fn url() -> String {
    format!("http://{CLIENTS}:{PORT}/")
}

pub(crate) async fn serve(world: Rc<World>) {
    serve_http(world, PORT, respond).await;
}

async fn respond(world: Rc<World>, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let body = request.into_body().collect().await.map(|it| it.to_bytes());
    let request: Value = serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
    if request["topic"]
        .as_str()
        .is_some_and(|it| it.starts_with(CANARIES))
    {
        return Response::new(json!({"result": "allow"}).to_string().into());
    }
    let Some(id) = request["payload"]
        .as_str()
        .and_then(|it| MessageId::of_preview(it.as_bytes()))
    else {
        return Response::default();
    };
    let failure = (world.receiver_faults.get() > 0).then(|| world.below(4));
    let (outcome, answer, delay) = {
        let verdicts = &mut world.record.borrow_mut().messages[id.0].verdicts;
        let delay = Duration::from_millis([0, 0, 0, 20, 300][world.below(5)]);
        let is_retry = verdicts.allowed > 0;
        match (failure, id.0 % 7) {
            (Some(kind @ 0..3), _) => {
                verdicts.failed += 1;
                let (answer, delay) = [
                    (json!("allow"), delay),
                    (Value::Null, delay),
                    (Value::Null, TOO_LATE),
                ][kind]
                    .clone();
                ("fails", answer, delay)
            }
            (_, kind) if kind == 1 || (matches!(kind, 2 | 3) && is_retry) => {
                verdicts.denied += 1;
                ("denies", json!({"result": "deny", "reason": REASON}), delay)
            }
            (_, 4 | 5) => {
                (verdicts.allowed, verdicts.is_replaced) = (verdicts.allowed + 1, true);
                let payload = format!(
                    "{}{REPLACED}{}",
                    id.payload(world.plan.padding),
                    verdicts.allowed
                );
                (
                    "replaces",
                    json!({"result": "allow", "payload": payload}),
                    delay,
                )
            }
            _ => {
                verdicts.allowed += 1;
                ("allows", json!({"result": "allow"}), delay)
            }
        }
    };
    tell("moderator", format_args!("{outcome} {id}"));
    count(format_args!(
        "moderator: {outcome} a {}",
        if request["will"] == true {
            "will"
        } else {
            "message"
        }
    ));
    sleep(delay).await;
    Response::new(answer.to_string().into())
}

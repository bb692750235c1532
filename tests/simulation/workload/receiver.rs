//! The webhook that receives the sink's messages.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::rc::Rc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use turmoil::net::TcpListener;

use crate::plan::{Bridge, Outage, Plan, Sink};
use crate::record::MessageId;
use crate::story::{count, tell};
use crate::world::World;

pub(super) const PORT: u16 = 80;

pub(crate) fn rejects(plan: &Plan, message: MessageId) -> bool {
    let can_reject = plan.bridge != Some(Bridge::V3) || plan.bridge_outage != Outage::Refuses;
    plan.sink == Some(Sink::Rejecting) && can_reject && message.0 % 11 == 5
}

pub(crate) async fn serve(world: Rc<World>) {
    serve_http(world, PORT, respond).await;
}

pub(super) async fn serve_http<F>(
    world: Rc<World>,
    port: u16,
    respond: fn(Rc<World>, Request<Incoming>) -> F,
) where
    F: Future<Output = Response<Full<Bytes>>> + 'static,
{
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await;
    let listener = listener.expect("a free port");
    while let Ok((socket, _)) = listener.accept().await {
        let world = Rc::clone(&world);
        let service = service_fn(move |request| {
            let response = respond(Rc::clone(&world), request);
            async { Ok::<_, Infallible>(response.await) }
        });
        let server = hyper::server::conn::http1::Builder::new();
        tokio::task::spawn_local(server.serve_connection(TokioIo::new(socket), service));
    }
}

async fn respond(world: Rc<World>, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let status = match request.into_body().collect().await {
        Ok(body) if world.receiver_faults.get() == 0 => {
            let events: Vec<Value> = serde_json::from_slice(&body.to_bytes()).expect("a batch");
            let mut record = world.record.borrow_mut();
            let payloads = events
                .iter()
                .map(|it| it["data"].as_str().unwrap_or_default());
            let messages: Vec<_> = payloads
                .filter_map(|it| record.identify(it.as_bytes()))
                .collect();
            let is_rejected = messages.iter().any(|it| rejects(&world.plan, *it));
            tell(
                "receiver",
                format_args!("gets {messages:?}, rejected: {is_rejected}"),
            );
            if is_rejected {
                400
            } else {
                record.sunk.extend(messages);
                let deletes = events.iter().filter_map(|it| it["deletes"].as_str());
                record.sunk_deletes.extend(deletes.map(String::from));
                204
            }
        }
        _ => {
            count("sink: a request failed");
            [503, 429, 404, 401][world.below(4)]
        }
    };
    let mut response = Response::builder().status(status);
    if status == 429 {
        response = response.header("retry-after", "1");
    }
    response.body(Full::default()).expect("a valid status")
}

//! A Kafka server with one topic that fails on request. It has one version of each request.
//!
//! The outer suite `sinks` checks the records themselves with librdkafka.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use super::{ByteStream, listener, secure};

const PRODUCE: i16 = 0;
const METADATA: i16 = 3;
const SASL_HANDSHAKE: i16 = 17;
const API_VERSIONS: i16 = 18;
const SASL_AUTHENTICATE: i16 = 36;
/// Kafka's default `max.message.bytes`.
const BATCH_BYTES_MAX: usize = 1_048_588;

#[derive(Default)]
pub(super) struct State {
    /// The topic `events` exists if this is not 0.
    pub(super) partitions: i32,
    /// The error code for produce requests, and the only partition that has it.
    pub(super) error: i16,
    pub(super) failing: Option<i32>,
    pub(super) throttle_ms: u16,
    /// The number of requests that came before the throttle time had passed.
    pub(super) early: usize,
    /// A larger request closes the connection.
    pub(super) request_bytes_max: Option<usize>,
    pub(super) stalls: bool,
    /// The port of the only broker that it names, if that is not itself.
    pub(super) advertised: Option<u16>,
    /// The partition and the record count of each accepted batch.
    pub(super) batches: Vec<(i32, i32)>,
    pub(super) connections: usize,
    /// The SASL PLAIN message that clients must send.
    pub(super) credentials: Option<&'static [u8]>,
}

pub(super) async fn start(tls: Option<TlsAcceptor>) -> (u16, Arc<Mutex<State>>) {
    let (listener, port) = listener().await;
    let state = Arc::new(Mutex::new(State {
        partitions: 1,
        ..State::default()
    }));
    let shared = Arc::clone(&state);
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            shared.lock().connections += 1;
            let tls = tls.clone();
            let state = Arc::clone(&shared);
            tokio::spawn(async move { serve(secure(socket, tls).await?, port, &state).await });
        }
    });
    (port, state)
}

async fn serve(mut stream: Box<dyn ByteStream>, port: u16, state: &Mutex<State>) -> Option<()> {
    let mut is_authenticated = state.lock().credentials.is_none();
    let mut muted_until = Instant::now();
    loop {
        let mut frame = vec![0; stream.read_u32().await.ok()? as usize];
        state.lock().early += usize::from(Instant::now() < muted_until);
        if state
            .lock()
            .request_bytes_max
            .is_some_and(|max| frame.len() > max)
        {
            return None;
        }
        stream.read_exact(&mut frame).await.ok()?;
        let mut request = &frame[..];
        let key = request.get_i16();
        let _version = request.get_i16();
        let mut out = vec![0; 4];
        out.put_i32(request.get_i32());
        skip_string(&mut request);
        match key {
            API_VERSIONS => api_versions(&mut out),
            SASL_HANDSHAKE => {
                let is_plain = request.ends_with(b"PLAIN");
                out.put_i16(if is_plain { 0 } else { 33 });
                out.put_i32(1);
                put_string("PLAIN", &mut out);
            }
            SASL_AUTHENTICATE => {
                is_authenticated = state.lock().credentials == Some(&request[4..]);
                out.put_i16(if is_authenticated { 0 } else { 58 });
                out.put_i16(-1);
                out.put_i32(0);
            }
            _ if !is_authenticated => return None,
            METADATA => {
                let state = state.lock();
                metadata(state.advertised.unwrap_or(port), state.partitions, &mut out);
            }
            PRODUCE if state.lock().stalls => continue,
            PRODUCE => {
                produce(request, &mut state.lock(), &mut out);
                muted_until =
                    Instant::now() + Duration::from_millis(state.lock().throttle_ms.into());
            }
            _ => return None,
        }
        let length = out.len() as u32 - 4;
        out[..4].copy_from_slice(&length.to_be_bytes());
        stream.write_all(&out).await.ok()?;
        stream.flush().await.ok()?;
    }
}

fn api_versions(out: &mut Vec<u8>) {
    let versions = [
        (PRODUCE, 7),
        (METADATA, 1),
        (SASL_HANDSHAKE, 1),
        (SASL_AUTHENTICATE, 0),
    ];
    out.put_i16(0);
    out.put_i32(versions.len() as i32);
    for (key, version) in versions {
        for field in [key, version, version] {
            out.put_i16(field);
        }
    }
}

fn metadata(port: u16, partitions: i32, out: &mut Vec<u8>) {
    // One broker with id 0 and no rack, which is the controller.
    out.put_i32(1);
    out.put_i32(0);
    put_string("127.0.0.1", out);
    out.put_i32(port.into());
    out.put_i16(-1);
    out.put_i32(0);
    // One topic, which is not internal.
    out.put_i32(1);
    out.put_i16(0);
    put_string(if partitions > 0 { "events" } else { "other" }, out);
    out.put_u8(0);
    out.put_i32(partitions);
    for partition in 0..partitions {
        // No error; the id, the leader, and empty lists of replicas.
        out.put_i16(0);
        for field in [partition, 0, 0, 0] {
            out.put_i32(field);
        }
    }
}

fn produce(mut request: &[u8], state: &mut State, out: &mut Vec<u8>) {
    skip_string(&mut request);
    let acks = request.get_i16();
    // The timeout, the number of topics, and the topic.
    request.advance(8);
    skip_string(&mut request);
    let partitions = request.get_i32();
    out.put_i32(1);
    put_string("events", out);
    out.put_i32(partitions);
    for _ in 0..partitions {
        let partition = request.get_i32();
        let length = request.get_i32() as usize;
        let batch = request.split_off(..length).unwrap();
        let error = match state.error {
            _ if acks != -1 => 21,
            _ if length > BATCH_BYTES_MAX => 10,
            // Kafka takes one record batch for each partition.
            _ if (&batch[8..]).get_i32() as usize != length - 12 => 87,
            _ if state.failing.is_some_and(|it| it != partition) => 0,
            error => error,
        };
        if error == 0 {
            // The record count ends the batch's header.
            state.batches.push((partition, (&batch[57..]).get_i32()));
        }
        out.put_i32(partition);
        out.put_i16(error);
        // The offset, the append time and the start of the log.
        out.put_bytes(0, 24);
    }
    out.put_i32(state.throttle_ms.into());
}

fn skip_string(request: &mut &[u8]) {
    let length = request.get_i16().max(0);
    request.advance(length as usize);
}

fn put_string(text: &str, out: &mut Vec<u8>) {
    out.put_i16(text.len() as i16);
    out.put_slice(text.as_bytes());
}

//! The network stack of each machine: a turmoil host that carries bytes between turmoil's sockets and the pipes of the machine's process.
//!
//! It runs apart from the process, as a kernel does. So a frozen node still accepts connections, and a dead one refuses them.

pub(crate) mod filters;
mod links;

use std::cell::RefCell;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use magpie_dial::simulated::{Network, Received, Stream};
use tokio::io::{copy_bidirectional, duplex};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::io::InspectReader;
use turmoil::net::{TcpListener, TcpStream};

use crate::os::{lock, threads};
use filters::Route;
pub(crate) use links::Links;

const PIPE_BYTES: usize = 64 << 10;
const QUEUE_MAX: usize = 4096;

/// The queue of requests to each machine's stack.
static STACKS: Mutex<Vec<mpsc::Sender<Request>>> = Mutex::new(Vec::new());

enum Request {
    Listen(u16, mpsc::Sender<Stream>),
    Connect(String, Option<Route>, oneshot::Sender<io::Result<Stream>>),
    CloseAll,
}

/// The network as the nodes see it.
pub(crate) struct Stacks;

impl Network for Stacks {
    fn listen(&self, port: u16) -> mpsc::Receiver<Stream> {
        let (accepted, receiver) = mpsc::channel(QUEUE_MAX);
        request(own_machine(), Request::Listen(port, accepted));
        receiver
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Stream>> {
        let (done, connected) = oneshot::channel();
        let route = Route::between_nodes(own_machine(), address);
        request(
            own_machine(),
            Request::Connect(address.to_owned(), route, done),
        );
        Box::pin(async { connected.await.map_err(io::Error::other)? })
    }
}

fn own_machine() -> usize {
    threads::process().expect("a node's thread").machine
}

fn request(machine: usize, request: Request) {
    let sent = lock(&STACKS)[machine].try_send(request);
    assert!(sent.is_ok(), "the stack takes requests in every tick");
}

/// Closes the sockets of a machine's process, which has died.
pub(crate) fn close_all(machine: usize) {
    request(machine, Request::CloseAll);
}

/// Adds the next machine to the simulation.
pub(crate) fn add_machine(sim: &mut turmoil::Sim<'_>, name: &str) {
    let (sender, requests) = mpsc::channel(QUEUE_MAX);
    lock(&STACKS).push(sender);
    let requests = RefCell::new(Some(requests));
    sim.host(name, move || {
        let mut requests = requests.take().expect("turmoil never restarts a host");
        async move {
            let mut sockets = JoinSet::new();
            while let Some(request) = requests.recv().await {
                match request {
                    Request::Listen(port, to) => drop(sockets.spawn_local(listen(port, to))),
                    Request::Connect(to, route, done) => {
                        drop(sockets.spawn_local(connect(to, route, done)))
                    }
                    Request::CloseAll => sockets.shutdown().await,
                }
                while sockets.try_join_next().is_some() {}
            }
            Ok(())
        }
    });
}

async fn listen(port: u16, accepted: mpsc::Sender<Stream>) {
    let mut connections = JoinSet::new();
    let accepting = async {
        // The port's previous listener may not have noticed yet that it was closed.
        let listener = loop {
            match TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await {
                Ok(listener) => break listener,
                Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        };
        while let Ok((socket, _)) = listener.accept().await {
            let accepted = accepted.clone();
            connections.spawn_local(carry(socket, None, move |it| drop(accepted.try_send(it))));
            while connections.try_join_next().is_some() {}
        }
    };
    tokio::select! {
        () = accepting => {}
        () = accepted.closed() => {}
    }
    connections.join_all().await;
}

async fn connect(
    address: String,
    route: Option<Route>,
    mut done: oneshot::Sender<io::Result<Stream>>,
) {
    let connecting = async {
        if let Some(route) = route {
            route.admit_handshake().await;
        }
        TcpStream::connect(address.as_str()).await
    };
    let socket = tokio::select! {
        socket = connecting => socket,
        () = done.closed() => return,
    };
    match socket {
        Ok(socket) => carry(socket, route, |it| drop(done.send(Ok(it)))).await,
        Err(error) => drop(done.send(Err(error))),
    }
}

/// The dialler's end has the `route`, and filters both directions.
async fn carry(socket: TcpStream, route: Option<Route>, hand_over: impl FnOnce(Stream)) {
    let (mut pipe, other_end) = duplex(PIPE_BYTES);
    let received = watch::Sender::new(Received {
        bytes: 0,
        last_at: Instant::now(),
        is_closed: false,
    });
    let peer = socket.peer_addr().expect("known");
    hand_over(Stream::new(other_end, peer, received.subscribe()));
    let mut socket = InspectReader::new(socket, |bytes: &[u8]| {
        received.send_modify(|it| {
            if bytes.is_empty() {
                it.is_closed = true;
            } else {
                it.bytes += bytes.len();
                it.last_at = Instant::now();
            }
        });
    });
    // An error resets the connection.
    let _ = match route {
        Some(route) => route.carry(pipe, socket).await,
        None => copy_bidirectional(&mut socket, &mut pipe).await.map(drop),
    };
    received.send_modify(|it| it.is_closed = true);
}

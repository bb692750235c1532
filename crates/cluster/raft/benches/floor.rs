//! The least that a commit can cost here: three processes that replicate one entry at a time over gRPC, and sync it. There are no elections,
//! heartbeats, clients or state. Each process has one thread for the network and one for the disk. It needs Linux.
//!
//! `cargo bench -p magpie-raft --bench floor -- [RATE]`. The benchmark `commit_path` in
//! `tests/outer/benchmarks` measures the same for MagpieMQ.

#![expect(clippy::unwrap_used, reason = "a benchmark")]

use std::os::unix::fs::FileExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs, io};

use futures::stream::{BoxStream, StreamExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};

use proto::raft_client::RaftClient;
use proto::raft_server::{Raft, RaftServer};
use proto::{AppendReply, AppendRequest, Entry};

#[allow(dead_code, reason = "the benchmark uses only appends")]
#[path = "../src/proto.rs"]
mod proto;

const SECONDS: u32 = 5;
const PAGE: [u8; 4096] = [1; 4096];
const PAGES: u64 = 1024;

/// A preallocated file, and the thread that writes and syncs it.
#[derive(Clone)]
struct Log(mpsc::Sender<oneshot::Sender<()>>);

impl Log {
    fn open() -> Self {
        let file = tempfile::tempfile().unwrap();
        let write = move |page| {
            file.write_all_at(&PAGE, page % PAGES * 4096).unwrap();
            file.sync_data().unwrap();
        };
        (0..PAGES).for_each(&write);
        let (appends, mut queued) = mpsc::channel::<oneshot::Sender<()>>(1024);
        std::thread::spawn(move || {
            let mut page = 0;
            let mut batch = Vec::new();
            while queued.blocking_recv_many(&mut batch, 1024) > 0 {
                page += 1;
                write(page);
                batch.drain(..).for_each(|done| _ = done.send(()));
            }
        });
        Self(appends)
    }

    async fn append(&self) {
        let (done, is_done) = oneshot::channel();
        self.0.send(done).await.unwrap();
        is_done.await.unwrap();
    }
}

macro_rules! follower {
    ($($unused:ident($request:ty) -> $reply:ty;)*) => {
        #[tonic::async_trait]
        impl Raft for Log {
            type StreamAppendStream = BoxStream<'static, Result<AppendReply, Status>>;
            type StreamHeartbeatsStream = BoxStream<'static, Result<proto::HeartbeatsReply, Status>>;

            async fn stream_append(
                &self,
                requests: Request<Streaming<AppendRequest>>,
            ) -> Result<Response<Self::StreamAppendStream>, Status> {
                let log = self.clone();
                let replies = requests.into_inner().then(move |_| {
                    let log = log.clone();
                    async move {
                        log.append().await;
                        Ok(AppendReply::default())
                    }
                });
                Ok(Response::new(replies.boxed()))
            }

            $(async fn $unused(&self, _: Request<$request>) -> Result<Response<$reply>, Status> {
                Err(Status::unimplemented(""))
            })*
        }
    };
}

follower! {
    append(AppendRequest) -> AppendReply;
    stream_heartbeats(Streaming<proto::HeartbeatsRequest>) -> Self::StreamHeartbeatsStream;
    vote(proto::VoteRequest) -> proto::VoteReply;
    pre_vote(proto::VoteRequest) -> proto::VoteReply;
    transfer_leader(proto::TransferRequest) -> proto::TransferReply;
    snapshot(Streaming<proto::SnapshotPart>) -> proto::SnapshotReply;
}

/// Prints its address, and serves until the leader's process ends.
async fn follow(log: Log) {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    println!("http://{}", incoming.local_addr().unwrap());
    std::thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        std::process::exit(0);
    });
    let incoming = incoming.with_nodelay(Some(true));
    let serving = Server::builder().serve_with_incoming(RaftServer::new(log), incoming);
    serving.await.unwrap();
}

async fn lead(log: Log, rate: u32) {
    let mut processes = Vec::new();
    let mut links = Vec::new();
    for _ in 0..2 {
        let mut command = Command::new(env::current_exe().unwrap());
        let command = command.arg("follow").stdin(Stdio::piped());
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let output = io::BufReader::new(process.stdout.take().unwrap());
        let address = io::BufRead::lines(output).next().unwrap().unwrap();
        let (requests, sent) = mpsc::channel(1);
        let mut client = RaftClient::new(Endpoint::new(address).unwrap().connect_lazy());
        let replies = client.stream_append(ReceiverStream::new(sent)).await;
        links.push((requests, replies.unwrap().into_inner()));
        processes.push(process);
    }
    let request = AppendRequest {
        entries: vec![Entry {
            tag: 1,
            payload: vec![0; 128].into(),
        }],
        ..AppendRequest::default()
    };
    let pids = processes.iter().map(std::process::Child::id);
    let pids = Vec::from_iter(pids.chain([std::process::id()]));
    let before = usage(&pids);
    let commits = rate * SECONDS;
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
    for _ in 0..commits {
        ticks.tick().await;
        let replicate = links.iter_mut().map(async |(requests, replies)| {
            requests.send(request.clone()).await.unwrap();
            replies.message().await.unwrap();
        });
        tokio::join!(log.append(), futures::future::join_all(replicate));
    }
    let after = usage(&pids);
    let each = |at: usize| (after[at] - before[at]) as f64 / f64::from(commits);
    let micros = each(0) / 1000.0;
    let switches = each(2);
    println!("{rate} commits a second: {micros:.0} µs of CPU and {switches:.1} wake-ups each");
    for mut process in processes {
        process.wait().unwrap();
    }
}

/// The sums of `schedstat` over all threads: nanoseconds running, nanoseconds waiting, and the times that a thread began to run.
fn usage(pids: &[u32]) -> [u64; 3] {
    let mut sums = [0; 3];
    let threads = pids.iter().map(|pid| format!("/proc/{pid}/task"));
    for thread in threads.flat_map(|it| fs::read_dir(it).unwrap()) {
        let text = fs::read_to_string(thread.unwrap().path().join("schedstat")).unwrap();
        for (sum, field) in sums.iter_mut().zip(text.split_whitespace()) {
            *sum += field.parse::<u64>().unwrap();
        }
    }
    sums
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    match env::args().nth(1).filter(|it| it != "--bench").as_deref() {
        Some("follow") => follow(Log::open()).await,
        rate => lead(Log::open(), rate.map_or(100, |it| it.parse().unwrap())).await,
    }
}

//! `magpie dev`: a local cluster for development and testing. Each node is a child process that runs `magpie start`.

mod access;
mod child;
mod colours;
mod data_root;
mod messages;
mod node_settings;
mod plan;
mod ports;
mod restarted;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use magpie_admin_client::{Check, NodeHttp};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use child::{Child, Ended};
use colours::{Colours, print_line};
use data_root::DataRoot;
use plan::{NodePlan, Plan};

/// How often a starting node is polled for readiness.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// After this time, the command prints what the nodes are waiting for.
const SLOW_START: Duration = Duration::from_secs(10);

/// The default MQTT port of the first node.
const MQTT_PORT: u16 = 1883;

/// The flags of `magpie dev`.
#[derive(Args, Debug)]
pub(crate) struct DevArgs {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=20), value_name = "N")]
    nodes: u16,
    /// Keep the data in this directory between runs [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// MQTT port of the first node; the other nodes use the following ports
    #[arg(long, default_value_t = MQTT_PORT, value_name = "PORT")]
    mqtt_port: u16,
    /// HTTP port of the first node
    #[arg(long, default_value_t = 9883, value_name = "PORT")]
    http_port: u16,
    /// Cluster port of the first node
    #[arg(long, default_value_t = 7883, value_name = "PORT")]
    cluster_port: u16,
    /// Further flags of `magpie start` for every node. A listen port applies to the first node; the other nodes use the following ports
    #[arg(last = true, value_name = "FLAGS")]
    flags: Vec<String>,
}

impl DevArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let started = Instant::now();
        let root = DataRoot::open(self.data_dir.as_deref())?;
        let plan = Plan::new(&self, &root)?;
        restarted::refuse_data_in_use(&plan)?;
        ports::check(&plan)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(run(&plan, &root, started))
    }
}

/// Starts the nodes, and returns when all have exited.
async fn run(plan: &Plan, root: &DataRoot, started: Instant) -> anyhow::Result<ExitCode> {
    let colours = Colours::for_stdout();
    magpie_terminal::build_note::print();
    for ignored in &plan.ignored {
        eprintln!("magpie: warning: {ignored}");
    }
    let mut stops = Stops::new()?;
    let (sender, mut ended) = mpsc::channel(plan.nodes.len());
    print_line(&messages::starting(plan, root, colours));
    let mut children = Vec::new();
    for (number, node) in plan.nodes.iter().enumerate() {
        let width = plan.name_width();
        let prefix = colours.node(number, &format!("{:width$} |", node.name));
        children.push(Child::start(node, prefix, colours, sender.clone())?);
    }

    let mut running = children.len();
    let pids: Vec<u32> = children.iter().filter_map(|child| child.pid).collect();
    let victim = pids.last().copied();
    let code = tokio::select! {
        code = watch(plan, victim, started, colours, &mut ended, &mut running) => code,
        () = stops.next() => ExitCode::SUCCESS,
    };
    let not_children = restarted::not_children(plan, &pids);
    if running + not_children.len() > 0 {
        print_line(&messages::stopping(colours));
    }
    drop(children);
    tokio::select! {
        _ = async { tokio::join!(all_ended(&mut ended, running), restarted::stop(&not_children)) } => {}
        // A second signal kills: dropping the runtime kills the remaining children.
        () = stops.next() => restarted::kill(&not_children),
    }
    print_line(&messages::end(root, colours));
    Ok(code)
}

/// Reports readiness and exits, until no node is running or one fails to start.
async fn watch(
    plan: &Plan,
    victim: Option<u32>,
    started: Instant,
    colours: Colours,
    ended: &mut mpsc::Receiver<Ended>,
    running: &mut usize,
) -> ExitCode {
    let readiness = all_ready(&plan.nodes);
    let slow_start = tokio::time::sleep(SLOW_START);
    tokio::pin!(readiness, slow_start);
    let (mut is_ready, mut is_quiet) = (false, true);
    loop {
        tokio::select! {
            () = &mut readiness, if !is_ready => {
                is_ready = true;
                let took = started.elapsed();
                let needs_login = access::refuses_anonymous(plan).await;
                print_line(&messages::ready(plan, victim, took, needs_login, colours));
            }
            () = &mut slow_start, if !is_ready && is_quiet => {
                is_quiet = false;
                print_line(&messages::waiting(&not_ready(&plan.nodes).await, colours));
            }
            Some(gone) = ended.recv() => {
                *running -= 1;
                let serving = restarted::running(plan);
                print_line(&messages::node_exited(&gone, plan, serving, colours));
                // A node that failed to start has logged why; the others would wait for it for ever.
                if !is_ready || serving == 0 {
                    return ExitCode::from(1);
                }
            }
        }
    }
}

async fn all_ended(ended: &mut mpsc::Receiver<Ended>, mut running: usize) {
    while running > 0 && ended.recv().await.is_some() {
        running -= 1;
    }
}

/// The signals that end everything.
struct Stops([Signal; 3]);

impl Stops {
    fn new() -> std::io::Result<Self> {
        Ok(Self([
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
            // The terminal was closed.
            signal(SignalKind::hangup())?,
        ]))
    }

    async fn next(&mut self) {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    }
}

/// Resolves when every node answered that it is ready.
async fn all_ready(nodes: &[NodePlan]) {
    for node in nodes {
        while readiness(node).await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// The nodes that are not ready, each with its reason.
async fn not_ready(nodes: &[NodePlan]) -> Vec<(String, String)> {
    let mut waiting = Vec::new();
    for node in nodes {
        if let Err(why) = readiness(node).await {
            waiting.push((node.name.clone(), why));
        }
    }
    waiting
}

async fn readiness(node: &NodePlan) -> Result<(), String> {
    let http = NodeHttp::open(&node.http, None, None, Duration::from_secs(1));
    let asked = tokio::task::spawn_blocking(move || http?.health(Check::Ready)).await;
    match asked {
        Ok(Ok((true, _))) => Ok(()),
        Ok(Ok((false, why))) => Err(why),
        Ok(Err(_)) | Err(_) => Err("it does not respond".to_owned()),
    }
}

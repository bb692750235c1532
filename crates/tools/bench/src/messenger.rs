//! `magpie bench messenger`: the workload of a whole messenger, through MQTT and the HTTP API, with the cost of each kind of operation.
//!
//! The phases run one after the other, so that the servers' CPU time can be attributed to them. A probe publishes and checks readiness throughout.

mod backend;
mod device;
mod meter;
mod model;
mod report;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use magpie_admin_client::HttpArgs;
use magpie_codec::TopicName;
use magpie_terminal::Interrupt;

use self::backend::Backend;
use self::device::{Devices, Login};
use self::meter::Meter;
use self::model::{GROUP_SIZE, Model, USERS_MIN};
pub(super) use self::report::MessengerReport;
use super::load_args::parse_rate;
use super::parse_duration;
use super::progress::show_progress;
use super::storm::parse_host;

/// A phase gives up after this long without progress.
const STALLED_AFTER: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// Import memberships, connect devices that list their chats, exchange messages with read markers, then join and list groups.
///
/// Each user has 40 one-to-one chats and 10 groups of 20. The nodes need `cluster.chats`, `auth.jwt_secret_file`, and for push events the prefix in
/// `cluster.member_push_filters`. Memberships need an ACL rule, such as `allow subscribe 'user/%u'`. The memberships and a history rule remain afterwards, so use a cluster for tests.
#[derive(Args, Debug)]
pub(crate) struct MessengerArgs {
    /// Comma-separated servers. Devices are spread over them, and try the next one after a failure
    #[arg(long, default_value = "127.0.0.1:1883", value_delimiter = ',', value_name = "HOST:PORT", value_parser = parse_host)]
    hosts: Vec<(String, u16)>,
    #[command(flatten)]
    http: HttpArgs,
    /// Comma-separated HTTP addresses of the other nodes. They share the requests, and their readiness is checked too
    #[arg(long, value_delimiter = ',', value_name = "ADDR:PORT")]
    other_http: Vec<String>,
    /// File with the secret of `auth.jwt_secret_file`, to sign the devices' tokens
    #[arg(long, value_name = "FILE")]
    jwt_secret_file: PathBuf,
    /// Number of users: a multiple of 20, at least 60
    #[arg(long, default_value_t = 4000, value_name = "COUNT")]
    users: u32,
    /// Number of users that connect a device [default: a quarter, at most 15,000]
    #[arg(long, value_name = "COUNT")]
    online: Option<u32>,
    /// Give the devices persistent sessions, which are deleted after the run
    #[arg(long)]
    durable: bool,
    /// Total messages per second
    #[arg(long, default_value_t = 300.0, value_name = "PER_SECOND", value_parser = parse_rate)]
    rate: f64,
    /// How long to send messages
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    duration: Duration,
    /// Number of single joins, and of member lists
    #[arg(long, default_value_t = 200, value_name = "COUNT")]
    requests: u32,
    /// Number of import requests in flight, each with 1,000 memberships
    #[arg(long, default_value_t = 16, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=64))]
    concurrent_imports: u8,
    /// Use the memberships of an earlier run with the same --users
    #[arg(long)]
    skip_import: bool,
    /// The chats' topics begin with this
    #[arg(long, default_value = "bench/chat", value_name = "PREFIX")]
    topic_prefix: String,
    /// Process ids of the servers on this machine, to measure their CPU time and memory
    #[arg(long = "pid", value_delimiter = ',', value_name = "PID")]
    pids: Vec<u32>,
    /// Threads of the devices
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Print the result as JSON
    #[arg(long)]
    pub(super) json: bool,
}

impl MessengerArgs {
    /// # Errors
    /// If a flag or a file is unusable, or the cluster is not set up for this workload. Later failures are in the report.
    pub(super) fn bench(&self, interrupt: &Interrupt) -> anyhow::Result<MessengerReport> {
        let model = Arc::new(self.model()?);
        let secret =
            magpie_config::read_secret(&self.jwt_secret_file).map_err(anyhow::Error::msg)?;
        let login = Arc::new(Login {
            hosts: self.hosts.clone(),
            secret,
        });
        let backend = Backend::new(self.http.node()?, &self.other_http, Arc::clone(&model));
        let runtime = |threads| {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            builder
                .worker_threads(threads)
                .enable_all()
                .build()
                .context("cannot start the load generator")
        };
        // The probe has its own thread, so that it does not wait behind the devices.
        let (probing, runtime) = (runtime(1)?, runtime(self.threads.max(1))?);
        backend.prepare()?;
        let probe = probing.block_on(login.probe(&model))?;
        let meter = Meter::start(&self.pids, backend.nodes(), probe, &probing)?;
        let _entered = runtime.enter();
        let mut report = MessengerReport::new(&model, self.durable);
        let devices = Devices::new(Arc::clone(&model), login, self.durable);
        let result = self.run_phases(&backend, &devices, &meter, &mut report, interrupt);
        show_progress("");
        report.resident_bytes = meter.resident_bytes();
        report.devices = devices.totals();
        report.failure = result.err().map(|error| format!("{error:#}"));
        runtime.block_on(devices.disconnect());
        Ok(report)
    }

    fn model(&self) -> anyhow::Result<Model> {
        let Self { users, .. } = *self;
        ensure!(
            users >= USERS_MIN && users % GROUP_SIZE == 0,
            "--users must be a multiple of {GROUP_SIZE}, and at least {USERS_MIN}"
        );
        let online = self.online.unwrap_or_else(|| (users / 4).min(15_000));
        ensure!(
            (1..=users).contains(&online),
            "--online must be between 1 and --users"
        );
        let prefix = self.topic_prefix.trim_end_matches('/');
        ensure!(
            TopicName::try_from(prefix).is_ok_and(|it| !it.is_dollar()),
            "--topic-prefix must be a topic without wildcards, and must not begin with $"
        );
        Ok(Model::new(prefix, users, online))
    }

    fn run_phases(
        &self,
        backend: &Backend,
        devices: &Devices,
        meter: &Meter,
        report: &mut MessengerReport,
        interrupt: &Interrupt,
    ) -> anyhow::Result<()> {
        let (counts, phases) = (devices.counts(), &mut report.phases);
        if !self.skip_import {
            phases.push(meter.phase("import", || {
                backend.import(self.concurrent_imports, interrupt)
            })?);
        }
        backend.check_imported()?;
        phases.push(meter.phase("connect", || {
            devices.connect();
            let online = u64::from(report.online);
            wait_for("devices with their chat list", interrupt, || {
                (counts.listed.load(Relaxed), online)
            })
            .map_err(|error| devices.explain(error))
        })?);
        phases.push(meter.phase("message", || {
            let sent = self.send_messages(devices, interrupt)?;
            // The totals show what is missing.
            let _ = wait_for("deliveries and their markers", interrupt, || {
                counts.settled()
            });
            Ok(sent)
        })?);
        phases.push(meter.phase("member_list", || {
            backend.list_members(self.requests, interrupt)
        })?);
        let joins = meter.phase("join", || backend.join_singly(self.requests, interrupt));
        backend.undo_joins(self.requests)?;
        phases.push(joins?);
        Ok(())
    }

    fn send_messages(&self, devices: &Devices, interrupt: &Interrupt) -> anyhow::Result<u64> {
        let began = Instant::now();
        let count = (self.rate * self.duration.as_secs_f64()).ceil() as u64;
        for number in 0..count {
            let due = began + Duration::from_secs_f64(number as f64 / self.rate);
            while let Some(left) = due.checked_duration_since(Instant::now()) {
                stop_if_asked(interrupt)?;
                sleep(left.min(LOOK_EVERY));
            }
            stop_if_asked(interrupt)?;
            devices.send(number);
            if number % 100 == 0 {
                show_progress(&format!("{number} of {count} messages"));
            }
        }
        Ok(count)
    }
}

/// Waits until the first number of `progress` reaches the second, and returns it.
fn wait_for(
    what: &str,
    interrupt: &Interrupt,
    progress: impl Fn() -> (u64, u64),
) -> anyhow::Result<u64> {
    let (mut last, mut changed_at) = (0, Instant::now());
    loop {
        let (done, all) = progress();
        if done >= all {
            return Ok(all);
        }
        if std::mem::replace(&mut last, done) != done {
            changed_at = Instant::now();
            show_progress(&format!("{done} of {all} {what}"));
        }
        if changed_at.elapsed() > STALLED_AFTER {
            bail!("stalled at {done} of {all} {what}");
        }
        stop_if_asked(interrupt)?;
        sleep(LOOK_EVERY);
    }
}

fn stop_if_asked(interrupt: &Interrupt) -> anyhow::Result<()> {
    ensure!(!interrupt.is_asked(), "interrupted");
    Ok(())
}

//! `magpie bench storm`: devices that all connect at once, and reconnect when their server fails.
//!
//! It sends no messages. Run `magpie bench latency` beside it to see what established clients notice.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use magpie_client::{Client, Error, Options, Tls};
use magpie_codec::{QoS, SubscriptionOptions, Text, TopicFilter, TopicName, Will};
use magpie_terminal::Interrupt;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::parse_duration;
use super::progress::show_progress;

/// The pause before a device connects again.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Sessions outlive a failover, but need no clean-up after the run.
const SESSION_EXPIRY_S: u32 = 120;
const DISCONNECT_WITHIN: Duration = Duration::from_secs(10);

/// Connect MQTT 5 clients with persistent sessions and wills, all at once.
#[derive(Args, Debug)]
pub(crate) struct StormArgs {
    /// Comma-separated servers. Clients are spread over them, and try the next one a second after a failure
    #[arg(long, default_value = "127.0.0.1:1883", value_delimiter = ',', value_name = "HOST:PORT", value_parser = parse_host)]
    hosts: Vec<(String, u16)>,
    /// Number of clients
    #[arg(long, default_value_t = 1000, value_name = "COUNT")]
    clients: usize,
    /// Subscriptions of each client
    #[arg(long, default_value_t = 5, value_name = "COUNT")]
    subscriptions: u8,
    /// How long to run. Stop a server meanwhile to measure a failover
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    duration: Duration,
    /// Use TLS, and trust the CAs in this PEM file. Each client resumes its own TLS session if the server allows that
    #[arg(long, value_name = "FILE")]
    cafile: Option<PathBuf>,
    /// User name
    #[arg(short = 'u', long, value_name = "NAME")]
    username: Option<String>,
    /// Password or token
    #[arg(short = 'P', long = "pw", value_name = "PASSWORD")]
    password: Option<String>,
    /// Threads of the load generator
    #[arg(long, default_value_t = 1)]
    pub(super) threads: usize,
    /// Print the result as JSON
    #[arg(long)]
    pub(super) json: bool,
}

/// The result of a run.
#[derive(Debug, Default, Clone, Serialize)]
pub(super) struct StormReport {
    scenario: &'static str,
    clients: usize,
    /// Clients that were connected and subscribed at the end.
    connected: usize,
    /// The length of each period in which not all were connected. The first begins with the run.
    recoveries_s: Vec<f64>,
    attempts: u64,
    /// Established connections that ended, for each server.
    lost: Vec<u64>,
    /// Reconnects that found no session.
    sessions_lost: u64,
    last_failure: Option<String>,
    #[serde(skip)]
    incomplete_since: Option<Instant>,
}

struct Device {
    hosts: Arc<[(String, u16)]>,
    host: usize,
    options: Options,
    filters: Vec<(TopicFilter, SubscriptionOptions)>,
    has_session: bool,
    report: Arc<Mutex<StormReport>>,
}

impl StormArgs {
    /// # Errors
    /// If the CA file or the user name is unusable. Failed connections are only counted.
    pub(super) async fn bench(&self, interrupt: &Interrupt) -> anyhow::Result<StormReport> {
        let tls = self
            .cafile
            .as_deref()
            .map(super::target::trusting)
            .transpose()?;
        let start = Instant::now();
        let report = Arc::new(Mutex::new(StormReport {
            scenario: "storm",
            clients: self.clients,
            lost: vec![0; self.hosts.len()],
            incomplete_since: Some(start),
            ..StormReport::default()
        }));
        let (hosts, stop) = (Arc::from(self.hosts.clone()), CancellationToken::new());
        let mut devices = JoinSet::new();
        let run = super::target::run_id();
        for number in 0..self.clients {
            let name = format!("bench/{run:08x}/{number}");
            let options = SubscriptionOptions {
                qos: QoS::AtLeastOnce,
                ..SubscriptionOptions::default()
            };
            let filter = |it| {
                Ok((
                    TopicFilter::try_from(format!("{name}/{it}").as_str())?,
                    options,
                ))
            };
            let device = Device {
                hosts: Arc::clone(&hosts),
                host: number % self.hosts.len(),
                options: self.options(&name, tls.as_ref())?,
                filters: (0..self.subscriptions)
                    .map(filter)
                    .collect::<anyhow::Result<_>>()?,
                has_session: false,
                report: Arc::clone(&report),
            };
            devices.spawn(device.run(stop.child_token()));
        }
        while start.elapsed() < self.duration && !interrupt.is_asked() {
            let connected = report.lock().connected;
            show_progress(&format!("{connected} of {} clients", self.clients));
            sleep(Duration::from_millis(200)).await;
        }
        show_progress("");
        let result = report.lock().clone();
        stop.cancel();
        // Servers that do not answer publish the wills instead.
        let _ = timeout(DISCONNECT_WITHIN, devices.join_all()).await;
        Ok(result)
    }

    fn options(&self, name: &str, tls: Option<&Tls>) -> anyhow::Result<Options> {
        let mut options = Options::new("", 0);
        options.tls = tls.map(Tls::with_own_sessions);
        options.client_id = Text::try_from(name.replace('/', "-"))?;
        options.clean_start = false;
        options.properties.session_expiry_interval_s = SESSION_EXPIRY_S;
        options.username = self.username.as_deref().map(Text::try_from).transpose()?;
        options.password = self.password.clone().map(Into::into);
        options.will = Some(Will {
            topic: TopicName::try_from(format!("{name}/will").as_str())?,
            payload: "offline".into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            delay_interval_s: 0,
            properties: None,
        });
        Ok(options)
    }
}

impl Device {
    async fn run(mut self, stop: CancellationToken) {
        while let Some(connected) = stop.run_until_cancelled(self.connect()).await {
            match connected {
                Ok(mut client) => {
                    self.report.lock().handle_connected();
                    let lost = async { while client.next().await.is_ok() {} };
                    if stop.run_until_cancelled(lost).await.is_none() {
                        let _ = client.disconnect().await;
                        return;
                    }
                    self.report.lock().handle_lost(self.host);
                }
                Err(error) => self.report.lock().last_failure = Some(error.to_string()),
            }
            self.host = (self.host + 1) % self.hosts.len();
            stop.run_until_cancelled(sleep(RETRY_AFTER)).await;
        }
    }

    async fn connect(&mut self) -> Result<Client, Error> {
        self.report.lock().attempts += 1;
        (self.options.host, self.options.port) = self.hosts[self.host].clone();
        let client = Box::pin(Client::connect(self.options.clone())).await?;
        if self.has_session && !client.connack().session_present {
            self.report.lock().sessions_lost += 1;
            self.has_session = false;
        }
        if !self.has_session && !self.filters.is_empty() {
            client
                .handle()
                .subscribe_all(self.filters.clone(), None)
                .await?;
        }
        self.has_session = true;
        Ok(client)
    }
}

impl StormReport {
    fn handle_connected(&mut self) {
        self.connected += 1;
        if let Some(since) = self
            .incomplete_since
            .take_if(|_| self.connected == self.clients)
        {
            self.recoveries_s.push(since.elapsed().as_secs_f64());
        }
    }

    fn handle_lost(&mut self, host: usize) {
        self.connected -= 1;
        self.lost[host] += 1;
        self.incomplete_since.get_or_insert_with(Instant::now);
    }

    /// Whether every client was connected at the end, and kept its session.
    pub(super) const fn kept_promises(&self) -> bool {
        self.connected == self.clients && self.sessions_lost == 0
    }
}

impl fmt::Display for StormReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            connected,
            clients,
            attempts,
            lost,
            sessions_lost,
            ..
        } = self;
        write!(
            f,
            "storm: {connected} of {clients} clients connected, in {attempts} attempts"
        )?;
        for seconds in &self.recoveries_s {
            write!(f, "\n  all were connected after {seconds:.1} s")?;
        }
        write!(
            f,
            "\n  lost connections by server: {lost:?}; lost sessions: {sessions_lost}"
        )?;
        match &self.last_failure {
            Some(failure) => write!(f, "\n  last failure: {failure}"),
            None => Ok(()),
        }
    }
}

pub(super) fn parse_host(text: &str) -> anyhow::Result<(String, u16)> {
    let (host, port) = text.rsplit_once(':').context("it must be HOST:PORT")?;
    Ok((
        host.trim_matches(['[', ']']).to_owned(),
        port.parse().context("the port must be a number")?,
    ))
}

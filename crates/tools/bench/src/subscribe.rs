//! `magpie bench subscribe`: how fast connected clients can add subscriptions.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use futures::future::try_join_all;
use magpie_client_tools::parse_qos;
use magpie_codec::QoS;
use magpie_terminal::Interrupt;
use serde::Serialize;

use super::process::usage_of_all;
use super::target::{Established, Lifetime, Target, TargetArgs};

/// The servers have this long to free the buffers of the burst, before their memory is measured.
const SETTLE: Duration = Duration::from_millis(1500);

/// Clients without persistent sessions subscribe to distinct filters.
#[derive(Args, Debug)]
pub(crate) struct SubscribeArgs {
    /// Number of connections
    #[arg(long, default_value_t = 500, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    clients: u32,
    /// Subscriptions of each client, with one SUBSCRIBE for each
    #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    subscriptions: u32,
    /// Number of SUBSCRIBE packets that a client sends before it waits for their SUBACKs
    #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    window: u16,
    /// QoS of the subscriptions
    #[arg(short = 'q', long, default_value = "0", value_parser = parse_qos)]
    qos: QoS,
    /// Give each filter wildcards: `PREFIX/CLIENT/NUMBER/+/#` in place of `PREFIX/CLIENT/NUMBER`
    #[arg(long)]
    wildcards: bool,
    #[command(flatten)]
    pub(super) target: TargetArgs,
}

/// The result of a run.
#[derive(Debug, Serialize)]
pub(super) struct SubscribeReport {
    scenario: &'static str,
    clients: u32,
    subscribed: usize,
    subscribed_per_s: f64,
    servers_cpu_us_per_subscription: Option<f64>,
    /// The growth of the resident memory from before the first SUBSCRIBE until [`SETTLE`] after the last SUBACK.
    servers_resident_bytes_per_subscription: Option<f64>,
}

impl SubscribeArgs {
    /// Runs the bench.
    ///
    /// # Errors
    /// A connection or subscription fails, the run is interrupted, or the servers' processes cannot be read.
    pub(super) async fn bench(&self, interrupt: &Interrupt) -> anyhow::Result<SubscribeReport> {
        tokio::select! {
            report = self.measure() => report,
            () = interrupt.wait() => bail!("interrupted: nothing was measured"),
        }
    }

    async fn measure(&self) -> anyhow::Result<SubscribeReport> {
        let target = Target::new(&self.target).await?;
        let mut clients = Vec::new();
        for number in 0..self.clients as usize {
            let (host, name) = (target.any_host(number), number.to_string());
            clients.push(target.connect(host, &name, Lifetime::Connection).await?);
        }
        let (started, before) = (Instant::now(), usage_of_all(&self.target.pids)?);
        let clients = clients.iter_mut().enumerate();
        let counts =
            try_join_all(clients.map(|(number, client)| self.subscribe(&target, number, client)))
                .await?;
        let took = started.elapsed();
        let both = before.zip(usage_of_all(&self.target.pids)?);
        let cpu = both.map(|(before, after)| after.cpu.saturating_sub(before.cpu));
        if before.is_some() {
            tokio::time::sleep(SETTLE).await;
        }
        let both = before.zip(usage_of_all(&self.target.pids)?);
        let grown =
            both.map(|(before, after)| after.resident_bytes.saturating_sub(before.resident_bytes));
        let subscribed: usize = counts.iter().sum();
        Ok(SubscribeReport {
            scenario: "subscribe",
            clients: self.clients,
            subscribed,
            subscribed_per_s: subscribed as f64 / took.as_secs_f64(),
            servers_cpu_us_per_subscription: cpu
                .map(|cpu| cpu.as_secs_f64() * 1e6 / subscribed as f64),
            servers_resident_bytes_per_subscription: grown
                .map(|bytes| bytes as f64 / subscribed as f64),
        })
    }

    /// Returns the number of granted subscriptions.
    async fn subscribe(
        &self,
        target: &Target,
        number: usize,
        client: &mut Established,
    ) -> anyhow::Result<usize> {
        let mut granted = 0;
        let end = if self.wildcards { "/+/#" } else { "" };
        let mut filters =
            (0..self.subscriptions).map(|it| target.topic(&format!("{number}/{it}{end}")));
        while let window = Vec::from_iter(filters.by_ref().take(self.window.into()))
            && !window.is_empty()
        {
            target.subscribe(client, &window, self.qos).await?;
            granted += window.len();
        }
        Ok(granted)
    }
}

impl fmt::Display for SubscribeReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "subscribe: {} subscriptions of {} clients, {:.0} /s",
            self.subscribed, self.clients, self.subscribed_per_s
        )?;
        let cpu_us = self.servers_cpu_us_per_subscription;
        match cpu_us.zip(self.servers_resident_bytes_per_subscription) {
            Some((cpu_us, bytes)) => write!(
                f,
                "\n  servers    {cpu_us:.1} us CPU and {bytes:.0} B of memory per subscription"
            ),
            None => Ok(()),
        }
    }
}

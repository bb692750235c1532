//! `ctl rebalance`: repeats the steps of a rebalance until it is done, or stalls.

mod pace;

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::{Args, value_parser};
use magpie_admin::api::rebalance::{RebalanceOptions, RebalancePreview, RebalanceStep, Spread};
use magpie_admin_client::NodeHttp;
use serde_json::json;

use self::pace::Pace;
use super::preview::{Care, Preview};
use super::table::Table;
use crate::progress_bar::ProgressBar;

const STEP_EVERY: Duration = Duration::from_secs(1);

/// The flags of a rebalance.
#[derive(Args, Debug)]
pub(super) struct RebalanceArgs {
    /// The most clients to disconnect per second, in the whole cluster
    #[arg(long, default_value_t = RebalanceOptions::default().rate, value_name = "N")]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    rate: u16,
    /// Seconds that the load balancer needs to notice a failing health check
    #[arg(long, default_value_t = RebalanceOptions::default().wait_s, value_name = "SECONDS")]
    wait: u16,
    /// Give up if the emptier nodes gain no client for this many further seconds
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    timeout: u16,
    #[command(flatten)]
    care: Care,
}

impl RebalanceArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let effect = node.preview_rebalance().read()?;
        if !self.care.confirms(Ok(preview(&effect)), json)? {
            return Ok(());
        }
        let result = if effect.spread.balanced {
            RebalanceStep {
                spread: effect.spread,
                disconnected: 0,
                done: true,
            }
        } else {
            self.rebalance(node, &effect.spread)
                .context("the rebalance has stopped, and refuses no more clients after 5 s")?
        };
        if json {
            println!("{:#}", json!(result));
        } else {
            print!("{}", table(&result.spread));
            println!(
                "The nodes are balanced; {} clients were disconnected.",
                result.disconnected
            );
        }
        Ok(())
    }

    /// Returns the last step, with the disconnects of all steps.
    fn rebalance(&self, node: &NodeHttp, before: &Spread) -> anyhow::Result<RebalanceStep> {
        let patience = Duration::from_secs(u64::from(self.wait) + u64::from(self.timeout));
        let mut bar = ProgressBar::new();
        let mut pace = Pace::new(before);
        let mut progressed = Instant::now();
        loop {
            let options = RebalanceOptions {
                clients: pace.clients,
                rate: pace.allowance().min(self.rate.into()) as u16,
                wait_s: self.wait,
            };
            let step = node.rebalance(&options).read()?;
            let arrived = pace.arrived;
            pace.record(&step);
            let disconnected = pace.disconnected;
            if step.done {
                return Ok(RebalanceStep {
                    disconnected,
                    ..step
                });
            }
            if pace.arrived > arrived {
                progressed = Instant::now();
            } else if progressed.elapsed() > patience {
                let emptiest = step.spread.nodes.last();
                let emptiest = emptiest.map_or("the emptiest node", |it| &it.node);
                bail!(
                    "{disconnected} clients were disconnected, but only {arrived} arrived at the \
                     emptier nodes. Check that {emptiest} accepts clients (its log has the \
                     refusals), that the load balancer lists it and polls /readyz, and that clients \
                     reconnect within --timeout"
                );
            }
            let moved = pace.arrived as u64;
            bar.draw_with(
                "moving",
                moved,
                before.excess as u64,
                format_args!("{moved} clients"),
            );
            std::thread::sleep(STEP_EVERY);
        }
    }
}

fn preview(effect: &RebalancePreview) -> Preview {
    let RebalancePreview { spread, wills } = effect;
    let summary = if spread.balanced {
        "The nodes are balanced, so no client is disconnected.".to_owned()
    } else {
        let clients = spread.excess;
        format!("A rebalance disconnects {clients} clients, and publishes {wills} of their wills.")
    };
    Preview {
        text: format!("{}{summary}\n", table(spread)),
        json: json!(effect),
        is_harmless: spread.balanced,
    }
}

fn table(spread: &Spread) -> Table {
    let mut table = Table::new(&["NODE", "CLIENTS", "SHARE"]);
    for it in &spread.nodes {
        table.row([&it.node, &it.clients, &it.share]);
    }
    table
}

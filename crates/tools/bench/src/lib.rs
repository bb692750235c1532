//! `magpie bench`: generates load against a broker, and measures throughput, latency and cost.
//!
//! ```text
//! scenario ──> load ──> publisher ──(broker)──> subscriber ──> flow (windows) ──> publisher
//!                                                    └──> sequence, latencies ──> report
//! ```
//! The generator shares the machine with what it measures, so it must be cheap: packets are patched and read in place.

#[macro_use]
extern crate magpie_terminal;

mod connect;
mod floor;
mod flow;
mod frame;
pub mod in_memory;
mod load;
mod load_args;
mod messenger;
mod offline;
mod pace;
mod process;
mod progress;
mod publisher;
mod read_buf;
mod report;
mod scenario;
mod sequence;
mod stamp;
mod storm;
mod stream;
mod subscribe;
mod subscriber;
mod target;

use std::fmt::Display;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use magpie_platform::open_files;
use magpie_terminal::Interrupt;
use serde::Serialize;

/// Generate load against an MQTT broker and measure it.
#[derive(Args, Debug)]
pub struct BenchArgs {
    #[command(subcommand)]
    scenario: Scenario,
}

#[derive(Subcommand, Debug)]
enum Scenario {
    /// Throughput of publisher-subscriber pairs, each with its own topic
    Pubsub(scenario::PubsubArgs),
    /// Fan-out: every message goes to many subscribers
    Fanout(scenario::FanoutArgs),
    /// Fan-in: many publishers, each with its own topic, and a few wildcard subscribers
    Fanin(scenario::FaninArgs),
    /// Connection rate, and the cost of an idle connection
    Connect(connect::ConnectBenchArgs),
    /// Reconnect storm: clients with persistent sessions connect at once, and again when a server fails
    Storm(storm::StormArgs),
    /// Subscription rate
    Subscribe(subscribe::SubscribeArgs),
    /// Queue messages for offline persistent sessions, then reconnect them all at once
    Offline(offline::OfflineArgs),
    /// Latency of publisher-subscriber pairs at a steady rate
    Latency(scenario::LatencyArgs),
    /// A whole messenger: memberships, chat lists, messages and read markers
    Messenger(messenger::MessengerArgs),
}

impl BenchArgs {
    /// Exit code 0 if the QoS guarantees held, 1 if messages or connections were lost. Ctrl-C or SIGTERM ends the measurement; the results so far are
    /// printed, and the exit code is that of the signal.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        magpie_terminal::build_note::print();
        // If the limit stays too low, the scenario fails.
        let _ = open_files::raise_limit();
        let interrupt = Interrupt::listen(None)?;
        match self.scenario {
            Scenario::Pubsub(args) => load(args.plan(), &interrupt),
            Scenario::Fanout(args) => load(args.plan(), &interrupt),
            Scenario::Fanin(args) => load(args.plan(), &interrupt),
            Scenario::Latency(args) => load(args.plan(), &interrupt),
            Scenario::Offline(args) => {
                let report = runtime(args.target.threads)?.block_on(args.bench(&interrupt))?;
                print(
                    &report,
                    args.target.json,
                    report.kept_promises(),
                    report.failure.as_deref(),
                    &interrupt,
                )
            }
            Scenario::Messenger(args) => {
                let report = args.bench(&interrupt)?;
                let (kept, failure) = (report.kept_promises(), report.failure.as_deref());
                print(&report, args.json, kept, failure, &interrupt)
            }
            Scenario::Subscribe(args) => {
                let report = runtime(args.target.threads)?.block_on(args.bench(&interrupt))?;
                print(&report, args.target.json, true, None, &interrupt)
            }
            Scenario::Storm(args) => {
                let report = runtime(args.threads)?.block_on(args.bench(&interrupt))?;
                print(&report, args.json, report.kept_promises(), None, &interrupt)
            }
            Scenario::Connect(args) => {
                let report = runtime(args.target.threads)?.block_on(args.bench(&interrupt))?;
                print(
                    &report,
                    args.target.json,
                    report.kept_promises(),
                    None,
                    &interrupt,
                )
            }
        }
    }
}

fn load(plan: scenario::Plan, interrupt: &Interrupt) -> anyhow::Result<ExitCode> {
    let report = runtime(plan.target.threads)?.block_on(plan.run(interrupt))?;
    print(
        &report,
        plan.target.json,
        report.kept_promises(),
        report.failure.as_deref(),
        interrupt,
    )
}

fn print(
    report: &(impl Display + Serialize),
    json: bool,
    kept_promises: bool,
    failure: Option<&str>,
    interrupt: &Interrupt,
) -> anyhow::Result<ExitCode> {
    if json {
        println!("{}", serde_json::to_string(report)?);
    } else {
        println!("{report}");
    }
    if let Some(failure) = failure {
        eprintln!("magpie bench: {failure}");
    }
    Ok(if interrupt.is_asked() {
        interrupt.exit_code()
    } else if kept_promises && failure.is_none() {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(1)
    })
}

fn runtime(threads: usize) -> anyhow::Result<tokio::runtime::Runtime> {
    // One thread needs no queues between threads, which would cost more than the messages.
    let mut builder = match threads {
        0 | 1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    if threads > 1 {
        builder.worker_threads(threads);
    }
    builder
        .enable_all()
        .build()
        .context("cannot start the load generator")
}

/// A time such as `10s`, `500ms`, `2m` or `1h`; a bare number is seconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit_s = match &text[digits.len()..] {
        "ms" => 0.001,
        "" | "s" => 1.0,
        "m" => 60.0,
        "h" => 3600.0,
        _ => return Err("the units are ms, s, m and h".to_owned()),
    };
    let number: f64 = digits.parse().map_err(|_| "not a duration".to_owned())?;
    Duration::try_from_secs_f64(number * unit_s).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_units() {
        for (text, ms) in [
            ("10s", 10_000),
            ("500ms", 500),
            ("2m", 120_000),
            ("1.5", 1500),
            ("1h", 3_600_000),
        ] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(ms)),
                "{text}"
            );
        }
        for text in ["", "s", "-1s", "5 s", "5d"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}

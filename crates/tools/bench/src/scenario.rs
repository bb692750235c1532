//! The loads by name: who publishes to whom.

use std::path::PathBuf;

use clap::Args;
use magpie_terminal::Interrupt;

use super::floor::{Beside, Floor};
use super::load::{Listener, Load};
use super::load_args::LoadArgs;
use super::report::LoadReport;
use super::target::{Target, TargetArgs};

/// Pairs of a publisher and a subscriber.
#[derive(Args, Debug)]
pub(crate) struct PubsubArgs {
    /// Number of publisher-subscriber pairs
    #[arg(long, default_value_t = 50, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pairs: u32,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    target: TargetArgs,
}

/// Each message to all subscribers.
#[derive(Args, Debug)]
pub(crate) struct FanoutArgs {
    /// Number of subscribers, each of which receives every message
    #[arg(long, default_value_t = 500, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    subscribers: u32,
    /// Number of publishers, all on the same topic
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    publishers: u32,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    target: TargetArgs,
}

/// Many topics to few subscribers.
#[derive(Args, Debug)]
pub(crate) struct FaninArgs {
    /// Number of publishers, each with its own topic
    #[arg(long, default_value_t = 500, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    publishers: u32,
    /// Number of subscribers, each with a wildcard for all topics
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    subscribers: u32,
    /// Use a shared subscription, so that each message goes to one subscriber
    #[arg(long)]
    shared: bool,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    target: TargetArgs,
}

/// Pairs at a steady rate.
#[derive(Args, Debug)]
pub(crate) struct LatencyArgs {
    /// Number of publisher-subscriber pairs
    #[arg(long, default_value_t = 10, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pairs: u32,
    /// Also measure the lower bound for acknowledgements, before and during the load: fdatasync in this directory, ideally on the servers' disk, and
    /// round trips over loopback
    #[arg(long, value_name = "DIR")]
    beside: Option<PathBuf>,
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    target: TargetArgs,
}

/// A scenario with its options.
pub(super) struct Plan {
    pub(super) target: TargetArgs,
    args: LoadArgs,
    beside: Option<PathBuf>,
    /// Builds the load once the target's topics and hosts are known.
    load: Box<dyn Fn(&Target) -> Load>,
}

impl PubsubArgs {
    pub(super) fn plan(self) -> Plan {
        let load = move |target: &Target| pairs(target, "pubsub", self.pairs as usize);
        Plan::new(self.target, self.load, load)
    }
}

impl FanoutArgs {
    pub(super) fn plan(self) -> Plan {
        let (publishers, subscribers) = (self.publishers as usize, self.subscribers as usize);
        Plan::new(self.target, self.load, move |target| Load {
            scenario: "fanout",
            is_shared: false,
            publishers: (0..publishers)
                .map(|publisher| (target.topic("all"), target.publisher_host(publisher)))
                .collect(),
            subscribers: listeners(target, &target.topic("all"), publishers, subscribers),
        })
    }
}

impl FaninArgs {
    pub(super) fn plan(self) -> Plan {
        let (publishers, subscribers) = (self.publishers as usize, self.subscribers as usize);
        Plan::new(self.target, self.load, move |target| Load {
            scenario: "fanin",
            is_shared: self.shared,
            publishers: with_own_topics(target, publishers),
            subscribers: listeners(target, &target.topic("+"), publishers, subscribers),
        })
    }
}

impl LatencyArgs {
    pub(super) fn plan(mut self) -> Plan {
        self.load.rate.get_or_insert(1000.0);
        let load = move |target: &Target| pairs(target, "latency", self.pairs as usize);
        Plan {
            beside: self.beside,
            ..Plan::new(self.target, self.load, load)
        }
    }
}

impl Plan {
    fn new(target: TargetArgs, args: LoadArgs, load: impl Fn(&Target) -> Load + 'static) -> Self {
        Self {
            target,
            args,
            beside: None,
            load: Box::new(load),
        }
    }

    /// Runs the scenario.
    ///
    /// # Errors
    /// As [`Load::run`].
    pub(super) async fn run(&self, interrupt: &Interrupt) -> anyhow::Result<LoadReport> {
        let before = self.beside.as_deref().map(Floor::measure).transpose()?;
        let target = Target::new(&self.target).await?;
        let beside = self.beside.as_deref().map(Beside::start).transpose()?;
        let load = (self.load)(&target);
        let report = load.run(&target, &self.args, &self.target, interrupt).await;
        // Also after a failure: its file goes with it.
        let beside = beside.map(Beside::stop).transpose()?;
        Ok(report?.with_floors(before, beside))
    }
}

/// Publishers that each have a topic and a subscriber of their own.
fn pairs(target: &Target, scenario: &'static str, pairs: usize) -> Load {
    let listener = |pair: usize| Listener {
        filter: target.topic(&pair.to_string()),
        host: target.subscriber_host(pair, pair),
        hears: pair..pair + 1,
    };
    Load {
        scenario,
        is_shared: false,
        publishers: with_own_topics(target, pairs),
        subscribers: (0..pairs).map(listener).collect(),
    }
}

/// The topics and hosts of publishers that each have a topic of their own.
fn with_own_topics(target: &Target, publishers: usize) -> Vec<(String, usize)> {
    (0..publishers)
        .map(|it| (target.topic(&it.to_string()), target.publisher_host(it)))
        .collect()
}

/// Subscribers that hear all publishers.
fn listeners(
    target: &Target,
    filter: &str,
    publishers: usize,
    subscribers: usize,
) -> Vec<Listener> {
    (0..subscribers)
        .map(|subscriber| Listener {
            filter: filter.to_owned(),
            host: target.subscriber_host(subscriber % publishers, subscriber),
            hears: 0..publishers,
        })
        .collect()
}

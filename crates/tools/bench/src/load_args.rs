//! The flags that describe a load.

use std::time::Duration;

use clap::Args;
use magpie_client_tools::parse_qos;
use magpie_codec::QoS;

use super::parse_duration;

/// How much of what, and for how long.
#[derive(Args, Clone, Debug)]
pub(crate) struct LoadArgs {
    /// QoS of messages and subscriptions
    #[arg(short = 'q', long, default_value = "0", value_parser = parse_qos)]
    pub(super) qos: QoS,
    /// Payload size in bytes, at least 16
    #[arg(long, default_value_t = 64, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(16..))]
    pub(super) size: u32,
    /// Number of user properties in each message; needs -V 5
    #[arg(long, default_value_t = 0, value_name = "COUNT")]
    pub(super) user_properties: u8,
    /// Maximum number of messages in flight per publisher: unacknowledged and, without --rate, undelivered
    #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) window: u16,
    /// Total messages per second of all publishers [default: as many as --window allows]
    #[arg(long, value_name = "PER_SECOND", value_parser = parse_rate)]
    pub(super) rate: Option<f64>,
    /// How long to measure
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    pub(super) duration: Duration,
    /// Give the subscribers persistent sessions, which are deleted after the run
    #[arg(long)]
    pub(super) durable: bool,
    /// How long to warm up before measuring
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    pub(super) warmup: Duration,
}

pub(super) fn parse_rate(text: &str) -> Result<f64, String> {
    let rate: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    if rate.is_finite() && rate > 0.0 {
        Ok(rate)
    } else {
        Err("the rate must be above 0".to_owned())
    }
}

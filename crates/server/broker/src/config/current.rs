//! The configuration after the changes that a running node applies.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

use magpie_task::Live;

use super::Config;

/// The latest configuration, with copies of the facts that are read for each packet.
pub(crate) struct CurrentConfig {
    config: Live<Config>,
    rates_revision: AtomicU16,
    counts_packets: AtomicBool,
}

impl CurrentConfig {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            rates_revision: AtomicU16::new(0),
            counts_packets: AtomicBool::new(config.session.counts_packets()),
            config: Live::new(config),
        }
    }

    pub(crate) fn get(&self) -> Arc<Config> {
        self.config.get()
    }

    /// Returns whether a rate limit has changed.
    pub(crate) fn set(&self, config: Config) -> bool {
        let mut with_old_rates = config.clone();
        with_old_rates.copy_rates(&self.get());
        let has_new_rates = with_old_rates != config;
        self.counts_packets
            .store(config.session.counts_packets(), Ordering::Relaxed);
        self.config.set(config);
        self.rates_revision
            .fetch_add(has_new_rates.into(), Ordering::Release);
        has_new_rates
    }

    /// Changes with the rate limits, so that a connection notices without being woken.
    #[inline]
    pub(crate) fn rates_revision(&self) -> u16 {
        self.rates_revision.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn counts_packets(&self) -> bool {
        self.counts_packets.load(Ordering::Relaxed)
    }
}

impl Config {
    /// Takes the rate limits of `other`.
    const fn copy_rates(&mut self, other: &Self) {
        self.listener.max_connect_rate = other.listener.max_connect_rate;
        self.listener.max_connect_rate_per_address = other.listener.max_connect_rate_per_address;
        self.session.publish_rate = other.session.publish_rate;
        self.session.publish_bytes_rate = other.session.publish_bytes_rate;
        self.session.publish_bytes_count = other.session.publish_bytes_count;
        self.session.publish_rate_policy = other.session.publish_rate_policy;
        self.history.requests_per_second = other.history.requests_per_second;
    }
}

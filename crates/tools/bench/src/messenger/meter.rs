//! Measures each phase: the servers' CPU time, and what a probe notices meanwhile.

use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use magpie_admin_client::{Check, NodeHttp};
use magpie_client::Client;
use magpie_codec::{QoS, TopicName};
use parking_lot::Mutex;

use super::report::Phase;
use crate::process::{usage, usage_of_all};
use crate::report::Latencies;

const PROBE_EVERY: Duration = Duration::from_millis(100);
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// A load balancer waits about this long for a health check.
const CHECK_WITHIN: Duration = Duration::from_secs(2);
/// The CPU time of the idle servers is measured for this long.
const IDLE_FOR: Duration = Duration::from_secs(2);

pub(super) struct Meter {
    pids: Vec<u32>,
    /// The cores that the servers use without a load, which no phase is charged for.
    idle_cores: f64,
    noticed: Arc<Mutex<Noticed>>,
}

/// The probe's results in the current phase.
struct Noticed {
    puback_us: Histogram<u64>,
    publishes_failed: u64,
    /// By node.
    unready: Vec<u64>,
}

impl Meter {
    /// The probe runs until the meter is dropped.
    pub(super) fn start(
        pids: &[u32],
        nodes: Vec<NodeHttp>,
        probe: (Client, TopicName),
        runtime: &tokio::runtime::Runtime,
    ) -> anyhow::Result<Self> {
        let noticed = Arc::new(Mutex::new(Noticed {
            puback_us: Histogram::new_with_bounds(1, 3_600_000_000, 3)?,
            publishes_failed: 0,
            unready: vec![0; nodes.len()],
        }));
        runtime.spawn(publish(probe, Arc::downgrade(&noticed)));
        for (number, node) in nodes.into_iter().enumerate() {
            let noticed = Arc::downgrade(&noticed);
            thread::Builder::new()
                .spawn(move || check(number, &node.within(CHECK_WITHIN), &noticed))?;
        }
        let mut meter = Self {
            pids: pids.to_vec(),
            idle_cores: 0.0,
            noticed,
        };
        if let Some(before) = usage_of_all(pids)? {
            thread::sleep(IDLE_FOR);
            let used = meter.cpu().unwrap_or_default().saturating_sub(before.cpu);
            meter.idle_cores = used.div_duration_f64(IDLE_FOR);
        }
        Ok(meter)
    }

    /// Runs a phase, which returns its number of operations.
    pub(super) fn phase(
        &self,
        name: &'static str,
        run: impl FnOnce() -> anyhow::Result<u64>,
    ) -> anyhow::Result<Phase> {
        {
            let mut noticed = self.noticed.lock();
            noticed.puback_us.reset();
            noticed.publishes_failed = 0;
            noticed.unready.fill(0);
        }
        let (began, before) = (Instant::now(), self.cpu());
        let count = run()?;
        let seconds = began.elapsed().as_secs_f64();
        let used = self.cpu().zip(before).filter(|_| count > 0);
        let used_s = used.map(|(after, before)| {
            after.saturating_sub(before).as_secs_f64() - self.idle_cores * seconds
        });
        let noticed = self.noticed.lock();
        Ok(Phase {
            name,
            count,
            seconds,
            cpu_us_each: used_s.map(|it| it.max(0.0) * 1e6 / count as f64),
            puback: Latencies::new(&noticed.puback_us),
            publishes_failed: noticed.publishes_failed,
            readiness_failures: noticed.unready.clone(),
        })
    }

    /// The resident memory of each server; 0 for one that has exited.
    pub(super) fn resident_bytes(&self) -> Vec<u64> {
        let of = |pid: &u32| usage(*pid).map_or(0, |it| it.resident_bytes);
        self.pids.iter().map(of).collect()
    }

    /// `None` without servers, or once one has exited.
    fn cpu(&self) -> Option<Duration> {
        Some(usage_of_all(&self.pids).ok()??.cpu)
    }
}

async fn publish((mut client, topic): (Client, TopicName), noticed: Weak<Mutex<Noticed>>) {
    while let Some(noticed) = noticed.upgrade() {
        let began = Instant::now();
        match client
            .publish(topic.as_str(), "probe", QoS::AtLeastOnce, false, None)
            .await
        {
            Ok(_) => noticed
                .lock()
                .puback_us
                .saturating_record(began.elapsed().as_micros() as u64),
            Err(_) => noticed.lock().publishes_failed += 1,
        }
        // As a member, it receives its own messages.
        while client.try_next().is_some() {}
        tokio::time::sleep(PROBE_EVERY).await;
    }
}

fn check(number: usize, node: &NodeHttp, noticed: &Weak<Mutex<Noticed>>) {
    while let Some(noticed) = noticed.upgrade() {
        if !matches!(node.health(Check::Ready), Ok((true, _))) {
            noticed.lock().unready[number] += 1;
        }
        thread::sleep(CHECK_EVERY);
    }
}

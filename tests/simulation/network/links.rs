//! Faults and delays that affect everything between two hosts.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use crate::machine::name_of;
use crate::plan::Plan;

/// The links that faults have cut or delayed. Faults overlap, so a link heals when the last of them ends.
pub(crate) struct Links {
    cuts: RefCell<BTreeMap<[String; 2], u32>>,
    delays: RefCell<BTreeMap<[String; 2], Duration>>,
    has_new_delays: Cell<bool>,
}

impl Links {
    pub(crate) fn new(plan: &Plan) -> Self {
        let pairs = (0..=plan.nodes).flat_map(|a| (0..a).map(move |b| (a, b)));
        let delays = pairs.map(|(a, b)| {
            let ms = plan.distance_ms(a) + plan.distance_ms(b);
            (link(&name_of(a), &name_of(b)), Duration::from_millis(ms))
        });
        Self {
            cuts: RefCell::default(),
            delays: RefCell::new(delays.filter(|it| !it.1.is_zero()).collect()),
            has_new_delays: Cell::new(true),
        }
    }

    /// Delays everything between two hosts until the link heals, as TCP's retransmissions do.
    pub(crate) fn cut(&self, a: &str, b: &str) {
        self.change(a, b, 1);
        turmoil::hold(a, b);
    }

    /// Drops what `from` sends to `to`. turmoil does not retransmit, so connections that lose bytes hang until they time out.
    pub(crate) fn cut_one_way(&self, from: &str, to: &str) {
        if self.change(from, to, 1) == 1 {
            turmoil::partition_oneway(from, to);
        }
    }

    pub(crate) fn heal(&self, a: &str, b: &str) {
        if self.change(a, b, -1) == 0 {
            turmoil::release(a, b);
        }
    }

    /// Adds to the latency of both directions, for some time.
    pub(crate) async fn delay(&self, a: &str, b: &str, by: Duration, time: Duration) {
        *self.delays.borrow_mut().entry(link(a, b)).or_default() += by;
        self.has_new_delays.set(true);
        tokio::time::sleep(time).await;
        *self.delays.borrow_mut().entry(link(a, b)).or_default() -= by;
        self.has_new_delays.set(true);
    }

    /// turmoil can change latencies only between its steps.
    pub(crate) fn apply_delays(&self, sim: &turmoil::Sim<'_>, usual_max: Duration) {
        if self.has_new_delays.take() {
            for ([a, b], &delay) in self.delays.borrow().iter() {
                sim.set_link_latency(a.as_str(), b.as_str(), delay);
                sim.set_link_max_message_latency(a.as_str(), b.as_str(), delay + usual_max);
            }
        }
    }

    fn change(&self, a: &str, b: &str, by: i32) -> u32 {
        let mut cuts = self.cuts.borrow_mut();
        let count = cuts.entry(link(a, b)).or_default();
        *count = count.strict_add_signed(by);
        *count
    }
}

fn link(a: &str, b: &str) -> [String; 2] {
    [a.min(b), a.max(b)].map(String::from)
}

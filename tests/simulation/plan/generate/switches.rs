//! Draws every switch, on or off. Tidy demands that this file names each Boolean setting.
//!
//! The others are drawn where their steps are, or have a reason to keep one position:
//!
//! | Setting | Reason |
//! |---|---|
//! | "cluster.events", "auth.certificate_client_id" | They are drawn with the other settings, and with the step `Fleet` |
//! | "standby" | It is drawn for one node, in `standby.rs` |
//! | "proxy_protocol" | The simulation has no proxy |
//! | "trust_loopback" | The simulated network has no loopback |
//! | "auth.bind_client_ids" | The client ids of devices do not name their users |
//! | "session.enforce_receive_maximum" | Observers that flood a node ignore its Receive Maximum |

use fastrand::Rng;
use serde_json::{Map, Value, json};

use super::{Generator, pick};
use crate::plan::{Fault, Step, Switches};

/// All guarantees hold with either position of these, so they apply to the whole run.
const OF_THE_RUN: [&str; 6] = [
    "watch_secrets",
    "auth.jwt_require_expiry",
    "cluster.connection_events",
    "session.adaptive_inflight",
    "session.check_payload_format",
    "session.copy_per_subscription_id",
];
/// These change the answers to requests.
const OF_A_ROUND: [&str; 3] = ["cluster.chats", "cluster.chat_presence", "cluster.delayed"];

impl Generator {
    pub(super) fn draw_switches(&mut self) {
        let (rng, plan) = (&mut self.rng, &mut self.plan);
        for name in OF_THE_RUN {
            let position = rng.bool().to_string();
            plan.settings.entry(name.to_owned()).or_insert(position);
        }
        // With edits, the rule is never removed, so chats stay on.
        plan.flags_chats = plan.has_chats() && plan.has_edits && rng.bool();
        if plan.flags_chats {
            plan.settings.remove("cluster.chats");
        }
        plan.switches = vec![round(rng)];
        plan.checks_last_state = rng.bool();
    }

    /// Plans without faults stay so, because some guarantees are checked only there.
    pub(super) fn maybe_end_with_stale_reads(&mut self) {
        if self.plan.nodes >= 3 && self.is_disturbed() && self.one_in(4) {
            let step = Step::Fault(Fault::StaleReads, 0);
            self.plan.steps.push((self.at_ms, step));
        }
    }
}

fn round(rng: &mut Rng) -> Switches {
    let on_or_off = || vec![json!(true), json!(false)];
    let rule = [
        ("chats", on_or_off()),
        ("edit_within_s", vec![json!(3600), json!(0)]),
        ("announce_erasures", on_or_off()),
        ("qos0", on_or_off()),
        ("user_bytes_per_day", vec![json!(1 << 20), json!(0)]),
        ("only_stored", on_or_off()),
        ("expiry_intervals_s", vec![json!([60]), json!([])]),
    ];
    let membership = [
        ("qos", vec![json!(1), json!(2)]),
        (
            "history",
            vec![json!("joined"), json!("all"), json!("none")],
        ),
        ("receipts", on_or_off()),
    ];
    Switches {
        settings: OF_A_ROUND.map(|it| (it.to_owned(), rng.bool())).into(),
        rule: pick(rng, &[true, true, true, false]).then(|| options(rng, rule)),
        membership: options(rng, membership),
    }
}

/// Gives each option one of its values, or leaves it out.
fn options<const N: usize>(rng: &mut Rng, choices: [(&str, Vec<Value>); N]) -> Value {
    let drawn = choices.into_iter().filter_map(|(name, values)| {
        let value = values.get(rng.usize(..=values.len()))?;
        Some((name.to_owned(), value.clone()))
    });
    Map::from_iter(drawn).into()
}

//! Every metric of a node, declared once. The help texts in `/metrics` and `docs/reference/metrics.md` come from these declarations.
//!
//! ```text
//! /// Passwords checked: by the slow hash, or by the cache of verified passwords.
//! AUTH_PASSWORD_CHECKS_TOTAL: Counter(by = ["hash", "cache"]) = "magpie_auth_password_checks_total";
//!
//! magpie_metrics::AUTH_PASSWORD_CHECKS_TOTAL.with("hash").increment(1);
//! ```
//!
//! The doc comment is the help text, and the static has the metric's name without `magpie_`. The labels, if any, follow the kind.
//! Details that no operator acts on stand in an ordinary comment below the help text. The reference
//! page defines "Leader only" and "Control leader only".
//!
//! A counter starts at 0 for every combination of the values that its labels list, because an alert on an increase misses a series that begins with
//! its first event. If the values are known only at run time, the code that counts starts the series. A counter that is kept elsewhere and only copied
//! has `, copied` after its name, and is not started.

mod description;
mod metric;
mod readable;

mod access;
mod chats;
mod cluster;
mod connections;
mod history;
mod messages;
mod node;
mod sessions;

pub use metrics::{Counter, Gauge, Histogram, set_global_recorder, with_local_recorder};

pub use description::{Description, Kind, Label};
pub use metric::{Handle, Metric};
pub use readable::Readable;

/// Exports the metrics of these modules and lists them, so that none can be recorded without being described.
macro_rules! export {
    ($($subject:ident),+) => {
        $(pub use $subject::*;)+

        /// Every declared metric.
        pub fn all() -> impl Iterator<Item = &'static Description> {
            [$($subject::ALL),+].into_iter().flatten().copied()
        }
    };
}
export!(
    access,
    chats,
    cluster,
    connections,
    history,
    messages,
    node,
    sessions
);

/// Gives all help texts to the current recorder, which shows those of the metrics that it has.
pub fn describe() {
    all().for_each(Description::describe);
}

/// Starts the counters at 0 in the current recorder.
pub fn start_counters() {
    for counter in all().filter(|it| it.kind == Kind::Counter && !it.is_copied) {
        counter.start_at_zero(&[]);
    }
}

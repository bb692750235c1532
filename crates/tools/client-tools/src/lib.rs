//! The MQTT clients `magpie pub`, `magpie sub` and `magpie rr`. Their options, output and exit codes follow `mosquitto_pub`, `mosquitto_sub` and
//! `mosquitto_rr`, so that existing scripts work. They use standard MQTT only, and work with any broker.

#[macro_use]
extern crate magpie_terminal;

mod connect_args;
mod output;
mod payload_args;
mod properties;
mod publish;
mod request;
mod server_url;
mod subscribe;
mod tls_args;

pub use connect_args::{parse_qos, parse_version, password_hint};
pub use properties::mark_values;
pub use publish::PubArgs;
pub use request::RrArgs;
pub use subscribe::SubArgs;

/// Runs a command that may read standard input.
fn run_with_stdin<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(command)?;
    // A pending read of standard input cannot be cancelled, so the runtime must not wait for it.
    runtime.shutdown_background();
    Ok(outcome)
}

//! A port in use is one clear sentence before anything is started.

use std::io::ErrorKind;

use anyhow::bail;
use magpie_platform::net::{check_free, show_listener_command};

use super::plan::Plan;

/// Tries all addresses of the plan.
///
/// # Errors
/// The first that is taken or forbidden, with what to do.
pub(super) fn check(plan: &Plan) -> anyhow::Result<()> {
    for node in &plan.nodes {
        let uses = [
            (&node.mqtt, "MQTT", "--mqtt-port"),
            (&node.http, "HTTP", "--http-port"),
            (&node.cluster, "the cluster", "--cluster-port"),
        ];
        let listeners = node.listeners.iter();
        let listeners = listeners.map(|(flag, address)| (address, "its clients", flag.as_str()));
        for (address, purpose, flag) in uses.into_iter().chain(listeners) {
            let Err(error) = check_free(address) else {
                continue;
            };
            let port = address.rsplit(':').next().unwrap_or_default();
            let name = &node.name;
            match error.kind() {
                ErrorKind::AddrInUse => bail!(
                    "port {port}, which {name} needs for {purpose}, is in use: stop the program that listens there \
                     ({} shows it), or choose another port with {flag}",
                    show_listener_command(port)
                ),
                ErrorKind::PermissionDenied => bail!(
                    "port {port}, which {name} needs for {purpose}, may not be opened by this user: choose one above 1023 with {flag}"
                ),
                _ => {
                    bail!("{address}, which {name} needs for {purpose}, cannot be opened: {error}")
                }
            }
        }
    }
    Ok(())
}

//! A port in use is one clear sentence before anything is started.

use std::io::ErrorKind;
use std::net::SocketAddr;

use anyhow::bail;
use magpie_node::config::addresses_overlap;
use magpie_platform::net::{check_free, show_listener_command};

use super::plan::{NodePlan, Plan};

/// Tries all addresses of the plan.
///
/// # Errors
/// The first that is taken or forbidden, with what to do.
pub(super) fn check(plan: &Plan) -> anyhow::Result<()> {
    check_distinct(plan)?;
    for node in &plan.nodes {
        for (address, purpose, flag) in uses(node) {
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

/// Refuses listeners whose first ports are so close that two nodes would need the same one.
fn check_distinct(plan: &Plan) -> anyhow::Result<()> {
    let mut taken: Vec<(SocketAddr, &str, &String)> = Vec::new();
    for node in &plan.nodes {
        let own = uses(node)
            .filter_map(|(address, _, flag)| Some((address.parse().ok()?, flag, &node.name)));
        let own = Vec::from_iter(own);
        for &(address, flag, name) in &own {
            let clash = taken
                .iter()
                .find(|(other, _, _)| addresses_overlap(address, *other));
            if let Some((_, other_flag, other_name)) = clash {
                bail!(
                    "{other_name} ({other_flag}) and {name} ({flag}) would both listen on {address}, because each node takes the \
                     port that follows the previous node's: choose ports that are at least {} apart",
                    plan.nodes.len()
                );
            }
        }
        taken.extend(own);
    }
    Ok(())
}

/// Each address of a node, with its purpose and the flag or variable that sets it.
fn uses(node: &NodePlan) -> impl Iterator<Item = (&String, &str, &str)> {
    let fixed = [
        (&node.mqtt, "MQTT", "--mqtt-port"),
        (&node.http, "HTTP", "--http-port"),
        (&node.cluster, "the cluster", "--cluster-port"),
    ];
    let listeners = node.listeners.iter();
    let listeners = listeners.map(|(flag, address)| (address, "its clients", flag.as_str()));
    fixed.into_iter().chain(listeners)
}

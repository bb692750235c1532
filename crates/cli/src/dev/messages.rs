//! The text that `magpie dev` prints.

use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use super::child::Ended;
use super::colours::Colours;
use super::data_root::DataRoot;
use super::plan::Plan;

pub(super) fn starting(plan: &Plan, root: &DataRoot, colours: Colours) -> String {
    let nodes = match plan.nodes.len() {
        1 => "one node".to_owned(),
        count => format!("a cluster of {count} nodes"),
    };
    let what = colours.bold(&format!("Starting {nodes} on this machine."));
    let data = root.path().display();
    let note = match root.is_temporary() {
        true => "(deleted on exit; keep it with --data-dir DIR)",
        false => "(kept on exit)",
    };
    let pair = match plan.nodes.len() {
        2 => "\nTwo nodes need each other: while one is down, the other serves no clients.",
        _ => "",
    };
    format!("{what}\nData: {data} {note}{pair}")
}

/// `victim` is the process id of the last node, which the user is invited to kill.
pub(super) fn ready(
    plan: &Plan,
    victim: Option<u32>,
    took: Duration,
    needs_login: bool,
    colours: Colours,
) -> String {
    let head = match plan.nodes.len() {
        1 => "The node is ready".to_owned(),
        count => format!("All {count} nodes are ready"),
    };
    let magpie = &plan.magpie;
    let (first, last) = (&plan.nodes[0], &plan.nodes[plan.nodes.len() - 1]);
    let mut text = format!(
        "\n{}\n\n",
        colours.good(&format!("{head} after {:.1} s.", took.as_secs_f64()))
    );
    for (number, node) in plan.nodes.iter().enumerate() {
        let name = colours.node(number, &node.name);
        text += &format!(
            "  {name}  MQTT {}   dashboard http://{}/",
            node.mqtt, node.http
        );
        for (flag, address) in &node.listeners {
            text += &match flag.as_str() {
                "--ws-listen" => format!("   ws://{address}/mqtt"),
                "--wss-listen" => format!("   wss://{address}/mqtt"),
                "--https-listen" => format!("   https://{address}/"),
                flag => format!("   {flag} {address}"),
            };
        }
        text += "\n";
    }
    let mut login = "";
    if needs_login {
        login = " -u demo -P PASSWORD";
        text += &format!(
            "\nThese nodes refuse clients without credentials. Use a name and a password or token that your authenticator accepts, \
             or add a user, and put its password in place of PASSWORD below:\n\n  {}\n",
            colours.bold(&plan.ctl("user add demo --superuser"))
        );
    }
    let sub = format!(
        "{magpie} sub -p {} -t 'hello/#' -q 1 -v{login}",
        first.mqtt_port
    );
    let publish = format!(
        "{magpie} pub -p {} -t hello/world -q 1 -m 'good morning'{login}",
        last.mqtt_port
    );
    let between = match plan.nodes.len() {
        1 => "Subscribe in one terminal, publish in another",
        _ => "Subscribe on one node, publish on another",
    };
    text += &format!(
        "\n{between}; mosquitto_sub and mosquitto_pub take the same options:\n\n  {}\n  {}\n",
        colours.bold(&sub),
        colours.bold(&publish)
    );
    text += &format!(
        "\nInspect the cluster:\n\n  {}\n",
        colours.bold(&plan.ctl("status"))
    );
    if let (3.., Some(victim)) = (plan.nodes.len(), victim) {
        let kill = colours.bold(&format!("kill -9 {victim}"));
        text += &format!(
            "  {kill}   to see the others continue without {}\n",
            last.name
        );
    }
    text += "\nCtrl-C stops everything.\n";
    text
}

pub(super) fn waiting(nodes: &[(String, String)], colours: Colours) -> String {
    let mut text = colours.bold("Still waiting:");
    for (name, why) in nodes {
        text += &format!("\n  {name}: {why}");
    }
    text
}

/// A node exited without being asked to.
pub(super) fn node_exited(ended: &Ended, plan: &Plan, running: usize, colours: Colours) -> String {
    let how = match &ended.status {
        Err(error) => format!("cannot be monitored: {error}"),
        Ok(status) => match (status.code(), status.signal()) {
            (Some(code), _) => format!("ended with exit code {code}"),
            (None, Some(signal)) => format!("was killed by signal {signal}"),
            (None, None) => "ended".to_owned(),
        },
    };
    let mut text = format!("\n{}", colours.bad(&format!("{} {how}.", ended.name)));
    let node = plan.nodes.iter().find(|node| node.name == ended.name);
    if let (Some(node), 1..) = (node, running) {
        let rest = match running {
            1 => "1 node is".to_owned(),
            count => format!("{count} nodes are"),
        };
        text += &format!(
            " {rest} still running. To start it again, in another terminal:\n\n  {}\n",
            node.command_line(&plan.magpie)
        );
    }
    text
}

pub(super) fn stopping(colours: Colours) -> String {
    format!(
        "\n{}",
        colours.bold("Stopping; press Ctrl-C again to kill the nodes.")
    )
}

pub(super) fn end(root: &DataRoot, colours: Colours) -> String {
    let data = match root.is_temporary() {
        true => String::new(),
        false => format!(" The data is in {}.", root.path().display()),
    };
    format!("{}{data}", colours.bold("All nodes have stopped."))
}

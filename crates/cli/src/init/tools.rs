//! The files for HAProxy, Prometheus and `magpie ctl`. They follow from the plan alone.

use super::Previous;
use super::files::{self, Files, Mode};
use super::host::Host;
use super::plan::Plan;
use super::template;

const HTTPS_PORT: u16 = 9443;
/// HAProxy's port for the API. It differs from the nodes' port, so both can run on one machine.
const BALANCED_HTTPS_PORT: u16 = 9444;
const ALERTS: &str = include_str!("../../../../deploy/monitoring/alerts.yml");
const VANISHED_NODES: &str = include_str!("../../../../deploy/compose/vanished-nodes.lua");

/// The file of [`Plan::server_ca`] must have been added.
pub(super) fn add_to(files: &mut Files, plan: &Plan) {
    for (path, text) in configurations(plan) {
        files.add(path, Mode::Public, text);
    }
    files.add("haproxy/vanished-nodes.lua", Mode::Public, VANISHED_NODES);
    files.add("prometheus/magpie-alerts.yml", Mode::Public, ALERTS);
    if let Some(name) = plan.server_ca() {
        let ca = files.text(name).to_owned();
        files.add("prometheus/magpie-ca.pem", Mode::Public, ca);
    }
    for (path, script) in [
        (
            "haproxy/install",
            include_str!("templates/install-haproxy.sh"),
        ),
        (
            "prometheus/install",
            include_str!("templates/install-prometheus.sh"),
        ),
    ] {
        files.add(path, Mode::Script, template::script(script, &[]));
    }
    files.add("ctl", Mode::Script, ctl(plan));
}

/// A warning for each file of the earlier run that is not as it was generated.
pub(super) fn edits_left_out(previous: &Previous) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, generated) in configurations(&previous.plan) {
        let path = previous.directory.join(name);
        if files::read(&path).is_ok_and(|text| text != generated) {
            warnings.push(format!(
                "{} was edited, or is from another release; repeat your changes in the new {name}",
                path.display()
            ));
        }
    }
    warnings
}

fn configurations(plan: &Plan) -> [(&'static str, String); 2] {
    [
        ("haproxy/haproxy.cfg", haproxy(plan)),
        ("prometheus/prometheus.yml", prometheus(plan)),
    ]
}

fn haproxy(plan: &Plan) -> String {
    let servers = |port: u16, options: &dyn Fn(&Host) -> String| {
        let line = |host: &Host| {
            format!(
                "    server {host} {}{}",
                host.with_port(port),
                options(host)
            )
        };
        Vec::from_iter(plan.nodes.iter().map(line)).join("\n")
    };
    let is_ipv6 = plan.ipv6
        || plan
            .nodes
            .iter()
            .chain(&plan.public_names)
            .any(Host::is_ipv6);
    let bind = |port: u16| {
        if is_ipv6 {
            format!(":::{port} v4v6")
        } else {
            format!(":{port}")
        }
    };
    let send_proxy = if plan.proxy_protocol {
        " send-proxy-v2"
    } else {
        ""
    };
    template::fill(
        include_str!("templates/haproxy.cfg"),
        &[
            ("MQTTS_BIND", &bind(8883)),
            ("HTTPS_BIND", &bind(BALANCED_HTTPS_PORT)),
            (
                "MQTTS_SERVERS",
                &servers(plan.mqtts_port(), &|host| {
                    format!("{send_proxy} track ready/{host}")
                }),
            ),
            ("HTTPS_SERVERS", &servers(HTTPS_PORT, &|_| String::new())),
        ],
    )
}

fn prometheus(plan: &Plan) -> String {
    let mut tls = Vec::new();
    if plan.server_ca().is_some() {
        tls.push("ca_file: magpie-ca.pem".to_owned());
    }
    if let Some(name) = plan.shared_server_name() {
        tls.push(format!("server_name: \"{name}\""));
    }
    let targets = template::list(plan.nodes.iter().map(|it| it.with_port(HTTPS_PORT)));
    template::fill(
        include_str!("templates/prometheus.yml"),
        &[("TLS", &tls.join(", ")), ("TARGETS", &targets)],
    )
}

fn url(host: &Host, port: u16) -> String {
    format!("https://{}", host.with_port(port))
}

/// The addresses of the API, if the certificate need not have the nodes' own names.
pub(super) fn public_urls(plan: &Plan) -> Vec<String> {
    let urls = |name| Vec::from([BALANCED_HTTPS_PORT, HTTPS_PORT].map(|port| url(name, port)));
    plan.shared_server_name().map(urls).unwrap_or_default()
}

fn ctl(plan: &Plan) -> String {
    let mut urls = public_urls(plan);
    if urls.is_empty() {
        urls.extend(plan.nodes.iter().map(|it| url(it, HTTPS_PORT)));
    }
    template::fill(
        include_str!("templates/ctl.sh"),
        &[
            ("URLS", &urls.join(" ")),
            ("CA", plan.server_ca().unwrap_or_default()),
        ],
    )
}

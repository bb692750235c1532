//! Which nodes are started, with which flags.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail};
use magpie_node::config::MemoryMax;

use super::data_root::DataRoot;
use super::node_settings::NodeSettings;
use super::{DevArgs, MQTT_PORT};

/// Hides leader changes, which would drown out the rest.
const LOG_LEVEL: &str = "info,magpie_cluster=warn";

/// The usual port of MQTT over WebSocket, for the first node.
const WS_PORT: u16 = 8083;

/// The whole cluster.
pub(super) struct Plan {
    pub(super) nodes: Vec<NodePlan>,
    /// The command that runs this program, as typed in a terminal.
    pub(super) magpie: String,
    /// Warnings about environment variables that have no effect on these nodes.
    pub(super) ignored: Vec<String>,
    /// The file of the API token, which `ctl` then needs.
    pub(super) token_file: Option<String>,
}

pub(super) struct NodePlan {
    pub(super) name: String,
    pub(super) mqtt_port: u16,
    pub(super) mqtt: String,
    pub(super) http: String,
    pub(super) cluster: String,
    /// Further flags like `--ws-listen`, and the variables of named listeners, each with this node's address.
    pub(super) listeners: Vec<(String, String)>,
    pub(super) data_dir: PathBuf,
    program: PathBuf,
    /// Where the paths among the flags and in the configuration file begin; `None`: there can be none.
    directory: Option<PathBuf>,
    /// Settings that are no flags.
    variables: Vec<(String, String)>,
    arguments: Vec<String>,
}

impl Plan {
    /// # Errors
    /// If there are not enough ports above the base ones.
    pub(super) fn new(args: &DevArgs, root: &DataRoot) -> anyhow::Result<Self> {
        let program = std::env::current_exe().context("cannot find the path of this program")?;
        let address = |base: u16, number: u16, flag: &str| match base.checked_add(number) {
            Some(port) if base > 0 => Ok(format!("127.0.0.1:{port}")),
            _ => bail!(
                "{flag} {base}: there are no {} ports from there; choose one from 1024 to 65000",
                args.nodes
            ),
        };
        let seeds = (0..args.nodes)
            .map(|number| address(args.cluster_port, number, "--cluster-port"))
            .collect::<Result<Vec<_>, _>>()?
            .join(",");
        let for_all = NodeSettings::new(&args.flags, std::env::vars_os());
        let is_plain = for_all.flags.is_empty() && for_all.variables.is_empty();
        let directory = std::env::current_dir().ok().filter(|_| !is_plain);
        let flags: Vec<String> = websocket(args, &for_all)
            .chain(for_all.flags.clone())
            .collect();
        let memory_max = memory_share(args.nodes).filter(|_| !for_all.sets("memory_max"));
        let node = |number: u16| {
            let mqtt = address(args.mqtt_port, number, "--mqtt-port")?;
            let http = address(args.http_port, number, "--http-port")?;
            let cluster = address(args.cluster_port, number, "--cluster-port")?;
            let name = format!("node{}", number + 1);
            let data_dir = root.path().join(&name);
            let mut arguments = vec!["start".to_owned()];
            let mut flag = |name: &str, value: String| arguments.extend([name.to_owned(), value]);
            flag("--data-dir", data_dir.display().to_string());
            flag("--node-name", name.clone());
            flag("--mqtt-listen", mqtt.clone());
            flag("--http-listen", http.clone());
            flag("--cluster-listen", cluster.clone());
            // The configuration file may have the address of another node.
            flag("--cluster-advertise", cluster.clone());
            // A single node is a cluster of its own, and can become one of three when it is started again with seeds.
            if args.nodes > 1 {
                flag("--seeds", seeds.clone());
            }
            flag(
                "--cluster-secret-file",
                root.secret_file().display().to_string(),
            );
            if !for_all.sets("log_level") {
                flag("--log-level", LOG_LEVEL.to_owned());
            }
            if let Some(memory_max) = memory_max.clone() {
                flag("--memory-max", memory_max);
            }
            if !for_all.sets("trust_loopback") {
                arguments.push("--trust-loopback".to_owned());
            }
            let (flags, mut listeners) = flags_of(&flags, number);
            let mut variables = for_all.variables.clone();
            for (name, value) in variables.iter_mut().filter(|it| it.0.ends_with("__LISTEN")) {
                if let Some(address) = address_of(value, number) {
                    value.clone_from(&address);
                    listeners.push((name.clone(), address));
                }
            }
            arguments.extend(flags);
            anyhow::Ok(NodePlan {
                name,
                mqtt_port: args.mqtt_port + number,
                mqtt,
                http,
                cluster,
                listeners,
                data_dir,
                program: program.clone(),
                directory: directory.clone(),
                variables,
                arguments,
            })
        };
        Ok(Self {
            nodes: (0..args.nodes).map(node).collect::<Result<_, _>>()?,
            magpie: typed(&program),
            token_file: for_all.value("api_token_file"),
            ignored: for_all.ignored,
        })
    }

    /// A `ctl` command for the first node, as typed in any terminal.
    pub(super) fn ctl(&self, command: &str) -> String {
        let mut line = format!(
            "{} ctl {command} --http {}",
            self.magpie, self.nodes[0].http
        );
        if let Some(Ok(file)) = self.token_file.as_ref().map(std::path::absolute) {
            line += &format!(" --token-file {}", quoted(&file.display().to_string()));
        }
        line
    }

    /// So that the logs stand in one column.
    pub(super) fn name_width(&self) -> usize {
        self.nodes
            .iter()
            .map(|node| node.name.len())
            .max()
            .unwrap_or(0)
    }
}

impl NodePlan {
    /// The command for a child of this process.
    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).arg("--stop-with-stdin");
        // The flags and `variables` are the node's whole configuration.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("MAGPIE_") {
                command.env_remove(name);
            }
        }
        command.envs(self.variables.iter().map(|(name, value)| (name, value)));
        command
    }

    /// The same command for a person to type; `magpie` runs this program.
    pub(super) fn command_line(&self, magpie: &str) -> String {
        let variables = self.variables.iter();
        let variables = variables.map(|(name, value)| format!("{name}={}", quoted(value)));
        let arguments = self.arguments.iter().map(|argument| quoted(argument));
        let directory = self.directory.iter();
        let directory =
            directory.map(|path| format!("cd {} &&", quoted(&path.display().to_string())));
        directory
            .chain(variables)
            .chain([magpie.to_owned()])
            .chain(arguments)
            .collect::<Vec<_>>()
            .join(" ")
    }
}

/// The value of `memory_max` for each of several nodes, which share this process's machine and its cgroup.
fn memory_share(nodes: u16) -> Option<String> {
    let bytes = magpie_platform::usage::memory_limit_bytes()? / u64::from(nodes);
    (nodes > 1).then(|| format!("{}MiB", bytes.max(MemoryMax::BYTES_MIN) >> 20))
}

/// Flags for MQTT over WebSocket, which the dashboard's test client needs. Unless the user sets `ws_listen`, the nodes use the default ports; if
/// those may belong to another cluster, they use free ports, which the dashboard discovers.
fn websocket(args: &DevArgs, for_all: &NodeSettings) -> impl Iterator<Item = String> + use<> {
    let is_set = for_all.sets("ws_listen");
    let is_free = |port| magpie_platform::net::check_free(("127.0.0.1", port)).is_ok();
    let is_usual = args.mqtt_port == MQTT_PORT && (WS_PORT..WS_PORT + args.nodes).all(is_free);
    let port = if is_usual { WS_PORT } else { 0 };
    let flags = ["--ws-listen".to_owned(), format!("127.0.0.1:{port}")];
    flags.into_iter().filter(move |_| !is_set)
}

/// The shared flags as node `number` gets them: an address to listen on has the first node's port plus `number`. Also returns these flags with
/// their addresses.
fn flags_of(flags: &[String], number: u16) -> (Vec<String>, Vec<(String, String)>) {
    let mut listeners = Vec::new();
    let mut listen = |flag: &str, address: &str| -> Option<String> {
        let address = address_of(address, number).filter(|_| flag.ends_with("-listen"))?;
        listeners.push((flag.to_owned(), address.clone()));
        Some(address)
    };
    let mut before = "";
    let mut own = Vec::new();
    for flag in flags {
        let moved = match flag.split_once('=') {
            Some((name, address)) => {
                listen(name, address).map(|address| format!("{name}={address}"))
            }
            None => listen(before, flag),
        };
        own.push(moved.unwrap_or_else(|| flag.clone()));
        before = flag;
    }
    (own, listeners)
}

/// The address of node `number` for the first node's `address`. Above the last port, the address stays unchanged and the node reports the conflict.
fn address_of(address: &str, number: u16) -> Option<String> {
    let mut address: SocketAddr = address.parse().ok()?;
    if address.port() == 0 {
        return None;
    }
    address.set_port(address.port().checked_add(number)?);
    Some(address.to_string())
}

/// The command that runs `program` in any terminal of this user: its name if `PATH` leads to it, else the whole path.
fn typed(program: &Path) -> String {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path)
        .map(|directory| directory.join("magpie"))
        .find(|file| file.is_file())
        .and_then(|file| file.canonicalize().ok());
    if found.is_some_and(|found| found == program) {
        return "magpie".to_owned();
    }
    let home = std::env::var_os("HOME").filter(|home| Path::new(home).is_absolute());
    match home.map(|home| program.strip_prefix(home)) {
        Some(Ok(below)) => format!("~/{}", quoted(&below.display().to_string())),
        _ => quoted(&program.display().to_string()),
    }
}

fn quoted(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_listens_on_a_port_of_its_own() {
        let check = |flags: &[&str], number, expected: &[&str], listeners| {
            let flags: Vec<String> = flags.iter().map(|&flag| flag.to_owned()).collect();
            let (own, found) = flags_of(&flags, number);
            assert_eq!(own, expected);
            assert_eq!(found.len(), listeners);
        };
        let websocket = ["--ws-listen", "127.0.0.1:8083", "--max-half-open", "9"];
        check(&websocket, 0, &websocket, 1);
        let third = ["--ws-listen", "127.0.0.1:8085", "--max-half-open", "9"];
        check(&websocket, 2, &third, 1);
        check(&["--wss-listen=[::1]:84"], 1, &["--wss-listen=[::1]:85"], 1);
        // Any free port; an address that belongs to no listener; what is no address.
        for flags in [
            ["--ws-listen", "127.0.0.1:0"],
            ["--node", "127.0.0.1:1"],
            ["--ws-listen", "8083"],
        ] {
            check(&flags, 2, &flags, 0);
        }
    }

    #[test]
    fn a_program_that_is_not_on_the_path_is_called_by_its_place() {
        assert_eq!(
            typed(Path::new("/opt/my tools/magpie")),
            "'/opt/my tools/magpie'"
        );
        assert_eq!(
            typed(Path::new("/opt/it's/magpie")),
            r"'/opt/it'\''s/magpie'"
        );
    }
}

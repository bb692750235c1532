//! Reports what was written, and prints the commands that install it.

use std::path::Path;
use std::time::SystemTime;

use super::Previous;
use super::ca::date;
use super::files::{self, Files};
use super::host::Host;
use super::plan::Plan;

pub(super) struct NextSteps<'a> {
    pub(super) directory: &'a Path,
    pub(super) files: &'a Files,
    pub(super) plan: &'a Plan,
    pub(super) previous: Option<&'a Previous>,
    /// Whether the existing nodes have certificates to install.
    pub(super) has_new_certificates: bool,
    pub(super) certificates_end: SystemTime,
    /// The end of the CA's earlier certificate, if this run has replaced it.
    pub(super) old_ca_end: Option<SystemTime>,
}

impl NextSteps<'_> {
    pub(super) fn print(&self) {
        let directory = shell_word(self.directory);
        println!(
            "Wrote {directory}. Keep it private and backed up: it holds the secrets and the CA's key."
        );
        println!(
            "Renew the nodes' certificates before {}.",
            date(self.certificates_end)
        );
        if let Some(end) = self.old_ca_end {
            println!(
                "The CA has a new certificate. Give {directory}/ca.pem to all clients that trust the old one, which ends on {}.",
                date(end)
            );
        }
        let before = self.previous.map_or(&[][..], |it| &it.plan.nodes);
        let (existing, added): (Vec<&Host>, Vec<&Host>) =
            self.plan.nodes.iter().partition(|it| before.contains(it));
        if self.has_new_certificates && !existing.is_empty() {
            println!("\nInstall the new certificates. The nodes load them without a restart:");
            print_loop(
                &existing,
                &[
                    copy(&directory, &existing),
                    "ssh root@$node $node/install".to_owned(),
                ],
            );
        }
        if !added.is_empty() {
            self.print_start(&directory, &added);
        }
        for host in before.iter().filter(|it| !self.plan.nodes.contains(it)) {
            println!(
                "\nStop {host}, wait until it is shown as down, and remove it from the cluster:"
            );
            println!("  {directory}/ctl remove {host}");
        }
        self.print_tools(&directory);
        if let Some(previous) = self.previous {
            // A path such as `.` names no directory once the operator has left it.
            let old = match previous.directory.file_name() {
                Some(_) => shell_word(&previous.directory),
                None => shell_word(&files::resolve(&previous.directory)),
            };
            println!(
                "\nUse {directory} from now on. The directory {old} is then no longer needed."
            );
        }
    }

    fn print_start(&self, directory: &str, added: &[&Host]) {
        println!("\nInstall the Debian package on each new machine. Then start the nodes:");
        let commands = [
            copy(directory, added),
            "ssh root@$node \"$node/install && systemctl enable --now --no-block magpie\""
                .to_owned(),
        ];
        print_loop(added, &commands);
        if self.previous.is_some() {
            println!("\nPin the cluster id:");
        } else {
            println!("\nPin the cluster id, schedule backups, and add a user:");
        }
        for (number, host) in (1..).zip(added) {
            let takes_backups = self.previous.is_none() && number == added.len();
            let flag = if takes_backups { " --backups" } else { "" };
            println!("  ssh root@{host} {host}/finish{flag}");
        }
        if self.previous.is_none() {
            println!("  {directory}/ctl user add NAME");
        }
    }

    fn print_tools(&self, directory: &str) {
        for (name, tool) in [("HAProxy", "haproxy"), ("Prometheus", "prometheus")] {
            if self
                .previous
                .is_none_or(|it| self.files.differ_from(&it.directory, tool))
            {
                println!("\nOn each machine that runs {name}:");
                println!("  scp -r {directory}/{tool} root@HOST: && ssh root@HOST {tool}/install");
            }
        }
        if self.previous.is_none() && !self.plan.proxy_protocol {
            println!(
                "\nClients can connect to the nodes' port 8883 directly, so HAProxy needs a machine of its own."
            );
            if self.plan.public_names.is_empty() {
                println!(
                    "Clients can verify the certificates through HAProxy only if its name is given with --public-name."
                );
            }
        }
    }
}

fn copy(directory: &str, hosts: &[&Host]) -> String {
    if hosts.iter().any(|it| it.is_ipv6()) {
        format!("scp -r {directory}/$node \"root@[$node]:\"")
    } else {
        format!("scp -r {directory}/$node root@$node:")
    }
}

fn print_loop(hosts: &[&Host], commands: &[String]) {
    let hosts = Vec::from_iter(hosts.iter().map(|it| it.as_str()));
    println!("  for node in {}; do", hosts.join(" "));
    for command in commands {
        println!("    {command}");
    }
    println!("  done");
}

/// A directory as one word for the shell, which `scp` takes neither for a flag nor for a host.
fn shell_word(directory: &Path) -> String {
    let text = directory.components().as_path().to_string_lossy();
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "/._-".contains(it);
    if text.chars().all(is_plain) && !text.starts_with('-') {
        return text.into_owned();
    }
    let prefix = if directory.is_relative() { "./" } else { "" };
    format!("'{prefix}{}'", text.replace('\'', r"'\''"))
}

//! `ctl user import`: users of Mosquitto and EMQX, with their passwords where these can be taken.

mod emqx;
mod mosquitto;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, bail};
use clap::Args;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::path;
use crate::ctl::import::read_text;
use crate::ctl::lockout;
use crate::ctl::question::{can_be_asked, confirm};
use crate::node_http::{Method, NodeHttp};

/// Which file.
#[derive(Args, Debug)]
pub(super) struct ImportArgs {
    /// Mosquitto's `password_file`, or EMQX's users in CSV or JSON; `-` is standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// EMQX's `salt_position`, for passwords hashed with `sha256` or `sha512`; EMQX uses `prefix` if it is not set
    #[arg(long, value_enum, value_name = "PLACE")]
    salt_position: Option<SaltPosition>,
    /// Change nothing; say who would be added
    #[arg(long)]
    dry_run: bool,
    /// Do not ask
    #[arg(long)]
    yes: bool,
}

/// As EMQX calls it.
#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
enum SaltPosition {
    /// Before the password
    Prefix,
    /// Behind it
    Suffix,
}

/// What a line says of somebody.
struct Line {
    /// In JSON, the number of the user.
    number: usize,
    name: String,
    superuser: bool,
    /// Or why it cannot be taken.
    secret: Result<Secret, String>,
}

/// No `Debug`: it is one.
enum Secret {
    Password(String),
    Hash(String),
}

/// As `--json` tells it.
#[derive(Serialize)]
struct Told<'a> {
    line: usize,
    name: &'a str,
    left_out: Option<&'a str>,
}

const UNKNOWN: &str =
    "the hash is of a kind that is not known; set a new password with `magpie ctl user add`";

/// Requests at a time.
const UNDER_WAY: usize = 16;

impl ImportArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let text = read_text(&self.file)?;
        let lines = match text.trim_start().starts_with(['{', '[']) {
            true => emqx::from_json(&text, self.salt_position),
            false if !emqx::is_table(&text) && mosquitto::is_one(&text) => {
                Ok(mosquitto::read(&text))
            }
            false => emqx::from_csv(&text, self.salt_position),
        };
        let mut lines = lines.with_context(|| self.file.display().to_string())?;
        if lines.is_empty() {
            bail!("{} has no user", self.file.display());
        }
        leave_out_known(node, &mut lines)?;
        let taken = lines.iter().filter(|line| line.secret.is_ok()).count();
        match (json, self.dry_run) {
            (true, true) => println!("{:#}", told(&lines)),
            (false, true) => print!("{}", text_of(&lines)),
            (false, false) => eprint!("{}", text_of(&lines)),
            (true, false) => {}
        }
        if taken > 0 && !json {
            lockout::warn_before_adding_users(node);
        }
        if self.dry_run {
            return Ok(());
        }
        if taken == 0 {
            bail!("{} has no user that can be taken", self.file.display());
        }
        if !self.yes && can_be_asked() {
            confirm(&format!("Add {taken} users?"))?;
        }
        add(node, &mut lines)?;
        let added = lines.iter().filter(|line| line.secret.is_ok()).count();
        match json {
            true => println!("{:#}", told(&lines)),
            false => println!("{added} users are added"),
        }
        if added < taken {
            bail!("{} users could not be added", taken - added);
        }
        Ok(())
    }
}

fn told(lines: &[Line]) -> Value {
    let told = lines.iter().map(|line| Told {
        line: line.number,
        name: &line.name,
        left_out: line.secret.as_ref().err().map(String::as_str),
    });
    json!({ "users": told.collect::<Vec<_>>() })
}

fn text_of(lines: &[Line]) -> String {
    let tell = |line: &Line| {
        let Line { number, name, .. } = line;
        let is_superuser = if line.superuser { ", a superuser" } else { "" };
        match &line.secret {
            Ok(_) => format!("line {number}: {name}{is_superuser}\n"),
            Err(why) => format!("line {number}: {name} is LEFT OUT: {why}\n"),
        }
    };
    lines.iter().map(tell).collect()
}

/// Whoever is there already stays as it is.
fn leave_out_known(node: &NodeHttp, lines: &mut [Line]) -> anyhow::Result<()> {
    #[derive(Deserialize)]
    struct Page {
        users: Vec<super::User>,
        next: Option<String>,
    }
    let mut known = BTreeSet::new();
    let mut after = String::new();
    loop {
        let page: Page = node.get(&format!("/users?limit=10000{after}"))?;
        known.extend(page.users.into_iter().map(|user| user.name));
        let Some(next) = page.next else { break };
        after = format!("&after={}", crate::node_http::segment(&next));
    }
    for line in lines {
        if line.secret.is_ok() && !known.insert(line.name.clone()) {
            line.secret = Err("there is a user of this name, who stays as it is".to_owned());
        }
    }
    Ok(())
}

/// A hash in the place of a password, if the nodes know its kind.
fn of_hash(hash: String) -> Result<Secret, String> {
    match hash.split('$').nth(1) {
        Some("argon2id" | "6" | "7" | "2a" | "2b" | "2y") => Ok(Secret::Hash(hash)),
        _ => Err(UNKNOWN.to_owned()),
    }
}

/// Adds everybody who can be taken; who turns out not to be is left out, and told.
fn add(node: &NodeHttp, lines: &mut [Line]) -> anyhow::Result<()> {
    let next = AtomicUsize::new(0);
    let refused = Mutex::new(Vec::new());
    let work = || {
        while let Some(line) = lines.get(next.fetch_add(1, Ordering::Relaxed)) {
            let body = match &line.secret {
                Ok(Secret::Password(password)) => {
                    json!({ "password": password, "superuser": line.superuser })
                }
                Ok(Secret::Hash(hash)) => {
                    json!({ "password_hash": hash, "superuser": line.superuser })
                }
                Err(_) => continue,
            };
            if let Err(error) = node.send(Method::Post, &path(&line.name), &body) {
                let mut refused = refused.lock();
                refused.push((line.number, format!("{error:#}")));
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..UNDER_WAY {
            scope.spawn(work);
        }
    });
    for (number, why) in refused.into_inner() {
        if let Some(line) = lines.iter_mut().find(|line| line.number == number) {
            eprintln!("line {number}: {} is not added: {why}", line.name);
            line.secret = Err(why);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;

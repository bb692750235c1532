//! `ctl user import`: the users of Mosquitto and EMQX, with their passwords or password hashes.
//!
//! The import checks beforehand what a node would check, so `--dry-run` predicts its outcome.

mod dynamic_security;
mod emqx;
mod mosquitto;
mod secret;

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, bail};
use clap::Args;
use magpie_access::{USERS_MAX, check_name};
use magpie_admin::api::page::Page;
use magpie_admin::api::users::NewUser;
use magpie_admin_client::NodeHttp;
use magpie_audit::escape;
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::secret::{Hashing, Secret};
use crate::ctl::import::{self, Place, json_documents, rows};
use crate::ctl::lockout;
use crate::ctl::question::{can_be_asked, confirm};

/// Enough for [`USERS_MAX`] users with their hashes.
const FILE_BYTES_MAX: usize = 256 << 20;

const CONCURRENT_REQUESTS: usize = 16;

/// The arguments of `ctl user import`.
#[derive(Args, Debug)]
pub(super) struct ImportArgs {
    /// Mosquitto's `password_file` or `dynamic-security.json`, or EMQX's users in CSV or JSON; `-` is standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    hashing: Hashing,
    /// Change nothing; show which users would be added
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// One user of the file.
struct Entry {
    place: Place,
    /// Empty if the line has no password: its fields may be shifted or joined, so that the name may contain the password.
    name: String,
    superuser: bool,
    /// `Err` says why the user is left out.
    secret: Result<Secret, String>,
}

impl ImportArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        self.hashing.check()?;
        let file = import::name(&self.file);
        let text = import::read_text(&self.file, FILE_BYTES_MAX)?;
        let (mut entries, note) = read(&text, &self.hashing).with_context(|| file.clone())?;
        let existing = existing_names(node)?;
        check_names(&mut entries, &existing);
        let planned = count_importable(&entries);
        if existing.len() + planned > USERS_MAX {
            bail!(
                "{file} has {planned} new users and the cluster has {}; the limit is {USERS_MAX} in total",
                existing.len()
            );
        }
        warn_of_padded_passwords(&entries);
        match (json, self.dry_run) {
            (true, true) => println!("{:#}", json_report(&entries, note)),
            (false, true) => print!("{}", report(&entries, note)),
            (false, false) => eprint!("{}", report(&entries, note)),
            (true, false) => {}
        }
        if planned == 0 {
            bail!("{file} has no user that can be imported");
        }
        if !json {
            lockout::warn_before_adding_users(node);
        }
        if self.dry_run {
            return Ok(());
        }
        if !self.yes && can_be_asked() {
            confirm(&format!("Add {planned} users?"))?;
        }
        add(node, &mut entries);
        let added = count_importable(&entries);
        match json {
            true => println!("{:#}", json_report(&entries, note)),
            false => println!("added {added} of {} users", entries.len()),
        }
        if added < planned {
            bail!("{} users could not be added", planned - added);
        }
        Ok(())
    }
}

/// Recognizes the format, and returns the users with a note about the whole file.
fn read(text: &str, hashing: &Hashing) -> anyhow::Result<(Vec<Entry>, Option<&'static str>)> {
    let entries = if let Some(documents) = json_documents(text)? {
        if let Some(clients) = import::dynamic_security_clients(&documents) {
            return Ok((
                dynamic_security::read(clients, hashing)?,
                Some(dynamic_security::NOTE),
            ));
        }
        emqx::from_json(&documents, hashing)?
    } else if let Some(rows) = rows::from_csv(text, emqx::HEADER, &[])? {
        emqx::from_rows(rows, hashing)?
    } else {
        mosquitto::read(text, hashing)?
    };
    let note = hashing.assumption(&entries);
    Ok((entries, note))
}

impl Entry {
    fn without_password(place: Place, why: &str) -> Self {
        Self {
            place,
            name: String::new(),
            superuser: false,
            secret: Err(why.to_owned()),
        }
    }
}

fn warn_of_padded_passwords(entries: &[Entry]) {
    for entry in entries {
        if let Ok(Secret::Password(password)) = &entry.secret
            && let Some(what) = magpie_config::padded_secret(password)
        {
            eprintln!("magpie: warning: {}: the password {what}", entry.place);
        }
    }
}

fn count_importable(entries: &[Entry]) -> usize {
    entries.iter().filter(|entry| entry.secret.is_ok()).count()
}

fn json_report(entries: &[Entry], note: Option<&str>) -> Value {
    let user = |entry: &Entry| json!({ "line": entry.place, "name": entry.name, "left_out": entry.secret.as_ref().err() });
    json!({ "users": entries.iter().map(user).collect::<Vec<_>>(), "notes": note.as_slice() })
}

fn report(entries: &[Entry], note: Option<&str>) -> String {
    let line = |entry: &Entry| {
        let (place, name) = (entry.place, escape(&entry.name));
        match &entry.secret {
            Ok(_) if entry.superuser => format!("{place}: {name}, a superuser\n"),
            Ok(_) => format!("{place}: {name}\n"),
            Err(why) if name.is_empty() => format!("{place} is LEFT OUT: {why}\n"),
            Err(why) => format!("{place}: {name} is LEFT OUT: {why}\n"),
        }
    };
    let note = note.map(|note| format!("{note}\n"));
    entries.iter().map(line).chain(note).collect()
}

fn existing_names(node: &NodeHttp) -> anyhow::Result<HashSet<String>> {
    let mut names = HashSet::new();
    let mut after = None;
    loop {
        let limit = Some(5000);
        let page = node.users(&Page { limit, after }).read()?;
        names.extend(page.users.into_iter().map(|user| user.name));
        after = page.next;
        if after.is_none() {
            return Ok(names);
        }
    }
}

/// Leaves out the users whose name is invalid or taken.
fn check_names(entries: &mut [Entry], existing: &HashSet<String>) {
    let mut seen = HashMap::new();
    for entry in entries.iter_mut().filter(|entry| entry.secret.is_ok()) {
        let first = *seen.entry(entry.name.clone()).or_insert(entry.place);
        if let Err(error) = check_name(&entry.name) {
            entry.secret = Err(error.to_string());
        } else if existing.contains(&entry.name) {
            entry.secret = Err("this user already exists, and is not changed".to_owned());
        } else if first != entry.place {
            entry.secret = Err(format!("{first} has the same name"));
        }
    }
}

/// Adds the importable users. A user whose request fails is reported and marked as left out.
fn add(node: &NodeHttp, entries: &mut [Entry]) {
    let next = AtomicUsize::new(0);
    let failed = Mutex::new(Vec::new());
    let work = || {
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let Some(entry) = entries.get(at) else { return };
            let mut user = NewUser {
                superuser: entry.superuser,
                ..NewUser::default()
            };
            match &entry.secret {
                Ok(Secret::Password(password)) => user.password = Some(password.clone()),
                Ok(Secret::Hash(hash)) => user.password_hash = Some(hash.clone().into()),
                Err(_) => continue,
            }
            if let Err(error) = node.add_user(&entry.name, &user).send() {
                failed.lock().push((at, format!("{error:#}")));
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENT_REQUESTS {
            scope.spawn(work);
        }
    });
    for (at, why) in failed.into_inner() {
        let entry = &mut entries[at];
        eprintln!(
            "{}: {} was not added: {why}",
            entry.place,
            escape(&entry.name)
        );
        entry.secret = Err(why);
    }
}

#[cfg(test)]
mod tests;

//! The clients in `dynamic-security.json`, the file of Mosquitto's Dynamic Security plugin.

use serde_json::Value;

use super::Entry;
use super::secret::{Hashing, Stored};
use crate::ctl::import::Place;

pub(super) const NOTE: &str = "The roles and groups of this file are LEFT OUT. While the cluster has no ACL rule, every user may use every topic: \
                               write their permissions with `magpie ctl acl add`.";

pub(super) fn read(clients: &[Value], hashing: &Hashing) -> anyhow::Result<Vec<Entry>> {
    let entry = |(number, client): (usize, &Value)| {
        let secret = match hash_of(client) {
            _ if client["disabled"] == true => Err("it is disabled".to_owned()),
            // Without the binding, its password would be valid for every client id.
            _ if client["clientid"].as_str().is_some_and(|it| !it.is_empty()) => Err(
                "it may use only one client id, which cannot be imported: remove its clientid from the file to import it for all".to_owned(),
            ),
            None => Err("it has no password".to_owned()),
            Some(value) => hashing.secret(Stored {
                value,
                is_hash: true,
                salt: String::new(),
            })?,
        };
        Ok(Entry {
            place: Place::Entry(number),
            name: client["username"].as_str().unwrap_or_default().to_owned(),
            superuser: false,
            secret,
        })
    };
    (1..).zip(clients).map(entry).collect()
}

/// The hash as a `password_file` has it. Mosquitto 2.1 stores that form, and 2.0 its parts.
fn hash_of(client: &Value) -> Option<String> {
    if let Some(hash) = client["encoded_password"].as_str() {
        return Some(hash.to_owned());
    }
    let (salt, digest) = (client["salt"].as_str()?, client["password"].as_str()?);
    Some(format!(
        "$7${}${salt}${digest}",
        client["iterations"].as_u64()?
    ))
}

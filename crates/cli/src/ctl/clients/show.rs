//! `ctl clients show`.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::bail;
use magpie_admin::api::clients::{Certificate, Params};
use magpie_admin::api::subscriptions::Subscription;
use magpie_admin::api::target::Nodes;
use magpie_admin_client::NodeHttp;
use serde_json::json;

use super::{connections, table};
use crate::ctl::paged::{Paged, require_all};
use crate::ctl::sessions::state;
use crate::ctl::table::{Table, or_dash};

/// Subscriptions that are shown.
const SUBSCRIPTIONS_MAX: usize = 100_000;

pub(super) fn show(node: &NodeHttp, client: &str, json: bool) -> anyhow::Result<()> {
    let ended = connections::read(node, client);
    let request = |page| node.subscriptions(client, &page);
    let subscriptions =
        Paged::<Subscription>::read("subscriptions", SUBSCRIPTIONS_MAX, None, request);
    let has_ended = ended.as_ref().is_some_and(|it| !it.connections.is_empty());
    let is_unrecorded = ended.as_ref().is_some_and(|it| !it.recorded);
    // A client with a clean session is known only by its ended connections while it is offline.
    let is_gone = subscriptions.is_err()
        && (has_ended || is_unrecorded)
        && node.session(client).send_if_found()?.is_none();
    if is_gone
        && !has_ended
        && let Err(error) = &subscriptions
    {
        bail!("{error:#}; {}", connections::HOW_TO_RECORD);
    }
    let subscriptions = (!is_gone).then_some(subscriptions).transpose()?;
    let subscriptions = subscriptions.as_ref().map_or(&[][..], |it| it.rows());
    // The shortest id that begins with it is the first one.
    let query = Params {
        limit: Some(1),
        prefix: Some(client.to_owned()),
        nodes: Some(Nodes::All),
        ..Params::default()
    };
    let mut page = node.clients(&query).read()?;
    page.clients.retain(|it| it.id == client);
    let connected = page.clients.first();
    // One that is found is on no other node.
    let missing = page.missing.filter(|_| connected.is_none());
    let missing = missing.unwrap_or_default();
    if json {
        let output = json!({ "client": connected, "subscriptions": subscriptions, "connections": ended.map(|it| it.connections), "missing": missing });
        println!("{output:#}");
        return require_all(&missing);
    }
    match (connected, &missing[..]) {
        (Some(connected), _) => {
            print!("{}", table(&page.clients));
            if let Some(certificate) = &connected.certificate {
                print!("\n{}", certificate_table(certificate));
            }
        }
        (None, []) if is_gone => println!("client {client} is offline"),
        (None, []) => {
            println!("client {client} is offline; `ctl sessions show` shows its queue");
        }
        (None, silent) => {
            let silent: Vec<&str> = silent.iter().map(|it| it.node.as_str()).collect();
            println!(
                "client {client} is offline, or connected to {}, which did not answer",
                silent.join(" or ")
            );
        }
    }
    if !is_gone {
        print!("\n{}", subscription_table(subscriptions));
    }
    if let Some(ended) = &ended {
        connections::print(ended);
    }
    require_all(&missing)
}

fn subscription_table(subscriptions: &[Subscription]) -> Table {
    let mut table = Table::new(&[
        "FILTER",
        "QOS",
        "ID",
        "NO LOCAL",
        "RETAIN AS PUBLISHED",
        "STATE",
    ]);
    let yes = |is: bool| if is { "yes" } else { "-" };
    for it in subscriptions {
        let id = or_dash(it.id);
        let (no_local, as_published) = (yes(it.no_local), yes(it.retain_as_published));
        let state = state(it.resting);
        table.row([&it.filter, &it.qos, &id, &no_local, &as_published, &state]);
    }
    table
}

fn certificate_table(certificate: &Certificate) -> Table {
    let expires = UNIX_EPOCH + Duration::from_millis(certificate.expires_ms);
    let expires = humantime::format_rfc3339_seconds(expires);
    // This is the form in which `ctl ban add` takes it.
    let key = format!("key:{}", certificate.key_sha256);
    let mut table = Table::new(&["ISSUER", "SERIAL", "EXPIRES", "KEY"]);
    table.row([&certificate.issuer, &certificate.serial, &expires, &key]);
    table
}

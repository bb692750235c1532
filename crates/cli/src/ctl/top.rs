//! `ctl top`.

use bytesize::ByteSize;
use magpie_admin::api::top::TopList;
use magpie_admin_client::NodeHttp;

use super::paged::require_all;
use super::table::{Table, or_dash};

pub(super) fn top(node: &NodeHttp, json: bool) -> anyhow::Result<()> {
    let answer = node.top().send()?;
    let list = answer.parse()?;
    for limit in &list.limits {
        if !limit.missing_partitions.is_empty() {
            eprintln!(
                "magpie: the result is incomplete: {} lacks the partitions {:?}",
                limit.name, limit.missing_partitions
            );
        }
    }
    if json {
        println!("{answer}");
    } else {
        print!("{}", table(&list));
    }
    require_all(&list.missing)
}

fn table(list: &TopList) -> Table {
    let mut table = Table::new(&["LIMIT", "AT LEAST", "USER"]);
    for limit in &list.limits {
        for it in &limit.users {
            let amount = if limit.in_bytes {
                ByteSize(it.amount).to_string()
            } else {
                it.amount.to_string()
            };
            table.row([&limit.name, &amount, &or_dash(it.user.as_ref())]);
        }
    }
    table
}

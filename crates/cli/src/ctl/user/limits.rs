//! `ctl user limits`: a user's rate limits and quotas, which override the configuration.

use anyhow::bail;
use bytesize::ByteSize;
use clap::Args;
use magpie_access::Limits;
use magpie_admin::api::users::User;
use magpie_admin_client::NodeHttp;
use serde_json::json;

use super::print;

/// The limits to set. The others stay unchanged.
#[derive(Args, Debug)]
pub(super) struct LimitsArgs {
    /// PUBLISH packets per second of one client; 0: unlimited
    #[arg(long, value_name = "N")]
    publish_rate: Option<u32>,
    /// Bytes per second of one client, as in 100KiB; 0: unlimited
    #[arg(long, value_name = "SIZE")]
    publish_bytes_rate: Option<ByteSize>,
    /// The largest packet of a client, 1KiB to 8MiB; 0: the largest
    #[arg(long, value_name = "SIZE")]
    max_packet_size: Option<ByteSize>,
    /// Sessions of the user in the whole cluster; 0: unlimited
    #[arg(long, value_name = "N")]
    user_sessions_max: Option<u32>,
    /// Exempt the user from the quotas of history rules; =false ends that
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    history_exempt: Option<bool>,
    /// Exempt the user from all limits except the quotas of history rules
    #[arg(long, conflicts_with = "usual")]
    exempt: bool,
    /// Reset to the configured limits, except for those given here
    #[arg(long)]
    usual: bool,
}

impl LimitsArgs {
    fn is_empty(&self) -> bool {
        let sizes = self.publish_bytes_rate.or(self.max_packet_size);
        let numbers = self.publish_rate.or(self.user_sessions_max);
        let has_flag = self.history_exempt.is_some() || self.exempt || self.usual;
        sizes.is_none() && numbers.is_none() && !has_flag
    }

    fn over(&self, present: Limits) -> Limits {
        let before = match (self.exempt, self.usual) {
            (true, _) => Limits {
                history_exempt: present.history_exempt,
                ..Limits::EXEMPT
            },
            (_, true) => Limits::default(),
            _ => present,
        };
        let size = |size: Option<ByteSize>| size.map(|size| size.as_u64());
        // The node rejects a packet size that is too large.
        let packet_size =
            size(self.max_packet_size).map(|size| u32::try_from(size).unwrap_or(u32::MAX));
        Limits {
            publish_rate: self.publish_rate.or(before.publish_rate),
            publish_bytes_rate: size(self.publish_bytes_rate).or(before.publish_bytes_rate),
            max_packet_size: packet_size.or(before.max_packet_size),
            user_sessions_max: self.user_sessions_max.or(before.user_sessions_max),
            history_exempt: self.history_exempt.unwrap_or(before.history_exempt),
        }
    }
}

pub(super) fn text(limits: Limits) -> String {
    let all = [
        ("publish_rate", limits.publish_rate.map(u64::from)),
        ("publish_bytes_rate", limits.publish_bytes_rate),
        ("max_packet_size", limits.max_packet_size.map(u64::from)),
        ("user_sessions_max", limits.user_sessions_max.map(u64::from)),
    ];
    let set = all
        .iter()
        .filter_map(|(name, value)| Some((name, (*value)?)));
    let mut set: Vec<_> = set.map(|(name, value)| format!("{name}={value}")).collect();
    set.extend(limits.history_exempt.then(|| "history_exempt".to_owned()));
    match set.is_empty() {
        true => "-".to_owned(),
        false => set.join(" "),
    }
}

/// Call this after setting a password: certificates take no limits from a user who has one.
pub(super) fn warn_if_lifted_by_password(before: &User) {
    if before.no_password && before.limits != Limits::default() {
        eprintln!(
            "warning: certificates with the name {} now have the configured limits, and no longer {}, because the user has a password; \
             to undo this, remove the user, add it with --no-password, and set its limits again",
            before.name,
            text(before.limits)
        );
    }
}

/// Sets them, or shows them if there is nothing to be set.
pub(super) fn run(
    node: &NodeHttp,
    name: &str,
    args: &LimitsArgs,
    json: bool,
) -> anyhow::Result<()> {
    let Some(user) = node.user(name).send_if_found()? else {
        bail!(
            "there is no user \"{name}\"; for a device with a certificate, add one with `magpie ctl user add --no-password`"
        );
    };
    let user = user.parse()?;
    if args.is_empty() {
        let text = match user.limits == Limits::default() {
            true => format!("the limits of {name} are as configured"),
            false => text(user.limits),
        };
        print(json, json!({ "limits": user.limits }), &text);
        return Ok(());
    }
    let limits = args.over(user.limits);
    node.set_limits(name, &limits).send()?;
    let text = format!(
        "the limits of {name} are set: {}; its connections are closed",
        text(limits)
    );
    let output = json!({ "changed": name, "limits": limits });
    print(json, output, &text);
    Ok(())
}

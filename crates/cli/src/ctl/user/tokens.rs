//! `ctl user revoke-tokens`: refuses the tokens that a user has got so far. `ctl user
//! lift-revocation` accepts them again.

use clap::Args;
use magpie_admin::api::tokens::Params;
use magpie_admin_client::NodeHttp;
use magpie_audit::escape;
use serde_json::json;

use super::print;
use crate::ctl::history::parse_period;

#[derive(Args, Debug)]
pub(super) struct RevokeArgs {
    /// User name in the tokens
    #[arg(value_name = "NAME")]
    name: String,
    /// Refuse the tokens only for this time, such as 2h; by default they are never valid again
    #[arg(long = "for", value_name = "TIME", value_parser = parse_period)]
    for_s: Option<u64>,
    /// Also cancel all of the user's scheduled messages, which may be those of a thief
    #[arg(long)]
    cancel_scheduled: bool,
}

#[derive(Args, Debug)]
pub(super) struct LiftArgs {
    /// User name in the tokens
    #[arg(value_name = "NAME", required_unless_present = "ended")]
    name: Option<String>,
    /// Instead, accept the tokens of all users that are older than a revocation that has ended, including the revoked ones
    #[arg(long, conflicts_with = "name")]
    ended: bool,
}

impl RevokeArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let query = Params {
            for_s: self.for_s,
            cancel_scheduled: self.cancel_scheduled,
        };
        let response = node.revoke_tokens(&self.name, &query).send()?;
        if json {
            println!("{response}");
            return Ok(());
        }
        let revoked = response.parse()?;
        println!(
            "the tokens of {} are revoked, and {} connections closed; a new token needs an iat of at least {}",
            escape(&revoked.user),
            revoked.closed,
            revoked.valid_from_s
        );
        match revoked.scheduled {
            Some(0) => {}
            Some(count) if self.cancel_scheduled => {
                println!("{count} scheduled messages are cancelled")
            }
            Some(count) => println!(
                "{count} scheduled messages stay; if a token was stolen, repeat this with --cancel-scheduled"
            ),
            None => println!("the user's scheduled messages stay, and could not be counted"),
        }
        Ok(())
    }
}

impl LiftArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let text = if let Some(name) = &self.name {
            node.lift_revocation(name).send()?;
            format!("the revocation of {} is lifted", escape(name))
        } else {
            node.lift_lowest_iat().send()?;
            "if revocations have ended, their unexpired tokens are valid again: revoke those of any stolen device once more".to_owned()
        };
        print(
            json,
            json!({ "lifted": self.name, "ended": self.ended }),
            &text,
        );
        Ok(())
    }
}

//! `ctl user revoke-tokens`: refuses the tokens that a user has got so far.

use anyhow::bail;
use clap::Args;
use magpie_admin::api::tokens::Params;
use magpie_admin_client::NodeHttp;
use magpie_audit::escape;

use crate::ctl::history::parse_period;

#[derive(Args, Debug)]
pub(super) struct RevokeArgs {
    /// User name in the tokens
    #[arg(value_name = "NAME")]
    name: String,
    /// How long the tokens are refused: at least their lifetime, such as 2h; by default 30d
    #[arg(long = "for", value_name = "TIME", value_parser = parse_period)]
    for_s: Option<u64>,
}

impl RevokeArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let query = Params { for_s: self.for_s };
        let Some(response) = node.revoke_tokens(&self.name, &query).send_if_found()? else {
            bail!("the node is of an older version, which cannot do this; upgrade it");
        };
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
        Ok(())
    }
}

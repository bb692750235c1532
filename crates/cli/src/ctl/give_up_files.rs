//! `ctl give-up-files`.

use anyhow::ensure;
use clap::Args;
use magpie_admin::api::missing_files::GivenUpFiles;
use magpie_admin_client::NodeHttp;

use super::paged::require_all;
use super::question::{can_be_asked, confirm};

/// The confirmation.
#[derive(Args, Debug)]
pub(super) struct GiveUpFilesArgs {
    /// Do not ask
    #[arg(long)]
    yes: bool,
}

impl GiveUpFilesArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        if !self.yes {
            ensure!(
                can_be_asked(),
                "nothing was changed; to give up the missing files, pass --yes"
            );
            confirm("Messages that are only in missing files will be lost for good. Continue?")?;
        }
        let response = node.give_up_files().send()?;
        let GivenUpFiles {
            partitions,
            missing,
        } = response.parse()?;
        if json {
            println!("{response}");
        } else if !partitions.is_empty() {
            println!("gave up the missing files of partitions {partitions:?}");
        } else if missing.is_empty() {
            println!("no node waits for a file");
        }
        require_all(&missing)
    }
}

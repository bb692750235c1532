//! `ctl replication-factor`.

use clap::{Args, value_parser};
use magpie_admin::api::replication::ReplicationChange;
use magpie_admin_client::NodeHttp;

use super::question;

/// The new factor, if it is to change.
#[derive(Args, Debug)]
pub(super) struct ReplicationArgs {
    /// The new number of replicas of each partition. Without it, the command shows the current one
    #[arg(value_name = "N", value_parser = value_parser!(u8).range(1..=7))]
    factor: Option<u8>,
    /// Do not ask before lowering the factor
    #[arg(long, short, requires = "factor")]
    yes: bool,
}

impl ReplicationArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let answer = match self.factor {
            None => node.replication().send()?,
            Some(factor) => {
                let change = self.confirmed(node, factor)?;
                let answer = node.set_replication_factor(&change).send()?;
                warn_of_factor(factor);
                answer
            }
        };
        warn_of_few_members(node);
        if json {
            println!("{answer}");
            return Ok(());
        }
        let replication = answer.parse()?;
        println!("the replication factor is {}", replication.factor);
        for line in &replication.summary {
            println!("{line}");
        }
        Ok(())
    }

    /// Fails if the change has a risk that the operator does not accept.
    fn confirmed(&self, node: &NodeHttp, factor: u8) -> anyhow::Result<ReplicationChange> {
        let mut change = ReplicationChange {
            factor,
            confirm: self.yes,
        };
        if !self.yes
            && let Some(risk) = change.risk(node.replication().read()?.factor)
        {
            question::accept_risk(&risk)?;
            change.confirm = true;
        }
        Ok(change)
    }
}

/// Reports a factor that does not give what the operator may expect.
fn warn_of_factor(factor: u8) {
    if factor == 1 {
        eprintln!("magpie: warning: with 1 replica, the loss of one disk loses data");
    } else if factor.is_multiple_of(2) {
        let fewer = factor - 1;
        eprintln!("magpie: warning: {factor} replicas tolerate no more failures than {fewer}");
    }
}

/// Reports a cluster that is too small for its factor.
pub(super) fn warn_of_few_members(node: &NodeHttp) {
    if let (Ok(list), Ok(replication)) = (node.nodes().read(), node.replication().read())
        && list.nodes.len() < usize::from(replication.factor)
    {
        let (members, factor) = (list.nodes.len(), replication.factor);
        eprintln!(
            "magpie: warning: each partition has only {members} of its {factor} replicas until the cluster has {factor} nodes"
        );
    }
}

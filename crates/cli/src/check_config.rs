//! `magpie check-config`: validates a configuration without starting a node.

use std::process::ExitCode;

use clap::Args;

use magpie_node::config::{ConfigArgs, NodeConfig, effective_settings};

/// The same file, variables and flags as for `magpie start`.
#[derive(Args, Debug)]
pub(crate) struct CheckConfigArgs {
    /// Print the effective value of every setting and where it came from, with secrets hidden
    #[arg(long)]
    print: bool,
    #[command(flatten)]
    config: ConfigArgs,
}

impl CheckConfigArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let layers = self.config.layers();
        Ok(match NodeConfig::check(&layers) {
            Ok(config) => {
                for warning in config.warnings.iter().chain(&config.adjusted) {
                    eprintln!("warning: {warning}");
                }
                for change in &config.changed_defaults {
                    eprintln!("note: {change}");
                }
                match self.print {
                    true => print!("{}", effective_settings(&layers, &config)),
                    false => println!("the configuration is good"),
                }
                ExitCode::SUCCESS
            }
            Err(problems) => {
                eprintln!("{problems}");
                ExitCode::from(1)
            }
        })
    }
}

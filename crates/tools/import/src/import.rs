//! Runs the passes of an import in their order.

use std::path::PathBuf;
use std::{env, io, thread};

use magpie_backup::Header;
use magpie_failpoint::wall_ms;
use magpie_state::control::{ControlCommand, ControlState, Settings};
use magpie_state::{ClusterId, StateMachine as _, Version};

use crate::findings::Findings;
use crate::history::History;
use crate::input::Input;
use crate::output::{Destination, Output};
use crate::rules::{FLOOR, Rule};
use crate::{Error, Needs, Report, Source};

/// The parameters of an import.
pub struct Import {
    /// Their order decides between messages of the same millisecond.
    pub sources: Vec<Source>,
    /// The backup's directory, which must be missing or empty; `None` for a dry run.
    pub to: Option<PathBuf>,
    /// The place for temporary files. By default it is `to`, or else that of the system.
    pub scratch: Option<PathBuf>,
    /// The settings that the new cluster is formed with. They must be valid.
    pub settings: Settings,
}

impl Import {
    /// Checks all input, and writes the backup and the id map.
    ///
    /// # Errors
    /// Any [`Error`]. There is no backup then.
    pub fn run(self) -> Result<Report, Error> {
        let destination = self.to.as_deref().map(Destination::create).transpose()?;
        let scratch = self.scratch.or(self.to).unwrap_or_else(env::temp_dir);
        let partitions = self.settings.partitions;
        let findings = Findings::new(self.sources.iter().map(Source::name).collect());
        let Input {
            rules,
            timeline,
            mut references,
            mut members,
        } = Input::read(self.sources, &scratch, partitions, &findings)?;

        let header = new_header(partitions)?;
        let rules = rules.finish(partitions, header.started_ms);
        for rule in &rules {
            rule.warn_if_direct(&self.settings.direct_filters, &findings);
        }
        let mut history = History::new(&scratch, rules, &header);
        let index = timeline.number(&mut references, &mut history, &mut members, &findings)?;
        references.resolve(&scratch, &mut history, &mut members, &findings)?;
        let mut rules = Vec::from_iter(history.rules.iter_mut().map(|it| it.settle(&findings)));
        let max_packet_size = history.message_bytes_max as u64;

        let mut control = new_control(header.cluster, self.settings, &history.rules);
        let first_rules = control.history().clone();
        for change in history.rules.iter().filter_map(Rule::correction) {
            control.apply(index, &ControlCommand::History(change).encode());
        }
        let output = Output {
            // The last passes still run, so that one attempt lists all problems.
            destination: destination.as_ref().filter(|_| !findings.has_problems()),
            header: &header,
            first_rules: &first_rules,
            index,
        };
        let written = thread::scope(|scope| {
            let members = scope.spawn(|| members.write(&output, &control, &findings));
            let counts = history.write(&output, control.history(), &mut rules)?;
            Ok((counts, members.join().expect("writing does not panic")?))
        });
        let (counts, members) = written.map_err(|error| output.failed(error))?;
        let warnings = findings.finish()?;
        if rules.is_empty() && members.memberships == 0 {
            return Err(Error::Empty);
        }
        let backup = output.commit().map_err(|error| output.failed(error))?;
        Ok(Report {
            counts,
            memberships: members.memberships,
            users: members.users,
            partitions,
            rules,
            needs: Needs {
                memberships_max: members.partition_max * u64::from(partitions),
                user_memberships_max: members.user_max,
                max_packet_size,
            },
            warnings,
            backup: backup.map(|it| it.display().to_string()),
        })
    }
}

fn new_header(partitions: u16) -> io::Result<Header> {
    let mut random = [0; 16];
    getrandom::fill(&mut random)?;
    Ok(Header {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        data_format: Version::NEWEST,
        cluster: ClusterId(u128::from_le_bytes(random)),
        partitions,
        started_ms: wall_ms(),
        omits_history: false,
        base: None,
        per_partition: true,
        is_import: true,
        id: None,
        why_full: None,
        part: None,
    })
}

/// The control group of a cluster that has these rules, and has never had a node.
fn new_control(cluster: ClusterId, settings: Settings, rules: &[Rule]) -> ControlState {
    let form = ControlCommand::Form {
        cluster,
        settings,
        members: Vec::new(),
        version: Version::NEWEST,
    };
    let mut control = ControlState::default();
    control.apply(FLOOR, &form.encode());
    for rule in rules {
        control.apply(FLOOR, &ControlCommand::History(rule.creation()).encode());
    }
    if rules.iter().any(|it| it.limits.has_chats) {
        let rule = magpie_access::Rule::closing();
        let closing = ControlCommand::Access(magpie_access::Change::AddRule { rule });
        control.apply(FLOOR, &closing.encode());
    }
    control
}

//! The section `settings`. A value is set even if it is in force already, because it would
//! otherwise change with the nodes' files.

use serde_json::json;

use super::document::within;
use super::plan::{Plan, Step};
use super::{Difference, DifferenceAction, FieldChange, Section};
use crate::api::settings::{self, SettingsChange, Source};
use crate::error::ApiError;
use crate::state::SharedState;

pub(super) async fn export(state: &SharedState) -> Result<Section, ApiError> {
    let all = settings::current(state).await?.settings.into_iter();
    let chosen = all.filter(|it| it.source != Source::Default);
    Ok(chosen.map(|it| (it.name, it.value)).collect())
}

pub(super) async fn compare(plan: &mut Plan<'_>, wanted: &Section) -> Result<(), ApiError> {
    let mut differences = Vec::new();
    let mut trial = SettingsChange {
        dry_run: true,
        ..SettingsChange::default()
    };
    trial.set.extend(wanted.clone());
    for known in settings::current(plan.state).await?.settings {
        if known.source != Source::Set || wanted.contains_key(&known.name) {
            continue;
        }
        if plan.params.prune {
            trial.unset.push(known.name);
        } else {
            differences.push(plan.surplus("settings", &known.name));
        }
    }
    let tried = settings::change(plan.state, trial).await;
    let tried = tried.map_err(|error| within("settings", error))?;

    let mut change = SettingsChange {
        confirm: plan.params.confirm,
        ..SettingsChange::default()
    };
    for changed in tried.changes {
        if let Some(warning) = &changed.lockout {
            plan.warn(format!("settings: {warning}"));
        }
        let action = match wanted.get(&changed.name) {
            Some(value) => {
                change.set.insert(changed.name.clone(), value.clone());
                DifferenceAction::Change
            }
            None => {
                change.unset.push(changed.name.clone());
                DifferenceAction::Remove
            }
        };
        let (field, from, to) = if changed.from == changed.to {
            ("source", json!(changed.from_source), json!(changed.source))
        } else {
            ("value", changed.from, changed.to)
        };
        differences.push(Difference {
            fields: vec![FieldChange {
                field: field.to_owned(),
                from,
                to,
            }],
            risk: changed.risk,
            ..Difference::new("settings", &changed.name, action)
        });
    }
    plan.add_all(differences, Step::Settings(change));
    Ok(())
}

//! Previews `ctl user superuser`: the ACL rules may forbid the stored subscriptions of a former superuser.

use anyhow::{anyhow, ensure};
use magpie_admin::api::configuration::{HIDDEN, Params};
use magpie_admin_client::NodeHttp;
use magpie_audit::escape;
use serde_json::json;

use crate::ctl::preview::Preview;

/// Asks for the risk that the same change would have in `ctl apply`.
pub(super) fn preview(node: &NodeHttp, name: &str, superuser: bool) -> anyhow::Result<Preview> {
    // A missing user would be reported as a missing password.
    let user = node.user(name).read()?;
    ensure!(!user.no_password, magpie_access::Error::NeedsPassword);
    let file = json!({ "users": { name: { "password": HIDDEN, "superuser": superuser } } });
    let call = node.preview_configuration(&Params::default());
    let outcome = call.submit(&file.to_string()).map_err(|(error, _)| error)?;
    let comparison = outcome.map_err(|objection| anyhow!(objection.error))?;
    let risk = comparison.differences.into_iter().find_map(|it| it.risk);
    let warnings = Vec::from_iter(risk.into_iter().chain(comparison.warnings));
    let mut text = String::from_iter(
        warnings
            .iter()
            .map(|it| format!("Warning: {}.\n", escape(it))),
    );
    if warnings.is_empty() {
        text += "No persistent session loses a subscription.\n";
    }
    Ok(Preview {
        text,
        json: json!({ "warnings": warnings }),
        is_harmless: warnings.is_empty(),
    })
}

//! The undo of the objects that an update's wrapped command has written, as a part of that update.

use anyhow::Result;
use application::Application;
use application::check::Check;
use changes::Reversal;
use client::JsonApi;
use terminal::{note, printable};

use super::objects::plan_when_settled;
use super::outcome::print_report;
use crate::execute::execute;
use crate::target::Target;

/// Returns the application's objects to their state before its change `id`. The caller has the user's consent and the
/// journal's entry, and sees to the data.
pub async fn revert_writes(
    kube: &kube::Client,
    check: &Check,
    application: Application,
    id: String,
) -> Result<()> {
    let changes = changes::of(kube.clone(), application.clone()).await?;
    let Some(change) = changes.into_iter().find(|change| change.id == id) else { return Ok(()) };
    let Some(&revision) = change.revisions.iter().min() else { return Ok(()) };

    let reversal = Reversal {
        id,
        kind: change.kind,
        began: change.time,
        revision,
        only: None,
        may_overwrite_undo: true,
    };
    let target = Target { reversal: Some(reversal), ..Target::application(application) };
    let api = JsonApi::new(kube.clone());
    let mut plan = plan_when_settled(kube, &api, &target).await?;

    plan.values.write(&api).await?;
    print_report(&execute(&api, &mut plan, check).await?)?;
    plan.warnings.iter().for_each(|warning| note!("warning: {}", printable(warning)));
    Ok(())
}

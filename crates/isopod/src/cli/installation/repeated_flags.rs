//! Commands accept the flags of `up`, so that scripts can repeat them. Some look like a way to choose a node or a server.
//! Those are refused unless they describe the cluster as it is.

use super::{Installation, Need, Outage, Scope};
use crate::settings::{Reader, Settings};

pub fn check(installation: &Installation, need: Need) -> Result<(), Outage> {
    let Installation { settings, local, .. } = installation;
    if need.may_be_new || settings.reader != Reader::Command || (installation.is_local() && !local.exists()) {
        return Ok(());
    }

    for flag in ["nodes", "node-name", "server", "datastore-endpoint"] {
        // `snapshot prune` takes another server's name, and `down` also knows the name of a node that has stopped.
        let is_for_command = flag == "node-name" && need.scope != Scope::Admin;
        if let Some(value) =
            settings.value(flag).filter(|_| settings.is_on_command_line(flag) && !is_for_command)
            && !(installation.is_local() && describes(installation, flag, value))
        {
            let text = format!(
                "--{flag} does not choose what this command acts on, and the cluster {installation} has another value."
            );
            return Err(Outage::new(
                "contradicting-selectors",
                text,
                "Omit it. --name and --kubeconfig choose a cluster.",
            ));
        }
    }
    Ok(())
}

fn describes(Installation { settings, local, .. }: &Installation, flag: &str, value: &str) -> bool {
    match (flag, &local.plan) {
        ("nodes", plan) => plan.is_some() && value.parse() == Ok(local.machines.len()),
        ("node-name", Some(plan)) => plan.prefix == value,
        ("node-name", None) => local.first().name.as_ref().is_none_or(|own| own.eq_ignore_ascii_case(value)),
        _ => {
            let mut input = settings.input.clone();
            input.command_line.remove(flag);
            let is_saved = Settings::load(input, settings.reader).value(flag) == Some(value);
            is_saved || local.has_other_servers() || !local.first().data_dir.join("etcd").exists()
        }
    }
}

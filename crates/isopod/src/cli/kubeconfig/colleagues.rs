//! The kubeconfigs of colleagues, which the server on this machine issues and revokes.

use anyhow::{Result, ensure};
use credentials::users::Wanted;
use credentials::{Request, control};
use jiff::Timestamp;
use pki::files::Locked;
use pki::holders::{Holders, User};
use serde_json::json;
use terminal::{Consent, Output, Steps, print_line};

use crate::cli::installation::Installation;

pub async fn issue(installation: &Installation, wanted: Wanted) -> Result<String> {
    let data_dir = installation.data_dir()?;
    installation.announce();
    control::send(data_dir, &Request::AddUser(wanted)).await
}

pub async fn list(installation: &Installation, output: Output) -> Result<()> {
    let (table, users) = read(installation).await?;
    let describe = |user: &User| {
        let expires = Timestamp::from_second(user.expires).ok();
        json!({"user": user.name, "role": user.role, "namespace": user.namespace, "expires": expires})
    };
    output.print_list(&Vec::from_iter(users.iter().map(describe)), || table)
}

pub async fn revoke(installation: &Installation, name: &str, consent: Consent) -> Result<()> {
    let describe = |user: &User| {
        let scope = user.namespace.as_deref().unwrap_or("the whole cluster");
        format!("Revoke the kubeconfig of {name} with the role {} in {scope}.", user.role)
    };
    let (_, users) = read(installation).await?;
    let steps = Vec::from_iter(users.iter().filter(|user| user.name == name).map(describe));
    ensure!(
        !steps.is_empty(),
        "{name} has no kubeconfig; see {}",
        ::application::advice::isopod("kubeconfig list")
    );

    let act =
        async || control::send(installation.data_dir()?, &Request::RevokeUser { name: name.into() }).await;
    let check = async |_: &String| {
        let (_, left) = read(installation).await?;
        ensure!(left.iter().all(|user| user.name != name), "{name} still has a kubeconfig");
        Ok(())
    };
    let plan = Steps::new(format!("End the access of {name}?"), steps);
    if let Some(report) = consent.carry_out(&installation.name_for_plan(), &plan, act, check).await? {
        print_line!("{report}");
    }
    Ok(())
}

/// The server's table, and the records behind it. The request also refuses a machine that is no server.
async fn read(installation: &Installation) -> Result<(String, Vec<User>)> {
    let data_dir = installation.data_dir()?;
    let table = control::send(data_dir, &Request::ListUsers).await?;
    Ok((table, Holders::read(&Locked::open(&data_dir.join("pki"))?)?.users))
}

//! A restart that pulls another image is an update, because the new version may migrate the data.
//!
//! The update runs as a command of the server, since it takes locks and signals that belong to a whole process. That
//! command has an administrator's rights, so it runs only for a login whose maker has them too.

use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use application::image_names::digest_in;
use application::restart::{Restart, pulling_containers};
use application::{Application, ContainerImage, Workload, advice};
use backup::Members;
use client::JsonApi;
use k8s_openapi::api::core::v1::Pod;
use recovery::pull::{self, Image, Puller};
use serde_json::json;
use terminal::{Undecided, command, print_line};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};

/// Makes the command that runs `isopod` with these arguments on this server.
pub type OwnCommand = Arc<dyn Fn(&[&str]) -> Command + Send + Sync>;

/// Restarts the application as an update, if the restart would bring a new image. Returns false, and has changed
/// nothing, if a plain restart will do. Fails if the restart needs an update that the user may not run.
pub async fn update_instead(api: &JsonApi, restart: &Restart, own_command: &OwnCommand) -> Result<bool> {
    if restart.workloads.iter().flat_map(pulling_containers).next().is_none() {
        return Ok(false);
    }

    let application = &restart.application;
    let is_administrator = api.may(json!({"verb": "*", "group": "*", "resource": "*"})).await?;
    let can_update = is_administrator && !application.is_deployed_by_controller();
    if !can_update && !has_data(api, application).await? {
        return Ok(false);
    }

    let Application { namespace, name, .. } = application;
    let Some(image) = find_moved_tag(api, restart).await.context("nothing was restarted")? else {
        return Ok(false);
    };
    if !can_update {
        bail!(
            "nothing was restarted: {image} has a newer image, which the restart would start on the data without \
             saving it. An administrator can install it with: {}",
            advice::isopod(command!("update -n", namespace, name))
        );
    }

    print_line!("{image} has a newer image, so this restart is an update");
    follow(own_command(&["update", "--yes", "--restart", "-n", namespace, name])).await.map(|()| true)
}

/// Whether the application or a database that it uses has data, as far as the user can see.
async fn has_data(api: &JsonApi, application: &Application) -> Result<bool> {
    let listing = match application::list(api, None).await {
        Err(error) if error.code() == Some(403) => application::list(api, Some(&application.namespace)).await,
        listing => listing,
    };
    let listing = listing.context("list the applications")?;

    let application = backup::find_application(&listing, Some(&application.namespace), &application.name)?;
    let members = Members::read_for_update(api, &listing, application, &[]).await?;
    Ok(members.all.iter().any(|member| member.writes_data()))
}

/// Returns the first image whose tag no longer means what the pods run. A node pulls the tags to find out, so the answer
/// is the one that the restart would get, and the server itself asks no registry.
async fn find_moved_tag<'a>(api: &JsonApi, restart: &'a Restart) -> Result<Option<&'a str>> {
    for workload in &restart.workloads {
        for container in pulling_containers(workload) {
            print_line!("checking whether {} has a newer image", container.image);
            let id = format!("restart-{:x}", rand::random::<u64>());
            let pulled = pull_digest(api, workload, container, &id).await;
            pull::release(api, &workload.object.namespace, &id).await?;

            if has_moved(container, &pulled?) {
                return Ok(Some(&container.image));
            }
        }
    }
    Ok(None)
}

/// Whether a pod of the container runs another image than `image_id`. If no pod shows its image, a restart changes
/// nothing that the next start of a pod would not.
fn has_moved(container: &ContainerImage, image_id: &str) -> bool {
    container.digests.iter().any(|running| digest_in(image_id) != Some(running))
}

async fn pull_digest(
    api: &JsonApi,
    workload: &Workload,
    container: &ContainerImage,
    id: &str,
) -> Result<String> {
    let namespace = &workload.object.namespace;
    let spec = workload.template.spec.as_ref().context("the workload has no pod template")?;
    let mut containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let resources =
        containers.find(|own| own.name == container.container).and_then(|own| own.resources.as_ref());

    let pod = match workload.pods.iter().next() {
        Some(name) => api.find_object::<Pod>(Some(namespace), name).await?,
        None => None,
    };
    let node = pod.and_then(|pod| pod.spec?.node_name);

    let images = [Image { name: &container.image, policy: "Always", resources }];
    let puller = Puller { namespace, id, spec, node: node.as_deref(), images: &images };
    let pod =
        puller.create(api).await.with_context(|| format!("create a pod that pulls {}", container.image))?;
    pull::image_id(api, &pod).await
}

/// Runs the command, and prints its lines as they arrive. Fails with the command's own error.
async fn follow(command: Command) -> Result<()> {
    let mut command = tokio::process::Command::from(command);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().context("start isopod update")?;

    let (_, error) = tokio::try_join!(relay(child.stdout.take()), relay(child.stderr.take()))?;
    let status = child.wait().await?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) if code == i32::from(Undecided::EXIT_STATUS) => Err(Undecided(error).into()),
        _ if error.is_empty() => bail!("the update has ended with {status}"),
        _ => bail!(error),
    }
}

/// Prints the lines of `output` up to the command's final error, and returns that error.
async fn relay(output: Option<impl AsyncRead + Unpin>) -> Result<String> {
    let mut lines = BufReader::new(output.context("the command's output is not piped")?).lines();
    let mut error = Vec::new();

    while let Some(line) = lines.next_line().await? {
        match line.strip_prefix("isopod: ") {
            Some(first) => error.push(first.to_owned()),
            None if error.is_empty() => print_line!("{line}"),
            None => error.push(line),
        }
    }
    Ok(error.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_has_moved_if_any_pod_runs_another_digest() {
        for (running, expected) in
            [(&["sha256:new"][..], false), (&["sha256:old", "sha256:new"], true), (&[], false)]
        {
            let digests = running.iter().map(|digest| (*digest).to_owned()).collect();
            let container =
                ContainerImage { container: "main".into(), image: "app".into(), is_init: false, digests };
            assert_eq!(has_moved(&container, "example.org/app@sha256:new"), expected, "{running:?}");
        }
    }

    #[tokio::test]
    async fn the_update_ends_with_the_error_and_the_status_of_its_command() {
        let run = async |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            follow(command).await
        };

        assert!(run("echo note >&2").await.is_ok());

        let failure =
            run("echo note >&2; printf 'isopod: it broke\\nTo undo' >&2; exit 1").await.unwrap_err();
        assert_eq!(failure.to_string(), "it broke\nTo undo");
        assert!(!failure.is::<Undecided>());
        assert!(run("echo 'isopod: a login' >&2; exit 3").await.unwrap_err().is::<Undecided>());
    }
}

//! Helm deletes whatever its records name, with all rights, and keeps them where a namespace's users can write.
//! So the records are first reserved for administrators, and then checked for what was written before.

use anyhow::{Context, Result, ensure};
use client::Client;
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams};
use serde_json::{Value, json};
use terminal::command;

use crate::chart::Chart;
use crate::definitions::{CONFIG_MAPS, SECRETS};
use crate::guard::{self, BINDINGS, POLICIES, SYSTEM_NAMESPACE};
use crate::helm::Helm;

const POLICY: &str = "isopod-helm-records";
const RELEASE_NAME: &str = "meta.helm.sh/release-name";
const RELEASE_NAMESPACE: &str = "meta.helm.sh/release-namespace";

fn binding_name(chart_namespace: &str, chart_name: &str) -> String {
    format!("{POLICY}.{chart_namespace}.{chart_name}")
}

/// The labels by which Helm finds the records.
fn labels(chart: &Chart) -> Value {
    json!({"owner": "helm", "name": chart.name()})
}

/// Lets only administrators write the records of the chart's release in `namespace`.
pub async fn reserve(admin: &Client, chart: &Chart, namespace: &str) -> Result<()> {
    let policy = json!({"spec": {
        "failurePolicy": "Fail",
        "matchConstraints": {"resourceRules": [guard::writes_of("", &[SECRETS.plural, CONFIG_MAPS.plural])]},
        "validations": guard::validations("the release of a HelmChart"),
    }});
    POLICIES.apply(admin, None, POLICY, policy).await?;

    let binding = json!({"spec": {"policyName": POLICY, "validationActions": ["Deny"], "matchResources": {
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
        "objectSelector": {"matchLabels": labels(chart)},
    }}});
    BINDINGS.apply(admin, None, &binding_name(chart.namespace(), chart.name()), binding).await.map(drop)
}

/// Undoes [`reserve`].
pub async fn unreserve(admin: &Client, chart_namespace: &str, chart_name: &str) -> Result<()> {
    let name = binding_name(chart_namespace, chart_name);
    match BINDINGS.all(admin).delete(&name, &DeleteParams::default()).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        deleted => deleted.map(drop).with_context(|| format!("delete the {} {name}", BINDINGS.name)),
    }
}

/// Succeeds only if the records are reserved, and those that Helm acts on name no object of others.
pub async fn check(admin: &Client, helm: &Helm, chart: &Chart, namespace: &str) -> Result<()> {
    if namespace == SYSTEM_NAMESPACE {
        return Ok(());
    }

    let kind = chart.record_kind();
    guard::probe(admin, kind, namespace, json!({"metadata": {"labels": labels(chart)}}))
        .await
        .context("check that only administrators can write Helm's records")?;

    let last = helm.status(None).await?;
    check_objects(&last, namespace, chart.name())?;
    if last["info"]["status"] == "deployed" {
        return Ok(());
    }

    // After a failure, Helm starts from a revision that succeeded.
    let deployed = ListParams::default().labels(&format!("owner=helm,name={},status=deployed", chart.name()));
    for record in kind.within(admin, namespace).list_metadata(&deployed).await? {
        let name = record.name_any();
        let revision = revision_of(&name, chart.name()).with_context(|| {
            format!("the {} {namespace}/{name} was not written by Helm; delete it", kind.name)
        })?;
        check_objects(&helm.status(Some(revision)).await?, namespace, chart.name())?;
    }
    Ok(())
}

/// The revision for which Helm reads the record of this name.
fn revision_of(record: &str, release: &str) -> Option<u64> {
    let digits = record.strip_prefix(&format!("sh.helm.release.v1.{release}.v"))?;
    digits.parse().ok().filter(|_| !digits.starts_with('0'))
}

/// `status` comes from Helm, so that no record can mean one thing here and another there.
fn check_objects(status: &Value, namespace: &str, release: &str) -> Result<()> {
    let refusal = |what: &str| {
        format!(
            "Helm's record names {what}. Review it with: {}",
            command!("helm -n", namespace, "get all", release, "--revision", status["version"])
        )
    };
    ensure!(status["name"] == release && status["namespace"] == namespace, refusal("another release"));

    // The pods of workloads are listed too.
    let kinds = status["info"]["resources"].as_object().into_iter().flatten();
    for (kind, objects) in kinds.filter(|(kind, _)| !kind.ends_with("(related)")) {
        for object in objects.as_array().context("helm status has printed no list of objects")? {
            let metadata = &object["metadata"];
            let annotations = &metadata["annotations"];
            let path: Vec<&str> =
                ["namespace", "name"].iter().filter_map(|key| metadata[*key].as_str()).collect();
            ensure!(
                annotations[RELEASE_NAME] == release && annotations[RELEASE_NAMESPACE] == namespace,
                refusal(&format!("the {kind} {}, which does not belong to the release", path.join("/")))
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_may_name_only_objects_of_its_release() {
        let owner = |namespace: &str, name: &str| json!({RELEASE_NAMESPACE: namespace, RELEASE_NAME: name});
        for (namespace, kind, annotations, want) in [
            ("shop", "v1/Secret", owner("shop", "web"), true),
            ("shop", "v1/Pod(related)", Value::Null, true),
            ("shop", "v1/Secret", Value::Null, false),
            ("shop", "v1/Secret", owner("bank", "web"), false),
            ("shop", "v1/Secret", owner("shop", "db"), false),
            ("bank", "v1/Secret", owner("shop", "web"), false),
        ] {
            let resources = json!({kind: [{"metadata": {"name": "a", "annotations": annotations}}]});
            let status = json!({"name": "web", "namespace": namespace, "info": {"resources": resources}});
            assert_eq!(check_objects(&status, "shop", "web").is_ok(), want, "{status}");
        }
    }

    #[test]
    fn no_record_passes_for_the_revision_of_another() {
        for (ending, want) in [("web.v12", Some(12)), ("web.v012", None), ("web.v0", None), ("db.v1", None)] {
            assert_eq!(revision_of(&format!("sh.helm.release.v1.{ending}"), "web"), want, "{ending}");
        }
    }
}

//! A `HelmChart` object, and what the controller remembers on it.

use anyhow::Result;
use client::Client;
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::definitions::{CHARTS, CONFIG_MAPS, Kind, SECRETS};
use crate::guard::UNREVIEWED;

/// That of k3s, so that either controller can finish what the other began.
const FINALIZER: &str = "wrangler.cattle.io/on-helm-chart-remove";
pub const UNMANAGED: &str = "helmcharts.helm.cattle.io/unmanaged";
/// The names of the claims that an upgrade may delete, separated by commas.
pub const DELETABLE_CLAIMS: &str = "isopod.io/allow-claim-deletion";
const MANAGED_BY: &str = "helmcharts.cattle.io/managed-by";
/// An annotation, because k3s' definition of the kind would drop further fields of the status.
const STATE: &str = "isopod.io/helm-state";
const TAKEN_OVER: &str = "It was taken over as it is";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    /// The digest of the inputs that are deployed. Empty after a failure.
    pub inputs: String,
    /// The digest of Helm's last record as the controller left it.
    pub record: String,
    /// The release's namespace.
    pub namespace: String,
    /// Helm was started, and its end was not seen.
    pub running: bool,
    /// The release is as another program left it, and may differ from `inputs`.
    pub adopted: bool,
}

pub struct Chart(pub DynamicObject);

impl Chart {
    /// The name of the object and of its release.
    pub fn name(&self) -> &str {
        self.0.metadata.name.as_deref().unwrap_or_default()
    }

    pub fn namespace(&self) -> &str {
        self.0.metadata.namespace.as_deref().unwrap_or_default()
    }

    pub fn target_namespace(&self) -> &str {
        self.0.data["spec"]["targetNamespace"]
            .as_str()
            .filter(|name| !name.is_empty())
            .unwrap_or(self.namespace())
    }

    pub fn stores_in_config_maps(&self) -> bool {
        self.0.data["spec"]["driver"] == "configmap"
    }

    /// The kind of Helm's records.
    pub fn record_kind(&self) -> Kind {
        if self.stores_in_config_maps() { CONFIG_MAPS } else { SECRETS }
    }

    pub fn is_deleted(&self) -> bool {
        self.0.metadata.deletion_timestamp.is_some()
    }

    pub fn has_other_controller(&self) -> bool {
        self.0.annotations().get(MANAGED_BY).is_some_and(|name| name != "helm-controller")
    }

    pub fn is_unmanaged(&self) -> bool {
        self.0.annotations().contains_key(UNMANAGED)
    }

    pub fn is_unreviewed(&self) -> bool {
        self.0.annotations().contains_key(UNREVIEWED)
    }

    /// For a chart without a [`State`]. Earlier definitions of k3s keep no status, so the finalizer counts too.
    pub fn was_run_by_k3s(&self) -> bool {
        self.0.data["status"]["jobName"].is_string() || self.has_finalizer()
    }

    pub fn deletable_claims(&self) -> Vec<&str> {
        let names = self.0.annotations().get(DELETABLE_CLAIMS);
        names.into_iter().flat_map(|names| names.split(',')).map(str::trim).collect()
    }

    pub fn has_finalizer(&self) -> bool {
        self.0.finalizers().iter().any(|name| name == FINALIZER)
    }

    /// `None` if the controller has never handled the release.
    pub fn state(&self) -> Option<State> {
        if let Some(text) = self.0.annotations().get(STATE) {
            return Some(serde_json::from_str(text).unwrap_or_default());
        }

        // `kubectl replace` drops annotations, but not the status.
        self.state_from_status()
            .filter(|_| self.ready_condition().is_some_and(|ready| ready["status"] == "True"))
    }

    /// A state with unknown inputs. `None` before the first report, and while the spec is the one that took the
    /// release over.
    pub fn state_from_status(&self) -> Option<State> {
        let ready = self.ready_condition()?;
        let message = ready["message"].as_str().unwrap_or_default();
        let adopted = ready["status"] != "True" || message.contains(TAKEN_OVER);
        (!message.contains(&self.adoption_remark())).then(|| State { adopted, ..State::default() })
    }

    fn ready_condition(&self) -> Option<&Value> {
        self.0.data["status"]["conditions"].as_array()?.iter().find(|condition| condition["type"] == "Ready")
    }

    /// For the status of a release that is as another program left it.
    pub fn adoption_remark(&self) -> String {
        format!("{TAKEN_OVER} (generation {})", self.0.metadata.generation.unwrap_or_default())
    }

    pub async fn set_state(&mut self, client: &Client, state: &State) -> Result<()> {
        let metadata = json!({"uid": self.0.uid(), "annotations": {STATE: serde_json::to_string(state)?}});
        // The spec stays as it was read, even if the user has changed it since.
        self.0.metadata = CHARTS.patch(client, &self.0, json!({"metadata": metadata})).await?.metadata;
        Ok(())
    }

    pub async fn set_finalizer(&mut self, client: &Client, is_wanted: bool) -> Result<()> {
        if self.has_finalizer() == is_wanted {
            return Ok(());
        }

        let others = self.0.finalizers().iter().map(String::as_str).filter(|name| *name != FINALIZER);
        let finalizers: Vec<&str> = others.chain(is_wanted.then_some(FINALIZER)).collect();
        let metadata = json!({"resourceVersion": self.0.resource_version(), "finalizers": finalizers});
        self.0.metadata = CHARTS.patch(client, &self.0, json!({"metadata": metadata})).await?.metadata;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_state_stays_readable() {
        let stored = r#"{"inputs":"a","record":"b","namespace":"shop","running":true}"#;
        let object = json!({"metadata": {"annotations": {"isopod.io/helm-state": stored}}});
        let want = State {
            inputs: "a".into(),
            record: "b".into(),
            namespace: "shop".into(),
            running: true,
            adopted: false,
        };
        assert_eq!(Chart(apimachinery::object::typed(&object).unwrap()).state(), Some(want));
    }
}

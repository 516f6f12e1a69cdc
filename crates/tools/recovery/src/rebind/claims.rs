//! Deletes claims and creates them again, because a claim's volume cannot be changed. Every step can be repeated.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::json;
use volume_copy::mounted::{HOLDER, RESTORING};

use super::{find_claim, patch_claim, patch_volume};
use crate::connection::Connection;
use crate::pods::stop_for_journal;
use crate::say;
use crate::typed::{Claim, Namespace, Pod};
use crate::volumes::claims_of;
use crate::wait::Wait;

/// The finalizer that keeps an old claim until the moment of its replacement. Otherwise a StatefulSet would create an
/// empty claim during an interruption, and start its pod on that claim.
const FINALIZER: &str = "isopod.io/new-volume";
/// For how long the creation of a new claim is retried. A quota counts the deleted claim for a moment longer.
const CREATION_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A claim that replaces an existing claim of the same name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewClaim {
    /// The UID of the old claim, which has to be deleted.
    pub replaces: String,
    pub claim: Claim,
}

/// Deletes the old claims, stops their pods, and creates the new `claims`. A pod without a controller is stopped only
/// if it is among `bare_pods`, which the caller creates again, or if it only holds the volume for a command.
pub fn replace(api: &Connection, claims: &[NewClaim], bare_pods: &[Pod]) -> Result<()> {
    // No pod is scheduled on a claim that is being deleted, so no successor follows the old volume to its node.
    let mut deleted = Vec::new();
    for new in claims {
        if new.begin_deletion(api)? {
            deleted.push(new.claim.key());
        }
    }

    let mut pods = if deleted.is_empty() { Vec::new() } else { api.list_all::<Pod>().wait()? };
    pods.retain(|pod| claims_of(pod).any(|used| deleted.contains(&used)));
    pods.retain(|pod| {
        let returns = pod.controller().is_some() || bare_pods.iter().any(|bare| bare.uid() == pod.uid());
        returns || pod.label(HOLDER).is_some()
    });
    stop_for_journal(api, &pods)?;

    for new in claims {
        let deadline = Instant::now() + CREATION_TIMEOUT;
        while let Err(error) = new.create(api) {
            if Instant::now() > deadline {
                return Err(error).with_context(|| format!("cannot create the claim {} again", new.label()));
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }
    Ok(())
}

impl NewClaim {
    fn label(&self) -> String {
        format!("{}/{}", self.claim.namespace(), self.claim.name())
    }

    /// Sets the old claim's volume to `Retain`, and requests the deletion of the claim, which a finalizer delays.
    /// Returns false if the old claim is gone already.
    fn begin_deletion(&self, api: &Connection) -> Result<bool> {
        let found = find_claim(api, self.claim.key())?;
        let Some(old) = found.filter(|live| live.uid() == self.replaces) else { return Ok(false) };

        let volume = old.volume_name();
        patch_volume(api, volume, json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}))?;
        say!("the former volume of {} stays until you delete the PersistentVolume {volume}", self.label());

        let mut finalizers = old.metadata.finalizers.clone().unwrap_or_default();
        if !old.is_terminating() && !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
            finalizers.push(FINALIZER.into());
            self.set_finalizers(api, &old, &finalizers)?;
        }
        api.delete_named::<Claim>(Some(self.claim.namespace()), self.claim.name()).wait()?;
        Ok(true)
    }

    /// Lets the deletion of the old claim finish, and creates the new claim unless its namespace is gone or going.
    fn create(&self, api: &Connection) -> Result<()> {
        let scope = api.find_object::<Namespace>(None, self.claim.namespace()).wait()?;

        if let Some(live) = find_claim(api, self.claim.key())? {
            // A StatefulSet may have been quicker to create the new claim.
            if live.uid() != self.replaces {
                return patch_claim(
                    api,
                    self.claim.key(),
                    json!({"metadata": {"annotations": {RESTORING: "true"}}}),
                )
                .map(drop);
            }

            // The usual finalizer would also wait for pods that have ended.
            let mut others = live.metadata.finalizers.clone().unwrap_or_default();
            others.retain(|finalizer| finalizer != FINALIZER && finalizer != "kubernetes.io/pvc-protection");
            self.set_finalizers(api, &live, &others)?;
            ensure!(others.is_empty(), "its deletion waits for the finalizers {}", others.join(", "));
        }

        if scope.is_some_and(|scope| !scope.is_terminating()) {
            api.create_object(&self.claim).wait()?;
        }
        Ok(())
    }

    fn set_finalizers(&self, api: &Connection, live: &Claim, finalizers: &[String]) -> Result<()> {
        let metadata = json!({"resourceVersion": live.metadata.resource_version, "finalizers": finalizers});
        patch_claim(api, self.claim.key(), json!({"metadata": metadata})).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use serde_json::Value;

    use super::*;
    use crate::testing::{typed, with_api};

    #[derive(Clone, Default)]
    struct Cluster {
        claim: Option<Value>,
        pod: Option<Value>,
        is_retained: bool,
        is_deleting: bool,
    }

    impl Cluster {
        fn has_own_finalizer(&self) -> bool {
            self.claim.as_ref().is_some_and(|claim| claim["metadata"]["finalizers"][1] == FINALIZER)
        }

        fn answer(&mut self, method: &str, path: &str, body: Value) -> Result<Value, u16> {
            let last = path.split('?').next().unwrap().rsplit('/').next().unwrap();
            match (method, last) {
                ("GET", "shop") => {}
                ("GET", "pods") => {
                    return Ok(
                        json!({"apiVersion": "v1", "kind": "PodList", "metadata": {}, "items": Vec::from_iter(&self.pod)}),
                    );
                }
                ("GET", "app") => return self.pod.clone().ok_or(404),
                ("GET", "data") => return self.claim.clone().ok_or(404),
                ("PATCH", "lost") => self.is_retained = true,
                ("DELETE", "data") if self.is_retained && self.has_own_finalizer() => self.is_deleting = true,
                ("DELETE", "app") if self.is_deleting => self.pod = None,
                ("PATCH", "data") if body["metadata"]["finalizers"] == json!([]) && self.pod.is_none() => {
                    self.claim = None
                }
                ("PATCH", "data") => {
                    for (key, value) in body["metadata"].as_object().unwrap() {
                        self.claim.as_mut().unwrap()["metadata"][key] = value.clone();
                    }
                }
                ("POST", "persistentvolumeclaims") if self.claim.is_none() => self.claim = Some(body),
                _ => panic!("{method} {path} comes at the wrong time"),
            }
            Ok(json!({}))
        }
    }

    fn new_claim() -> Value {
        json!({"metadata": {"namespace": "shop", "name": "data", "annotations": {RESTORING: "true"}}})
    }

    /// Returns the cluster as it was after each request.
    fn replace_in(mut cluster: Cluster) -> Vec<Cluster> {
        let states = Arc::new(Mutex::new(Vec::new()));
        let seen = states.clone();
        let answer = move |method: &str, path: &str, body: Value| {
            let answer = cluster.answer(method, path, body);
            seen.lock().push(cluster.clone());
            answer
        };

        let claims = [NewClaim { replaces: "old".into(), claim: typed(new_claim()) }];
        with_api(answer, |api| replace(api, &claims, &[])).unwrap();
        states.lock().clone()
    }

    #[test]
    fn a_replacement_can_be_resumed_after_any_request() {
        let pod = json!({"metadata": {"namespace": "shop", "name": "app", "ownerReferences": [{"controller": true}]},
            "spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]}});
        let claim = json!({"metadata": {"uid": "old", "finalizers": ["kubernetes.io/pvc-protection"]}, "spec": {"volumeName": "lost"}});

        let states = replace_in(Cluster { claim: Some(claim), pod: Some(pod), ..Cluster::default() });
        assert!(states.iter().any(|state| state.claim.is_none()));
        for interrupted in states {
            assert_eq!(replace_in(interrupted).pop().unwrap().claim, Some(new_claim()));
        }
    }

    #[test]
    fn a_claim_that_a_statefulset_has_created_first_stays_and_is_held() {
        let cluster = Cluster { claim: Some(json!({"metadata": {"uid": "new"}})), ..Cluster::default() };
        let claim = replace_in(cluster).pop().unwrap().claim.unwrap();
        assert_eq!(claim["metadata"], json!({"uid": "new", "annotations": {RESTORING: "true"}}));
    }
}

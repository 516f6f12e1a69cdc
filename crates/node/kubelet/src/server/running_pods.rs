//! `/runningpods`: what the runtime runs, whatever the pods' specs say.

use serde_json::{Value, json};

use crate::model::pods::Pods;

pub fn list(pods: &Pods) -> Value {
    let mut items = Vec::new();
    for pod in pods.list() {
        let observed = pod.observed();
        let containers: Vec<Value> =
            observed.running().map(|i| json!({"name": i.name, "image": i.image})).collect();
        if observed.current().is_some() || !containers.is_empty() {
            let metadata = json!({"name": pod.name, "namespace": pod.namespace, "uid": pod.uid});
            items.push(json!({"metadata": metadata, "spec": {"containers": containers}, "status": {}}));
        }
    }
    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use apimachinery::object::Encoded;
    use cri::api::ContainerState::{Exited, Running};

    use super::*;
    use crate::model::observed::{Instance, Observed};
    use crate::model::pods::PodHandle;

    #[test]
    fn only_pods_and_containers_that_run_are_listed() {
        let pods = Pods::default();
        for (uid, states) in [("ended", [Exited, Exited]), ("runs", [Exited, Running])] {
            let pod =
                Encoded::new(json!({"metadata": {"uid": uid}}).to_string().into(), 1, |_| vec![]).unwrap();
            let handle = Arc::new(PodHandle::new(Arc::new(pod), false));
            let instances = states.map(|state| Arc::new(Instance { state, ..Instance::default() })).into();
            handle.set_observed(Arc::new(Observed { instances, ..Observed::default() }));
            pods.insert(handle);
        }
        let items = list(&pods)["items"].take();
        let [only] = &items.as_array().unwrap()[..] else { panic!("{items}") };
        assert_eq!(
            (&only["metadata"]["uid"], only["spec"]["containers"].as_array().unwrap().len()),
            (&json!("runs"), 1)
        );
    }
}

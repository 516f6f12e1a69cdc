//! Which processes the kernel kills first when memory runs out: those with the highest `oom_score_adj`.

use std::path::Path;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};

use crate::model::quantity;
use crate::model::spec::{self, Qos};

/// The default for the kubelet's own process: it outlives every container.
pub const KUBELET: i32 = -999;
const GUARANTEED: i64 = -997;
const BEST_EFFORT: i64 = 1000;

/// Sets the score of this process. The containerd that it starts inherits it; containers get their own.
pub fn set_own(score: i32) {
    if let Err(error) = write_score(Path::new("/proc/self/oom_score_adj"), score) {
        tracing::warn!(
            score,
            %error,
            "failed to apply oomScoreAdj; the kernel may kill this process before pods"
        );
    }
}

/// Fails only for a score other than the default. Lowering it takes CAP_SYS_RESOURCE, which a node in a container may
/// lack, and its user would be told at every start about a setting that they never made.
fn write_score(file: &Path, score: i32) -> std::io::Result<()> {
    match std::fs::write(file, score.to_string()) {
        Err(error) if score == KUBELET => {
            tracing::debug!(%error, "the default oomScoreAdj is not applied");
            Ok(())
        }
        written => written,
    }
}

/// `capacity` is the machine's memory, in bytes.
pub fn adjustment(pod: &Pod, container: &Container, capacity: i64) -> i64 {
    if spec::spec(pod).priority_class_name.as_deref() == Some("system-node-critical") {
        return GUARANTEED;
    }
    match spec::qos(pod) {
        Qos::Guaranteed => GUARANTEED,
        Qos::BestEffort => BEST_EFFORT,
        Qos::Burstable => {
            let share = request(pod, container).saturating_mul(1000) / capacity.max(1);
            // Between the other classes, even against a Guaranteed container that has all the memory.
            (1000 - share).clamp(1000 + GUARANTEED, BEST_EFFORT - 1)
        }
    }
}

/// The memory that protects a container.
fn request(pod: &Pod, container: &Container) -> i64 {
    let memory = |of: &Option<ResourceRequirements>| {
        quantity::of(of.as_ref().and_then(|r| r.requests.as_ref()), "memory").unwrap_or(0)
    };
    let (main, init) = (&spec::spec(pod).containers, spec::init_containers(pod));
    // A sidecar must not die before the containers that need it.
    let least_main = main.iter().map(|c| memory(&c.resources)).min().filter(|_| spec::is_sidecar(container));
    // What the pod requests beyond its containers is shared among them.
    let of_containers = super::alignment::peak(pod, |c| memory(&c.resources) as u64) as i64;
    let rest = (memory(&spec::spec(pod).resources) - of_containers).max(0);
    memory(&container.resources).max(least_main.unwrap_or(0)) + rest / (main.len() + init.len()).max(1) as i64
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_refused_score_is_reported_only_if_it_is_not_the_default() {
        let directory = tempfile::tempdir().unwrap();
        let (file, unwritable) = (directory.path().join("score"), directory.path());
        write_score(&file, KUBELET).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "-999");
        assert!(write_score(unwritable, KUBELET).is_ok());
        assert!(write_score(unwritable, -500).is_err());
    }

    #[test]
    fn requests_and_the_node_critical_class_protect_a_container() {
        let asks =
            |name: &str, memory: &str| json!({"name": name, "resources": {"requests": {"memory": memory}}});
        let sidecar = json!({"name": "c", "restartPolicy": "Always"});
        for (spec, want) in [
            (json!({"containers": [asks("c", "100")]}), 900),
            (json!({"containers": [asks("c", "1000")]}), 3),
            (json!({"containers": [{"name": "c"}], "priorityClassName": "system-node-critical"}), -997),
            (
                json!({"containers": [{"name": "c"}], "priorityClassName": "system-cluster-critical", "priority": 2000000000}),
                1000,
            ),
            (json!({"initContainers": [sidecar], "containers": [asks("a", "300"), asks("b", "200")]}), 800),
            (json!({"initContainers": [{"name": "c"}], "containers": [asks("a", "300")]}), 999),
            (
                json!({"containers": [{"name": "c"}, asks("a", "100")], "resources": {"requests": {"memory": "500"}}}),
                800,
            ),
        ] {
            let pod: Pod = apimachinery::object::typed(&json!({"spec": spec})).unwrap();
            assert_eq!(adjustment(&pod, &spec::find(&pod, "c").unwrap().1, 1000), want, "{spec}");
        }
    }
}

//! A sandbox keeps the OCI runtime that it was created with. This deals with one that fails its containers.

use k8s_openapi::api::core::v1::{Container, Pod};

use super::operations::PodContext;
use crate::model::observed::Observed;
use crate::model::spec;

impl PodContext {
    /// Marks the sandboxes in which the pod cannot go on as not ready, so that they are replaced.
    pub(super) async fn mark_unusable_sandboxes(&self, observed: &mut Observed) {
        let has_lost_runtime = self.has_lost_runtime(observed).await;
        let is_used_up = super::options::needs_fresh_network(&self.pod, observed);
        for sandbox in &mut observed.sandboxes {
            // Without an address, its network was torn down or never set up.
            let has_network = spec::host_network(&self.pod) || !sandbox.ips.is_empty();
            sandbox.ready &= has_network && !has_lost_runtime && !is_used_up;
        }
    }

    /// Whether a container fails to start, and a new sandbox would get another OCI runtime.
    async fn has_lost_runtime(&self, observed: &Observed) -> bool {
        let containerd = &self.deps.config.containerd;
        let failing = observed.current().filter(|sandbox| fails_to_start(&self.pod, observed, &sandbox.id));
        let Some(used) = failing.and_then(|sandbox| containerd.runtime_of(&sandbox.id)) else { return false };
        let Ok(handler) = Box::pin(self.runtime_handler()).await else { return false };

        let Some(next) = containerd.started_program(&handler).filter(|next| *next != used) else {
            return false;
        };
        tracing::info!(
            used,
            next,
            "a container fails to start on the pod's OCI runtime; replacing the sandbox"
        );
        true
    }
}

/// Only a container that would run again in a new sandbox is worth stopping the others for.
fn fails_to_start(pod: &Pod, observed: &Observed, sandbox: &str) -> bool {
    let has_failed = |container: &Container| {
        observed.newest(&container.name).is_some_and(|run| {
            run.sandbox == sandbox && run.reason == "StartError" && run.is_restarted(pod, container)
        })
    };
    !spec::never_restarts(pod)
        && spec::init_containers(pod).iter().chain(&spec::spec(pod).containers).any(has_failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::observed::Instance;

    #[test]
    fn only_a_failed_start_that_will_be_repeated_counts_against_a_sandbox() {
        for (policy, name, sandbox, reason, counts) in [
            ("Always", "app", "current", "StartError", true),
            ("Always", "app", "current", "Error", false),
            ("Always", "app", "earlier", "StartError", false),
            ("Always", "debugger", "current", "StartError", false),
            ("Never", "app", "current", "StartError", false),
        ] {
            let pod = serde_json::json!({"spec": {"restartPolicy": policy, "containers": [{"name": "app"}]}});
            let pod = apimachinery::object::typed(&pod).unwrap();
            let run = Instance {
                name: name.into(),
                sandbox: sandbox.into(),
                reason: reason.into(),
                ..Instance::default()
            };

            let observed = Observed { instances: vec![run.into()], ..Observed::default() };
            assert_eq!(
                fails_to_start(&pod, &observed, "current"),
                counts,
                "{policy} {name} {sandbox} {reason}"
            );
        }
    }
}

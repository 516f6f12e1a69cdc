//! Gang scheduling of Jobs: each gets a Workload and a PodGroup, so that either all of its pods are scheduled or
//! none.

use std::fmt::Debug;

use client::{EventRecorder, Informer, reference};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::{Pod, PodSchedulingGroup};
use k8s_openapi::api::scheduling::v1beta1::{
    GangSchedulingPolicy, PodGroup, PodGroupSchedulingPolicy, PodGroupSpec, PodGroupTemplate,
    TypedLocalObjectReference, Workload, WorkloadReference, WorkloadSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::PostParams;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::plan;
use crate::Context;
use crate::support::errors::ApiError;
use crate::support::ownership::Owner;

const GATE: &str = "WorkloadWithJob";

pub(super) struct Gangs {
    ctx: Context,
    workloads: Informer<Workload>,
    groups: Informer<PodGroup>,
    recorder: EventRecorder,
}

/// Whether all of the job's pods run at the same time and their scheduling is not configured otherwise.
fn is_gang(spec: &JobSpec) -> bool {
    let pods = spec.parallelism.unwrap_or(1);
    let grouped = spec.template.spec.as_ref().is_some_and(|pod| pod.scheduling_group.is_some());
    pods > 1 && plan::is_indexed(spec) && spec.completions == Some(pods) && !grouped
}

/// Whether the job never had a pod. One that began without a group continues without.
fn is_new(status: &JobStatus) -> bool {
    status.start_time.is_none()
        && status.succeeded.unwrap_or(0) == 0
        && status.failed.unwrap_or(0) == 0
        && !status.conditions.iter().flatten().any(|c| c.type_ == "Suspended")
}

fn is_of_job(workload: &Workload, job: &str) -> bool {
    let reference = workload.spec.controller_ref.as_ref();
    reference.is_some_and(|r| r.api_group.as_deref() == Some("batch") && r.kind == "Job" && r.name == job)
}

fn is_of_workload(group: &PodGroup, workload: &str) -> bool {
    group.spec.workload_ref.as_ref().is_some_and(|r| r.workload_name == workload)
}

fn workload_of(owner: &Owner, pods: i32) -> Workload {
    // Another job of the same name gets another workload.
    let unique = owner.uid.split('-').next().unwrap_or_default();
    Workload {
        metadata: ObjectMeta {
            name: Some(format!("{}-{unique}", owner.name)),
            namespace: Some(owner.namespace.clone()),
            owner_references: Some(vec![owner.reference()]),
            ..ObjectMeta::default()
        },
        spec: WorkloadSpec {
            controller_ref: Some(TypedLocalObjectReference {
                api_group: Some("batch".to_owned()),
                kind: "Job".to_owned(),
                name: owner.name.clone(),
            }),
            pod_group_templates: Some(vec![PodGroupTemplate {
                name: "pods".to_owned(),
                scheduling_policy: PodGroupSchedulingPolicy {
                    gang: Some(GangSchedulingPolicy { min_count: pods }),
                    ..PodGroupSchedulingPolicy::default()
                },
                ..PodGroupTemplate::default()
            }]),
            ..WorkloadSpec::default()
        },
    }
}

/// The group has the name of its workload.
fn group_of(owner: &Owner, workload: &Workload) -> PodGroup {
    let name = workload.metadata.name.clone().unwrap_or_default();
    let template = workload.spec.pod_group_templates.iter().flatten().next().cloned().unwrap_or_default();
    let of_workload = OwnerReference {
        api_version: "scheduling.k8s.io/v1beta1".to_owned(),
        kind: "Workload".to_owned(),
        name: name.clone(),
        uid: workload.metadata.uid.clone().unwrap_or_default(),
        ..OwnerReference::default()
    };
    PodGroup {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            namespace: Some(owner.namespace.clone()),
            owner_references: Some(vec![owner.reference(), of_workload]),
            ..ObjectMeta::default()
        },
        spec: PodGroupSpec {
            workload_ref: Some(WorkloadReference { workload_name: name, template_name: template.name }),
            scheduling_policy: template.scheduling_policy,
            ..PodGroupSpec::default()
        },
        status: None,
    }
}

fn is_controlled_by(meta: &ObjectMeta, owner: &Owner) -> bool {
    meta.owner_references.iter().flatten().any(|o| o.controller == Some(true) && o.uid == owner.uid)
}

impl Gangs {
    /// `None` if gang scheduling of jobs is disabled.
    pub(super) async fn start(ctx: &Context) -> Option<Gangs> {
        if !ctx.config.feature_gates.is_on(GATE) || !ctx.client.serves::<PodGroup>().await {
            return None;
        }
        let (workloads, groups) = (ctx.client.informer(), ctx.client.informer());
        workloads.synced().await;
        groups.synced().await;
        Some(Gangs {
            ctx: ctx.clone(),
            workloads,
            groups,
            recorder: ctx.client.recorder("job-controller", ""),
        })
    }

    /// Assigns the job's future pods to its group, which is created before there are any `pods`.
    pub(super) async fn assign(&self, job: &mut Job, owner: &Owner, pods: &[Pod]) -> kube::Result<()> {
        let of_pod = |pod: &Pod| pod.spec.as_ref()?.scheduling_group.as_ref()?.pod_group_name.clone();
        let group = match pods.iter().find_map(of_pod) {
            Some(name) => Some(name),
            None => {
                let new = pods.is_empty() && job.status.as_ref().is_none_or(is_new);
                self.group(job, owner, new).await?
            }
        };
        if let Some(pod) =
            job.spec.as_mut().and_then(|spec| spec.template.spec.as_mut()).filter(|_| group.is_some())
        {
            pod.scheduling_group = Some(PodSchedulingGroup { pod_group_name: group });
        }
        Ok(())
    }

    /// The name of the job's group; `None` where its pods are scheduled one by one.
    async fn group(&self, job: &Job, owner: &Owner, new: bool) -> kube::Result<Option<String>> {
        let Some(spec) = job.spec.as_ref().filter(|spec| is_gang(spec)) else { return Ok(None) };
        let mut workloads = self.workloads.list_typed(Some(&owner.namespace));
        workloads.retain(|workload| is_of_job(workload, &owner.name));
        let workload = match &workloads[..] {
            [] if new => {
                let made = self.create(workload_of(owner, spec.parallelism.unwrap_or(1))).await?;
                let name = made.metadata.name.as_deref().unwrap_or_default();
                let message = format!("Created Workload {name} for Job {}", owner.name);
                self.recorder.normal(&reference(job), "WorkloadCreated", message);
                made
            }
            [workload] => workload.clone(),
            _ => return Ok(None),
        };
        if workload.spec.pod_group_templates.as_ref().map(Vec::len) != Some(1)
            || !is_controlled_by(&workload.metadata, owner)
        {
            return Ok(None);
        }
        let mut groups = self.groups.list_typed(Some(&owner.namespace));
        groups.retain(|group| is_of_workload(group, workload.metadata.name.as_deref().unwrap_or_default()));
        let group = match &groups[..] {
            [] => self.create(group_of(owner, &workload)).await?,
            [group] => group.clone(),
            _ => return Ok(None),
        };
        Ok(group.metadata.name.clone().filter(|_| is_controlled_by(&group.metadata, owner)))
    }

    /// Creates an object; it may already exist if the informer cache is stale.
    async fn create<K>(&self, object: K) -> kube::Result<K>
    where
        K: kube::Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + Debug
            + Serialize
            + DeserializeOwned,
    {
        let meta = object.meta();
        let (namespace, name) = (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref());
        let api = self.ctx.client.namespaced::<K>(namespace);
        match api.create(&PostParams::default(), &object).await {
            Err(error) if error.is_already_exists() => api.get(name.unwrap_or_default()).await,
            made => made,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_fully_parallel_jobs_are_gang_scheduled() {
        let plain = json!({"parallelism": 3, "completions": 3, "completionMode": "Indexed", "template": {}});
        for (member, value, want) in [
            ("parallelism", json!(3), true),
            ("parallelism", json!(2), false),
            ("completions", Value::Null, false),
            ("completionMode", json!("NonIndexed"), false),
            (
                "template",
                json!({"spec": {"containers": [], "schedulingGroup": {"podGroupName": "a"}}}),
                false,
            ),
        ] {
            let mut spec = plain.clone();
            spec[member] = value;
            assert_eq!(is_gang(&apimachinery::object::typed(&spec).unwrap()), want, "{spec}");
        }
        let single = json!({"parallelism": 1, "completions": 1, "completionMode": "Indexed", "template": {}});
        assert!(!is_gang(&apimachinery::object::typed(&single).unwrap()));
    }

    #[test]
    fn workload_and_group_reference_their_job() {
        let job: Job =
            apimachinery::object::typed(&json!({"metadata": {"name": "a", "namespace": "n", "uid": "1-2"}}))
                .unwrap();
        let owner = Owner::of(&job);
        let workload = workload_of(&owner, 4);
        let group = group_of(&owner, &workload);
        assert!(is_of_job(&workload, "a") && !is_of_job(&workload, "b"));
        assert!(is_of_workload(&group, "a-1") && is_controlled_by(&group.metadata, &owner));
        assert_eq!(group.spec.scheduling_policy.gang.map(|gang| gang.min_count), Some(4));
    }
}

//! Decides which saved objects belong to an application, and which of its missing objects a restore creates. Pure.

use std::collections::BTreeSet;

use apimachinery::selector::LabelSelector;
use application::compose::LAST_COMMAND;
use application::{Application, DeployerKind, ObjectRef};
use recovery::helm;
use recovery::object::{
    CLAIM, CONFIG_MAP, Id, JOB, NAMESPACE, SECRET, annotation, is_custom, kind, name, namespace, owners, uid,
};
use recovery::projects::forgotten_settings;
use recovery::typed::Namespace;
use serde_json::Value;

const ACCOUNT: (&str, &str) = ("", "ServiceAccount");
const NETWORK_POLICY: (&str, &str) = ("networking.k8s.io", "NetworkPolicy");

/// The objects of the `application` among the `saved` objects of its namespace, with the Namespace itself.
pub fn objects_of(application: &Application, saved: &[Value]) -> Vec<Value> {
    let (mut own, mut others): (Vec<&Value>, Vec<&Value>) =
        saved.iter().partition(|object| is_part(application, object));

    loop {
        let is_attached = |object: &mut &Value| own.iter().any(|part| is_attached(object, part, saved));
        let attached: Vec<&Value> = others.extract_if(.., is_attached).collect();
        if attached.is_empty() {
            return own.into_iter().cloned().collect();
        }
        own.extend(attached);
    }
}

/// Whether the object governs every pod of its namespace, as a quota does. Such an object is restored with a deleted
/// namespace, and so with any of the applications in that namespace.
pub fn is_rule_of_namespace(object: &Value) -> bool {
    match kind(object) {
        ("", "LimitRange" | "ResourceQuota") => true,
        ACCOUNT => name(object) == "default",
        NETWORK_POLICY => pod_selector(object).is_some_and(|selector| selector.is_everything()),
        _ => false,
    }
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn reference(object: &Value) -> ObjectRef {
    ObjectRef::new(kind(object).1, namespace(object), name(object))
}

fn pod_selector(object: &Value) -> Option<LabelSelector> {
    let field = match kind(object) {
        NETWORK_POLICY => "podSelector",
        ("policy", "PodDisruptionBudget") => "selector",
        _ => return None,
    };
    LabelSelector::from_value(&object["spec"][field]).ok()
}

/// Whether the object belongs to the application directly, according to the application's model or its workloads. The
/// Namespace always counts.
fn is_part(application: &Application, object: &Value) -> bool {
    let metadata = apimachinery::object::typed(&object["metadata"]);
    let is_included = metadata.is_ok_and(|metadata| application.includes(kind(object).1, &metadata));
    let is_deployer = application.deployer.as_ref().is_some_and(|deployer| {
        deployer.resource_kind().is_some_and(|(_, wanted)| wanted == kind(object).1)
            && deployer.namespace.as_deref() == Some(namespace(object))
            && deployer.name.as_deref() == Some(name(object))
    });

    // A controller such as Flux may run Helm, whose records then lack the controller's marks.
    let is_record = helm::is_record(object)
        && application.workloads.iter().any(|workload| {
            let release = recovery::typed::annotation(&workload.metadata, "meta.helm.sh/release-name");
            release.is_some() && release == object["metadata"]["labels"]["name"].as_str()
        });

    let selects_pods =
        pod_selector(object).filter(|selector| !selector.is_everything()).is_some_and(|selector| {
            let mut pods =
                application.workloads.iter().filter_map(|workload| workload.template.metadata.as_ref());
            pods.any(|pod| selector.matches_with(|key| recovery::typed::label(pod, key)))
        });

    kind(object) == NAMESPACE
        || is_included
        || is_deployer
        || is_record
        || selects_pods
        || is_named_by_workloads(application, object)
}

/// Whether the application's workloads name this Secret, ConfigMap, claim or service account.
fn is_named_by_workloads(application: &Application, object: &Value) -> bool {
    let mut workloads = application.workloads.iter();
    match kind(object) {
        SECRET | CONFIG_MAP => application.parts.contains(&reference(object)),
        // A StatefulSet without pods names no claims, but would use them.
        CLAIM => {
            let stem = name(object).trim_end_matches(|letter: char| letter.is_ascii_digit());
            application.parts.contains(&reference(object))
                || workloads.any(|workload| {
                    let is_template =
                        |template: &String| stem == format!("{template}-{}-", workload.object.name);
                    workload.pods.is_empty() && workload.claim_templates.iter().any(is_template)
                })
        }
        ACCOUNT if name(object) != "default" => workloads.any(|workload| {
            let spec = workload.template.spec.as_ref();
            spec.and_then(|spec| spec.service_account_name.as_deref()) == Some(name(object))
        }),
        _ => false,
    }
}

/// Whether `object` belongs to an application because its object `part` does: `part` needs or owns `object`, or is
/// generated from it.
fn is_attached(object: &Value, part: &Value, saved: &[Value]) -> bool {
    let is_owner_of =
        |owner: &Value, owned: &Value| owners(owned).iter().any(|named| named["uid"] == uid(owner));
    let points_to =
        |target: &Value, wanted: &Value| target["kind"] == wanted["kind"] && target["name"] == name(wanted);
    if kind(part) == NAMESPACE {
        return false;
    }

    let is_needed = match (kind(part).1, kind(object).1) {
        ("Ingress", "Secret") => list(&part["spec"]["tls"]).any(|tls| tls["secretName"] == name(object)),
        ("ServiceAccount", "Secret") => {
            list(&part["imagePullSecrets"]).any(|pull| pull["name"] == name(object))
        }
        ("ServiceAccount", "RoleBinding") => {
            list(&object["subjects"]).any(|subject| points_to(subject, part))
        }
        ("RoleBinding", "Role") => points_to(&part["roleRef"], object),
        (_, "HorizontalPodAutoscaler") => points_to(&object["spec"]["scaleTargetRef"], part),
        _ => false,
    };
    // A SealedSecret makes only its Secret, whereas a database's resource also makes another application.
    let is_only_source = is_custom(object)
        && is_owner_of(object, part)
        && saved.iter().filter(|other| is_owner_of(object, other)).all(recovery::values::has_values);

    is_needed || is_only_source || is_owner_of(part, object)
}

/// An application as it exists in the cluster now.
pub struct Present<'a> {
    pub application: &'a Application,
    /// The application's live Namespace, and the Secrets and ConfigMaps in that namespace.
    pub objects: &'a [Value],
}

impl Present<'_> {
    /// Whether the application may have been deployed again since the backup, so that its deployer (such as Helm or
    /// Compose) may have removed objects. `saved` is the application in the backup, and `own` are its saved objects.
    fn is_deployed_again(&self, saved: &Application, own: &[Value]) -> bool {
        let Some(deployer) = &self.application.deployer else { return saved.deployer.is_some() };
        if saved.deployer.is_none() {
            return true;
        }

        match deployer.kind {
            DeployerKind::Compose => has_later_compose_command(own, self.objects),
            DeployerKind::Helm | DeployerKind::HelmChart | DeployerKind::FluxHelmRelease => {
                !helm::omit_installed_releases(&mut own.to_vec(), self.objects).is_empty()
            }
            // These deploy at any time, and leave no record of it.
            _ => !self.application.workloads.is_empty(),
        }
    }
}

/// Whether `compose up` or `compose down` has run since the backup, by an annotation of the Namespace among the `saved`
/// and the `live` objects. After `down --volumes`, this is false, because the project then counts as deleted.
fn has_later_compose_command(saved: &[Value], live: &[Value]) -> bool {
    let [Some(saved), Some(live)] =
        [saved, live].map(|objects| objects.iter().find(|object| kind(object) == NAMESPACE))
    else {
        return false;
    };

    let is_forgotten = match (Namespace::of(saved), Namespace::of(live)) {
        (Ok(Some(saved)), Ok(Some(live))) => forgotten_settings(&saved, &live).is_some(),
        _ => false,
    };
    !is_forgotten && annotation(saved, LAST_COMMAND) != annotation(live, LAST_COMMAND)
}

/// The saved objects of an application that the cluster lacks.
#[derive(Default)]
pub struct Missing {
    /// The missing objects that the restore creates.
    pub returning: Vec<Value>,
    /// The missing objects that stay deleted, because a later deployment may have removed them on purpose.
    pub removed: Vec<Id>,
}

/// Decides which missing objects of the `saved` application the restore creates. `own` are the application's saved
/// objects, and they are missing unless they are in `existing`. `present` is `None` if the application was deleted.
///
/// A deleted application gets all its objects. An application that has been deployed again gets only the objects that
/// its workloads name. Plain manifests have no deployer that removes anything, so they get everything except the
/// Secrets, ConfigMaps and claims that their workloads have stopped naming.
pub fn find_missing(
    saved: &Application,
    own: &[Value],
    existing: &BTreeSet<Id>,
    present: Option<&Present<'_>>,
) -> Missing {
    let absent = own.iter().filter(|object| !existing.contains(&Id::of(object)));
    let Some(present) = present else {
        return Missing { returning: absent.cloned().collect(), removed: Vec::new() };
    };

    let live = present.application;
    let is_deployed_again = present.is_deployed_again(saved, own);
    let is_required = |object: &Value| {
        is_named_by_workloads(live, object) || live.workloads.is_empty() && kind(object) == CLAIM
    };
    let is_removed = |object: &&Value| {
        let was_named = live.deployer.is_none() && is_named_by_workloads(saved, object);
        !is_required(object) && (is_deployed_again || was_named)
    };
    let (removed, mut returning): (Vec<&Value>, Vec<&Value>) = absent.partition(is_removed);

    // Jobs and old revisions expire, and an owner that exists makes what it needs.
    returning.retain(|object| kind(object) != JOB || live.workloads.is_empty());
    loop {
        let is_returning = |object: &Value| returning.iter().any(|other| uid(other) == uid(object));
        let staying: Vec<&str> = own.iter().filter(|object| !is_returning(object)).map(uid).collect();
        let count = returning.len();
        returning.retain(|object| {
            is_required(object)
                || !owners(object).iter().any(|owner| staying.iter().any(|uid| owner["uid"] == *uid))
        });
        if returning.len() == count {
            break;
        }
    }

    let is_notable =
        |object: &&Value| owners(object).is_empty() && !helm::is_record(object) && kind(object) != JOB;
    Missing {
        returning: returning.into_iter().cloned().collect(),
        removed: removed.into_iter().filter(is_notable).map(Id::of).collect(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(api_version: &str, kind: &str, name: &str, fields: Value) -> Value {
        let mut object = fields;
        object["apiVersion"] = api_version.into();
        object["kind"] = kind.into();
        object["metadata"]["namespace"] = "home".into();
        object["metadata"]["name"] = name.into();
        object["metadata"]["uid"] = format!("{kind}-{name}").into();
        object
    }

    /// A Deployment with an old revision, a Service and a claim. It reads the Secret `secret`.
    fn site(name: &str, secret: &str) -> Vec<Value> {
        let pod = json!({"metadata": {"labels": {"app": name}}, "spec": {"serviceAccountName": name,
            "containers": [{"name": "web", "envFrom": [{"secretRef": {"name": secret}}]}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]}});
        let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": name, "uid": format!("Deployment-{name}")});
        vec![
            object("apps/v1", "Deployment", name, json!({"spec": {"selector": {}, "template": pod}})),
            object("apps/v1", "ReplicaSet", name, json!({"metadata": {"ownerReferences": [owner]}})),
            object("v1", "Service", name, json!({"spec": {"selector": {"app": name}}})),
            object("v1", "PersistentVolumeClaim", name, json!({})),
            object("v1", "Secret", secret, json!({})),
        ]
    }

    /// The objects as those of the Helm release `blog`, with the records of so many revisions.
    fn release(mut objects: Vec<Value>, revisions: usize) -> Vec<Value> {
        for object in &mut objects {
            object["metadata"]["annotations"] = json!({"meta.helm.sh/release-name": "blog"});
        }
        let record =
            json!({"type": "helm.sh/release.v1", "metadata": {"labels": {"owner": "helm", "name": "blog"}}});
        objects.extend(
            (1..=revisions).map(|number| object("v1", "Secret", &format!("v{number}"), record.clone())),
        );
        objects
    }

    /// The objects as those of the Compose project `home`, whose last command was this one.
    fn project(mut objects: Vec<Value>, command: &str) -> Vec<Value> {
        for object in &mut objects {
            object["metadata"]["labels"] = json!({pod_options::GROUP_LABEL: "home"});
        }
        let annotations =
            json!({LAST_COMMAND: command, application::compose::SETTINGS: r#"{"directory": "/home"}"#});
        objects.push(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "home", "annotations": annotations}}));
        objects
    }

    fn without(mut objects: Vec<Value>, deleted: &str) -> Vec<Value> {
        objects.retain(|object| !deleted.split(' ').any(|id| id == Id::of(object).to_string()));
        objects
    }

    fn names(ids: impl IntoIterator<Item = Id>) -> String {
        let names: BTreeSet<String> = ids.into_iter().map(|id| id.to_string()).collect();
        names.into_iter().collect::<Vec<_>>().join(" ")
    }

    fn derive(objects: &[Value]) -> Vec<Application> {
        application::derive(&application::Objects::from_values(objects)).applications
    }

    #[test]
    fn an_application_has_what_it_needs_but_nothing_of_its_neighbour() {
        let mut saved = [site("blog", "blog"), site("old", "old")].concat();
        for name in ["blog", "old"] {
            let rbac = "rbac.authorization.k8s.io/v1";
            let binding = json!({"subjects": [{"kind": "ServiceAccount", "name": name}], "roleRef": {"kind": "Role", "name": name}});
            let ingress = json!({"spec": {"tls": [{"secretName": format!("{name}-tls")}],
                "defaultBackend": {"service": {"name": name, "port": {"number": 80}}}}});
            let policy = json!({"spec": {"podSelector": {"matchLabels": {"app": name}}}});
            let scaler = json!({"spec": {"scaleTargetRef": {"kind": "Deployment", "name": name}}});
            saved.extend([
                object("v1", "ServiceAccount", name, json!({})),
                object(rbac, "RoleBinding", name, binding),
                object(rbac, "Role", name, json!({})),
                object("networking.k8s.io/v1", "Ingress", name, ingress),
                object("v1", "Secret", &format!("{name}-tls"), json!({})),
                object("networking.k8s.io/v1", "NetworkPolicy", name, policy),
                object("autoscaling/v2", "HorizontalPodAutoscaler", name, scaler),
            ]);
        }

        let expected = saved.iter().filter(|object| name(object).starts_with("blog")).map(Id::of);
        assert_eq!(names(objects_of(&derive(&saved)[0], &saved).iter().map(Id::of)), names(expected));
    }

    #[test]
    fn only_a_policy_for_all_pods_is_a_rule_of_the_namespace() {
        for (selector, expected) in [(json!({}), true), (json!({"matchLabels": {"app": "old"}}), false)] {
            let policy = object(
                "networking.k8s.io/v1",
                "NetworkPolicy",
                "a",
                json!({"spec": {"podSelector": selector}}),
            );
            assert_eq!(is_rule_of_namespace(&policy), expected);
        }
    }

    #[test]
    fn missing_objects_return_unless_a_later_deployment_may_have_removed_them() {
        struct Case {
            name: &'static str,
            saved: Vec<Value>,
            live: Vec<Value>,
            returning: &'static str,
            removed: &'static str,
        }
        let blog = || site("blog", "a");

        for case in [
            Case {
                name: "a deleted application",
                saved: blog(),
                live: Vec::new(),
                returning: "deployment/blog persistentvolumeclaim/blog replicaset/blog secret/a service/blog",
                removed: "",
            },
            Case {
                name: "plain manifests that have lost parts, and an old revision",
                saved: blog(),
                live: without(blog(), "persistentvolumeclaim/blog replicaset/blog secret/a service/blog"),
                returning: "persistentvolumeclaim/blog secret/a service/blog",
                removed: "",
            },
            Case {
                name: "plain manifests that read another Secret now",
                saved: blog(),
                live: site("blog", "b"),
                returning: "",
                removed: "secret/a",
            },
            Case {
                name: "a release that has lost its record and its Service",
                saved: release(blog(), 1),
                live: without(release(blog(), 0), "service/blog"),
                returning: "secret/v1 service/blog",
                removed: "",
            },
            Case {
                name: "an uninstalled release that has kept its claim",
                saved: release(blog(), 1),
                live: without(release(blog(), 0), "deployment/blog replicaset/blog secret/a service/blog"),
                returning: "deployment/blog replicaset/blog secret/a secret/v1 service/blog",
                removed: "",
            },
            Case {
                name: "an upgraded release",
                saved: release(blog(), 1),
                live: without(release(blog(), 2), "secret/a secret/v1 service/blog"),
                returning: "secret/a",
                removed: "service/blog",
            },
            Case {
                name: "a project whose workload was deleted by hand",
                saved: project(blog(), "up 1"),
                live: without(project(blog(), "up 1"), "deployment/blog replicaset/blog"),
                returning: "deployment/blog replicaset/blog",
                removed: "",
            },
            Case {
                name: "a project that was taken down",
                saved: project(blog(), "up 1"),
                live: without(project(blog(), "down 2"), "deployment/blog replicaset/blog service/blog"),
                returning: "",
                removed: "deployment/blog service/blog",
            },
        ] {
            let (saved, live) = (derive(&case.saved), derive(&case.live));
            let present = live.first().map(|application| Present { application, objects: &case.live });
            let existing = case.live.iter().map(Id::of).collect();

            let own = objects_of(&saved[0], &case.saved);
            let missing = find_missing(&saved[0], &own, &existing, present.as_ref());
            assert_eq!(names(missing.returning.iter().map(Id::of)), case.returning, "{}", case.name);
            assert_eq!(names(missing.removed), case.removed, "{}", case.name);
        }
    }
}

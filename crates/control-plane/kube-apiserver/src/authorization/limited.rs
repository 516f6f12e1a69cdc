//! Limited users, whom admission holds to the Pod Security level `baseline`, and the ways by which they could become
//! somebody else.
//!
//! A user is limited if its certificate was issued for one namespace, or if a limited user has given it the right to
//! make the request, or impersonates it. Nothing that decides this can be changed from within a namespace.

use apimachinery::status::Status;
use apimachinery::user::{SYSTEM_MASTERS, UserInfo};
use x509::CREDENTIAL_GROUP;

use super::node::node_name;
use super::rbac::{GROUP as RBAC, Rbac};
use super::rule::PolicyRule;
use crate::interfaces::Objects;

/// The label with a namespace's Pod Security level. The value `privileged` lifts the limit in that namespace.
pub const ENFORCE_LABEL: &str = "pod-security.kubernetes.io/enforce";
/// The key among a user's extras that passes the limit on to an impersonated service account.
const IMPERSONATED_BY: &str = "isopod.io/limited-impersonator";
const ACCOUNT_PREFIX: &str = "system:serviceaccount:";

/// The right to use any of some verbs on any of some resources, for at least one name.
#[derive(Clone, Copy)]
pub struct Right<'a> {
    pub verbs: &'a [&'a str],
    pub group: &'a str,
    /// Such as `pods` or `pods/exec`.
    pub resources: &'a [&'a str],
}

const WRITE: &[&str] = &["create", "update", "patch"];
const CREATE_PODS: Right<'_> = Right { verbs: &["create"], group: "", resources: &["pods"] };
const IMPERSONATE: Right<'_> = Right { verbs: &["impersonate"], group: "", resources: &["serviceaccounts"] };

/// The rights that lead to a process beyond `baseline`, in the namespaces in which they hold.
const POD_RIGHTS: [Right<'_>; 7] = [
    Right {
        verbs: WRITE,
        group: "",
        resources: &["pods", "pods/ephemeralcontainers", "podtemplates", "replicationcontrollers"],
    },
    Right {
        verbs: WRITE,
        group: "apps",
        resources: &["controllerrevisions", "daemonsets", "deployments", "replicasets", "statefulsets"],
    },
    Right { verbs: WRITE, group: "batch", resources: &["cronjobs", "jobs"] },
    Right { verbs: WRITE, group: RBAC, resources: &["rolebindings", "roles"] },
    // A new Secret can ask for the token of any service account.
    Right {
        verbs: &["create"],
        group: "",
        resources: &["pods/attach", "pods/exec", "secrets", "serviceaccounts/token"],
    },
    Right {
        verbs: &["impersonate:serviceaccount"],
        group: "authentication.k8s.io",
        resources: &["serviceaccounts"],
    },
    IMPERSONATE,
];

/// The rights against which no namespace's level protects.
const CLUSTER_RIGHTS: [Right<'_>; 6] = [
    Right {
        verbs: &["update", "patch"],
        group: "",
        resources: &["namespaces", "namespaces/finalize", "namespaces/status"],
    },
    Right { verbs: &["create", "get"], group: "", resources: &["nodes/proxy"] },
    Right { verbs: &["impersonate"], group: "", resources: &["groups", "users"] },
    Right { verbs: WRITE, group: RBAC, resources: &["clusterrolebindings", "clusterroles"] },
    Right {
        verbs: WRITE,
        group: "admissionregistration.k8s.io",
        resources: &["mutatingadmissionpolicies", "mutatingwebhookconfigurations"],
    },
    Right { verbs: &["escalate"], group: "isopod.io", resources: &["helmcharts"] },
];

impl Right<'_> {
    fn is_in(&self, rule: &PolicyRule) -> bool {
        self.verbs.iter().any(|verb| {
            self.resources.iter().any(|resource| rule.allows_some_name(verb, self.group, resource))
        })
    }
}

/// Whether `user` is limited when it uses `right` in `namespace`. The namespace's label does not matter here.
pub fn is_limited(rbac: &Rbac, user: &UserInfo, namespace: &str, right: Right<'_>) -> bool {
    if user.in_group(SYSTEM_MASTERS) {
        return false;
    }
    if user.extra.contains_key(IMPERSONATED_BY) {
        return true;
    }

    // The credential of a kubeconfig for the whole cluster is the subject of a ClusterRoleBinding.
    if let Some(credential) = user.groups.iter().find(|group| group.starts_with(CREDENTIAL_GROUP))
        && !rbac.has_cluster_binding(credential)
    {
        return !rbac.has_own_rule(user, "", |rule| CREATE_PODS.is_in(rule));
    }

    // This asks for no delegated binding, because that may have been deleted since it authorized the request.
    rbac.has_had_delegations(namespace)
        && node_name(user).is_none()
        && !rbac.has_own_rule(user, namespace, |rule| right.is_in(rule))
}

/// Whether an administrator has lifted the limit in `namespace`.
pub fn is_lifted(objects: &dyn Objects, namespace: &str) -> bool {
    has_level(objects, namespace, &["privileged"])
}

fn has_level(objects: &dyn Objects, namespace: &str, levels: &[&str]) -> bool {
    let found = objects.get("", "namespaces", "", namespace);
    found.is_some_and(|found| {
        found.attributes.label(ENFORCE_LABEL).is_some_and(|level| levels.contains(&level))
    })
}

/// The end of each refusal: why it concerns this user, and how to lift the limit.
pub fn explain(user: &UserInfo, namespace: &str) -> String {
    format!(
        "{} is limited to a namespace, and so to the level baseline. To allow more, an administrator can run: \
         kubectl label --overwrite namespace {namespace} {ENFORCE_LABEL}=privileged",
        user.name
    )
}

/// Where the rights that administrators have given to a service account lead beyond `baseline`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    Nowhere,
    OwnNamespace,
    Cluster,
}

fn reach(rbac: &Rbac, namespace: &str, account: &str) -> Reach {
    let groups = ["system:serviceaccounts", &format!("system:serviceaccounts:{namespace}")];
    let user = UserInfo::new(format!("{ACCOUNT_PREFIX}{namespace}:{account}"), &groups);
    let scopes_of = |rights: &[Right<'_>]| {
        rbac.scopes_with_own_rule(&user, |rule| rights.iter().any(|right| right.is_in(rule)))
    };

    let scopes = scopes_of(&POD_RIGHTS);
    if scopes.iter().any(|scope| scope != namespace) || !scopes_of(&CLUSTER_RIGHTS).is_empty() {
        Reach::Cluster
    } else if scopes.is_empty() {
        Reach::Nowhere
    } else {
        Reach::OwnNamespace
    }
}

/// Whether a token of this service account would take a limited user beyond `baseline`.
pub fn is_stronger_account(rbac: &Rbac, objects: &dyn Objects, namespace: &str, account: &str) -> bool {
    match reach(rbac, namespace, account) {
        Reach::Nowhere => false,
        Reach::Cluster => true,
        // The namespace's level holds the account too, but does not keep it from using its neighbours.
        Reach::OwnNamespace => {
            let neighbours = objects.list("", "serviceaccounts", Some(namespace));
            !has_level(objects, namespace, &["baseline", "restricted"])
                || neighbours.iter().any(|other| reach(rbac, namespace, other.name()) == Reach::Cluster)
        }
    }
}

/// Passes the limit of `requestor` on to `target`, the service account that it impersonates. Fails if the account has
/// rights that the limit would not contain. Only an administrator can allow the impersonation of other users.
pub fn pass_on(
    rbac: &Rbac,
    objects: &dyn Objects,
    requestor: &UserInfo,
    target: &mut UserInfo,
) -> Result<(), Status> {
    let account = target.name.strip_prefix(ACCOUNT_PREFIX).and_then(|name| name.split_once(':'));
    let Some((namespace, account)) = account else { return Ok(()) };
    if !is_limited(rbac, requestor, namespace, IMPERSONATE) {
        return Ok(());
    }

    if reach(rbac, namespace, account) == Reach::Cluster && !is_lifted(objects, namespace) {
        let why = format!("its rights reach beyond its namespace. {}", explain(requestor, namespace));
        return Err(Status::forbidden("serviceaccounts", "", account, why));
    }
    target.extra.insert(IMPERSONATED_BY.to_owned(), vec![requestor.name.clone()]);
    Ok(())
}

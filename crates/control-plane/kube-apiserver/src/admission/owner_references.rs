//! OwnerReferencesPermissionEnforcement (off by default): changing owner references requires permission to delete the
//! object; setting `blockOwnerDeletion` requires permission to set the owner's finalizers.

use api::value::Read;
use apimachinery::status::Status;
use serde_json::Value;

use super::{Context, refuse};
use crate::interfaces::{AdmissionRequest, Operation, RequestInfo};

pub(super) fn validate(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    const OWNERS: &str = "metadata.ownerReferences";
    let (new, old) = (request.object.list(OWNERS), request.old_object.unwrap_or(&Value::Null).list(OWNERS));
    // An update of a pod's status keeps the owners, whatever it says.
    if new == old || (request.group, request.resource, request.subresource) == ("", "pods", "status") {
        return Ok(());
    }
    let require = |verb: &str, [group, resource, subresource, namespace, name]: [&str; 5], why: &str| {
        let access = RequestInfo {
            verb: verb.into(),
            is_resource: true,
            group: group.into(),
            version: "*".into(),
            resource: resource.into(),
            subresource: subresource.into(),
            namespace: namespace.into(),
            name: name.into(),
            ..RequestInfo::default()
        };
        let opinion = context.authorizers.decide_now(request.user, &access);
        if opinion.is_allowed() {
            return Ok(());
        }
        Err(refuse(
            request,
            format!("{why}: {}, {}", opinion.reason, opinion.error.as_deref().unwrap_or("<nil>")),
        ))
    };
    if request.operation != Operation::Create {
        let object = [request.group, request.resource, request.subresource, request.namespace, request.name];
        require("delete", object, "cannot set an ownerRef on a resource you can't delete")?;
    }
    let blocks = |owner: &&Value| owner.flag("blockOwnerDeletion");
    let blocked_before =
        |owner: &Value| old.iter().filter(blocks).any(|old| old.at("uid") == owner.at("uid"));
    let blocking: Vec<&Value> = new.iter().filter(blocks).filter(|owner| !blocked_before(owner)).collect();
    // Whoever may finalize anything may also name kinds that this server does not know.
    if blocking.is_empty() || require("update", ["*", "*", "finalizers", "", "*"], "").is_ok() {
        return Ok(());
    }
    for owner in blocking {
        let (api_version, kind) = (owner.text("apiVersion"), owner.text("kind"));
        let Some((group, resource, namespaced)) = context.resource_of(api_version, kind) else {
            let why = "cannot set blockOwnerDeletion in this case because cannot find RESTMapping";
            return Err(refuse(request, format!("{why} for APIVersion {api_version} Kind {kind}")));
        };
        let namespace = if namespaced { request.namespace } else { "" };
        require(
            "update",
            [group, &resource, "finalizers", namespace, owner.text("name")],
            "cannot set blockOwnerDeletion if an ownerReference refers to a resource you can't set finalizers on",
        )?;
    }
    Ok(())
}

//! DenyServiceExternalIPs: a Service with an external IP receives the cluster's traffic to that address, whoever owns it.

use api::value::Read;
use apimachinery::status::Status;

use super::{Context, refuse, writes};
use crate::interfaces::AdmissionRequest;

/// Existing addresses may be kept or removed.
pub(super) fn validate(_: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    let existing = request.old_object.map(|old| old.list("spec.externalIPs")).unwrap_or_default();
    if writes(request, "", "services")
        && request.object.list("spec.externalIPs").iter().any(|ip| !existing.contains(ip))
    {
        return Err(refuse(request, "Use of external IPs is denied by admission control"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::admission::testing::{Request, context};

    #[test]
    fn existing_addresses_may_stay() {
        let context = context(&Default::default());
        let service = |ips: &[&str]| json!({"spec": {"externalIPs": ips}});
        for (ips, accepted) in [(&["b", "a"][..], true), (&["a"], true), (&["a", "c"], false)] {
            let mut request = Request::create("", "services", service(ips));
            request.old = Some(service(&["a", "b"]));
            assert_eq!(request.with(|r| validate(&context, r)).is_ok(), accepted, "{ips:?}");
        }
    }
}

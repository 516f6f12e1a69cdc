//! Selects a Service's IP families: from its spec, or else from its policy and the cluster's ranges.

use std::net::IpAddr;

use apimachinery::status::Status;
use serde_json::{Value, json};

use super::Range;
use super::fields::{invalid, is_headless, kind, texts};

/// Whether an update leaves a `PreferDualStack` Service's addresses unchanged. It then keeps them, even if the cluster
/// has since gained or lost a family.
fn stays_as_it_is(service: &Value, old: &Value) -> bool {
    let prefers = |s: &Value| s["spec"]["ipFamilyPolicy"].as_str().is_none_or(|p| p == "PreferDualStack");
    service["spec"]["ipFamilyPolicy"] == "PreferDualStack"
        && prefers(old)
        && kind(old) == kind(service)
        && ["clusterIPs", "ipFamilies"].iter().all(|f| texts(&service["spec"][*f]) == texts(&old["spec"][*f]))
}

/// Sets `ipFamilies` and `ipFamilyPolicy` where they are not given. `configured` ranges are the cluster's own.
pub(super) fn choose(service: &mut Value, old: Option<&Value>, configured: &[Range]) -> Result<(), Status> {
    if old.is_some_and(|old| stays_as_it_is(service, old)) {
        return Ok(());
    }
    let available: Vec<&str> = configured.iter().map(Range::family).collect();
    let selectorless = service["spec"]["selector"].as_object().is_none_or(serde_json::Map::is_empty);
    let special = is_headless(service) && selectorless;
    if service["spec"]["ipFamilyPolicy"].as_str().is_none_or(str::is_empty) {
        let inherited = old.and_then(|o| o["spec"]["ipFamilyPolicy"].as_str());
        service["spec"]["ipFamilyPolicy"] = json!(match inherited {
            Some(policy) => policy,
            None if special => "RequireDualStack",
            None => "SingleStack",
        });
    }
    let policy = service["spec"]["ipFamilyPolicy"].as_str().unwrap_or_default().to_owned();
    let single = policy == "SingleStack";
    let mut ips = texts(&service["spec"]["clusterIPs"]);
    let mut wanted = texts(&service["spec"]["ipFamilies"]);
    let given_policy = service["spec"]["ipFamilyPolicy"].clone();
    if let Some(old) = old
        && single
    {
        if ips.len() > 1 && service["spec"]["clusterIPs"] == old["spec"]["clusterIPs"] {
            ips.truncate(1);
            service["spec"]["clusterIPs"] = json!(ips);
        }
        if wanted.len() > 1 && service["spec"]["ipFamilies"] == old["spec"]["ipFamilies"] {
            wanted.truncate(1);
        }
    }
    if let Some(old) = old
        && !single
    {
        let reduced =
            |now: &[String], field: &str| !now.is_empty() && now.len() < texts(&old["spec"][field]).len();
        for (what, reduced) in
            [("cluster IP", reduced(&ips, "clusterIPs")), ("IP family", reduced(&wanted, "ipFamilies"))]
        {
            if reduced {
                let detail = format!("must be 'SingleStack' to release the secondary {what}");
                return Err(invalid(service, "spec.ipFamilyPolicy", &given_policy, &detail));
            }
        }
    }
    if single && (ips.len() == 2 || wanted.len() == 2) {
        let what = if ips.len() == 2 { "cluster IPs" } else { "IP families" };
        let detail =
            format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified");
        return Err(invalid(service, "spec.ipFamilyPolicy", &given_policy, &detail));
    }
    for (i, ip) in ips.iter().enumerate().skip(wanted.len()) {
        let Ok(ip) = ip.parse::<IpAddr>() else { break };
        let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
        if !available.contains(&family) {
            let detail = format!("{family} is not configured on this cluster");
            return Err(invalid(service, &format!("spec.clusterIPs[{i}]"), &json!(ips), &detail));
        }
        wanted.push(family.to_owned());
    }
    let other = |family: &str| if family == "IPv4" { "IPv6".to_owned() } else { "IPv4".to_owned() };
    let first = available.first().copied().unwrap_or("IPv4").to_owned();
    if special {
        if wanted.is_empty() {
            wanted.push(first);
        }
        if wanted.len() < 2 && !single {
            wanted.push(other(&wanted[0]));
        }
        service["spec"]["ipFamilies"] = json!(wanted);
        return Ok(());
    }
    if policy == "RequireDualStack" && available.len() < 2 {
        let detail = "this cluster is not configured for dual-stack services";
        return Err(invalid(service, "spec.ipFamilyPolicy", &given_policy, detail));
    }
    for (i, family) in wanted.iter().enumerate() {
        if !available.contains(&family.as_str()) {
            let field = format!("spec.ipFamilies[{i}]");
            return Err(invalid(service, &field, &json!(family), "not configured on this cluster"));
        }
    }
    if wanted.is_empty() {
        wanted.push(first);
    }
    if !single && wanted.len() == 1 && available.len() == 2 {
        wanted.push(other(&wanted[0]));
    }
    service["spec"]["ipFamilies"] = json!(wanted);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allocators::Used;
    use crate::allocators::number_range::NumberRange;
    use crate::allocators::service;

    /// On a cluster of the given ranges: families, policy and number of addresses, or the refusal.
    fn on(ranges: &[&str], spec: Value, old: Option<Value>) -> String {
        let ranges: Vec<Range> = ranges.iter().map(|r| Range::new(r.parse().unwrap())).collect();
        let object = |spec| json!({"metadata": {"namespace": "a", "name": "s"}, "spec": spec});
        let (mut service, old) = (object(spec), old.map(object));
        let ports = NumberRange { first: 30000, last: 30099, static_part: 16 };
        let outcome = service::choose(&mut service, old.as_ref(), &ranges, &ranges, ports, &Used::default());
        if let Err(status) = outcome {
            return status.message;
        }
        let spec = &service["spec"];
        let ips = texts(&spec["clusterIPs"]);
        let family = |ip: &String| if ip.contains(':') { "IPv6" } else { "IPv4" };
        let all: Vec<&str> = ips.iter().map(family).collect();
        assert_eq!(json!(all), spec["ipFamilies"]);
        assert_eq!(spec["clusterIP"], ips[0]);
        format!("{} {}", all.join(","), spec["ipFamilyPolicy"].as_str().unwrap_or_default())
    }

    #[test]
    fn services_get_addresses_of_the_families_they_choose() {
        let (four, both) = (["10.0.0.0/24"], ["10.0.0.0/24", "fd00::/112"]);
        let six_first = ["fd00::/112", "10.0.0.0/24"];
        for (ranges, spec, want) in [
            (&both[..], json!({}), "IPv4 SingleStack"),
            (&six_first, json!({}), "IPv6 SingleStack"),
            (&both, json!({"ipFamilies": ["IPv6"]}), "IPv6 SingleStack"),
            (&both, json!({"clusterIP": "fd00::7"}), "IPv6 SingleStack"),
            (&both, json!({"ipFamilyPolicy": "PreferDualStack"}), "IPv4,IPv6 PreferDualStack"),
            (&four, json!({"ipFamilyPolicy": "PreferDualStack"}), "IPv4 PreferDualStack"),
            (
                &both,
                json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6"]}),
                "IPv6,IPv4 RequireDualStack",
            ),
            (
                &both,
                json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6", "IPv4"]}),
                "IPv6,IPv4 RequireDualStack",
            ),
        ] {
            assert_eq!(on(ranges, spec.clone(), None), want, "{ranges:?} {spec}");
        }
    }

    #[test]
    fn updates_add_and_release_the_second_address_only_on_request() {
        let both = ["10.0.0.0/24", "fd00::/112"];
        let single = json!({"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"], "ipFamilies": ["IPv4"]});
        let dual = json!({"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1", "fd00::1"], "ipFamilies": ["IPv4", "IPv6"]});
        let with = |spec: &Value, policy: &str| {
            let mut spec = spec.clone();
            spec["ipFamilyPolicy"] = json!(policy);
            spec
        };
        for (old, new, want) in [
            (with(&single, "SingleStack"), with(&single, "PreferDualStack"), "IPv4,IPv6 PreferDualStack"),
            (with(&dual, "PreferDualStack"), with(&dual, "SingleStack"), "IPv4 SingleStack"),
            // A Service created while the cluster was single-stack keeps its single address.
            (with(&single, "PreferDualStack"), with(&single, "PreferDualStack"), "IPv4 PreferDualStack"),
            (
                with(&dual, "RequireDualStack"),
                with(&single, "RequireDualStack"),
                "Service \"s\" is invalid: spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": must be 'SingleStack' \
                 to release the secondary cluster IP",
            ),
        ] {
            assert_eq!(on(&both, new.clone(), Some(old.clone())), want, "{old} {new}");
        }
    }
}

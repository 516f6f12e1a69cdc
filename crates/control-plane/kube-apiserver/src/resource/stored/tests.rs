use serde_json::json;

use super::*;

fn decoder(group: &'static str, resource: &str) -> BuiltInDecoder {
    BuiltInDecoder::new(apimachinery::resources::find_any_version(group, resource).unwrap(), group)
}

fn read(decoder: &BuiltInDecoder, stored: impl Into<Bytes>) -> Value {
    let (object, body) = decoder.decode(&stored.into()).unwrap();
    assert_eq!(object, serde_json::from_slice::<Value>(&body).unwrap());
    assert!(decoder.is_native(&body));
    assert_eq!(decoder.decode(&body).unwrap().1.as_ptr(), body.as_ptr(), "a second reading changes nothing");
    object
}

/// Reads an object from JSON and from protobuf.
fn read_both(decoder: &BuiltInDecoder, object: Value) -> [Value; 2] {
    let schema = decoder.schema_in(object["apiVersion"].as_str().unwrap()).unwrap();
    [read(decoder, object.to_string()), read(decoder, protobuf::encode(&object, schema))]
}

#[test]
fn stored_objects_get_the_defaults_that_an_update_would_add() {
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db", "resourceVersion": "7"},
        "spec": {"volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}]}});
    for set in read_both(&decoder("apps", "statefulsets"), set) {
        assert_eq!(set["spec"]["volumeClaimTemplates"][0]["kind"], "PersistentVolumeClaim");
        assert_eq!(set["spec"]["podManagementPolicy"], "OrderedReady");
        assert_eq!(meta::text(&set, "resourceVersion"), "");
    }
}

#[test]
fn a_v1beta1_definition_gives_its_shared_settings_to_every_version() {
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"size": {"type": "integer"}}}});
    let stored = json!({"apiVersion": "apiextensions.k8s.io/v1beta1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "as.b.c"},
        "spec": {"group": "b.c", "version": "v1", "names": {"plural": "as", "kind": "A"}, "validation": schema,
            "preserveUnknownFields": false, "selectableFields": [{"jsonPath": ".size"}],
            "additionalPrinterColumns": [{"name": "Size", "type": "integer", "JSONPath": ".size"}],
            "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}}},
                {"name": "v2", "served": true, "storage": false}],
            "conversion": {"strategy": "Webhook", "conversionReviewVersions": ["v1"],
                "webhookClientConfig": {"service": {"namespace": "n", "name": "s"}}}}});

    let definition = read(&decoder("apiextensions.k8s.io", "customresourcedefinitions"), stored.to_string());

    let spec = &definition["spec"];
    for version in spec["versions"].as_array().unwrap() {
        assert_eq!(version["schema"], schema);
        assert_eq!(version["additionalPrinterColumns"][0]["jsonPath"], ".size");
        assert_eq!(version["selectableFields"][0]["jsonPath"], ".size");
        assert_eq!(version["subresources"].is_object(), version["name"] == "v1");
    }
    assert_eq!(spec["conversion"]["webhook"]["clientConfig"]["service"]["port"], 443);
    assert_eq!(spec["conversion"]["webhook"]["conversionReviewVersions"], json!(["v1"]));
    assert_ne!(spec["preserveUnknownFields"], true);
}

#[test]
fn older_versions_are_converted() {
    let autoscaler = json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"},
        "spec": {"maxReplicas": 3, "targetCPUUtilizationPercentage": 30}});
    for autoscaler in read_both(&decoder("autoscaling", "horizontalpodautoscalers"), autoscaler) {
        assert_eq!(autoscaler["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 30);
    }

    let budget = json!({"apiVersion": "policy/v1beta1", "kind": "PodDisruptionBudget", "metadata": {"name": "a"},
        "spec": {"minAvailable": 1, "selector": {}}});
    for budget in read_both(&decoder("policy", "poddisruptionbudgets"), budget) {
        assert_eq!(budget["spec"]["minAvailable"], 1);
        assert_eq!(budget["spec"]["selector"]["matchExpressions"][0]["operator"], "Exists");
    }
}

#[test]
fn unknown_versions_and_kinds_are_unreadable() {
    let unknown_version = br#"{"kind":"Pod","apiVersion":"v9","metadata":{"name":"a"}}"#;
    for stored in [&unknown_version[..], b"k8s\0\x0a\x0a\x0a\x02v1\x12\x04None", b"junk", b""] {
        assert!(decoder("", "pods").decode(&Bytes::copy_from_slice(stored)).is_err());
    }
}

#[test]
fn an_autoscaler_keeps_the_behavior_of_upstreams_v1_annotation() {
    let behavior =
        r#"{"ScaleUp":null,"ScaleDown":{"Policies":[{"Type":"Pods","Value":1,"PeriodSeconds":60}]}}"#;
    let stored = json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler",
        "metadata": {"name": "a", "annotations": {"autoscaling.alpha.kubernetes.io/behavior": behavior}}});
    for autoscaler in read_both(&decoder("autoscaling", "horizontalpodautoscalers"), stored) {
        assert_eq!(autoscaler["spec"]["behavior"]["scaleDown"]["policies"][0]["periodSeconds"], 60);
    }
}

#[test]
fn devices_and_requests_of_v1beta1_keep_their_properties() {
    let requests = json!([{"name": "a", "deviceClassName": "gpu"},
        {"name": "b", "firstAvailable": [{"name": "c", "deviceClassName": "gpu"}]}]);
    let stored = json!({"apiVersion": "resource.k8s.io/v1beta1", "kind": "ResourceClaim", "metadata": {"name": "a"},
        "spec": {"devices": {"requests": requests}}});
    for mut claim in read_both(&decoder("resource.k8s.io", "resourceclaims"), stored) {
        assert_eq!(claim["spec"]["devices"]["requests"][0]["exactly"]["deviceClassName"], "gpu");
        assert_eq!(claim["spec"]["devices"]["requests"][1].get("exactly"), None);

        api::convert::convert(&mut claim, "resource.k8s.io", "v1beta1");
        assert_eq!(claim["spec"]["devices"]["requests"][0]["deviceClassName"], "gpu");
    }

    let stored = json!({"apiVersion": "resource.k8s.io/v1beta1", "kind": "ResourceSlice", "metadata": {"name": "a"},
        "spec": {"devices": [{"name": "d", "basic": {"attributes": {"cores": {"int": 2}}}}]}});
    for slice in read_both(&decoder("resource.k8s.io", "resourceslices"), stored) {
        assert_eq!(slice["spec"]["devices"][0]["attributes"]["cores"]["int"], 2);
    }
}

#[test]
fn only_an_object_that_decoding_would_not_change_takes_the_quick_way() {
    let decoder = decoder("", "services");
    let managed = json!([{"manager": "m", "operation": "Update", "fieldsV1": {"f:spec": {"f:ports": {}}}}]);

    for metadata in [json!({"name": "a"}), json!({"name": "a", "managedFields": managed})] {
        let spec = json!({"ports": [{"port": 80}]});
        let without_defaults =
            format!(r#"{{"kind":"Service","apiVersion":"v1","metadata":{metadata},"spec":{spec}}}"#);
        assert_eq!(decoder.decode_if_current(without_defaults.as_bytes()), None);

        let (mut object, current) = decoder.decode(&without_defaults.into()).unwrap();
        object["metadata"].as_object_mut().unwrap().remove("managedFields");
        assert_eq!(decoder.decode_if_current(&current), Some(object));
        assert_eq!(decoder.decode_if_current(&current[..current.len() - 1]), None);
    }
}

#[test]
fn a_stored_stateful_set_gets_max_unavailable_only_if_the_feature_is_on() {
    let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0}});
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db", "generation": 3},
        "spec": {"updateStrategy": strategy}});

    for (stateful_max_unavailable, want) in [(true, json!(1)), (false, Value::Null)] {
        let features = Features { stateful_max_unavailable, ..Features::default() };
        let read = read(&decoder("apps", "statefulsets").with_features(features), set.to_string());

        assert_eq!(read["spec"]["updateStrategy"]["rollingUpdate"]["maxUnavailable"], want);
        assert_eq!(read["metadata"]["generation"], 3);
    }
}

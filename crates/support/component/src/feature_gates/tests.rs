use std::fmt::Write;

use clap::Parser;

use super::Component::{ApiServer, Kubelet, Proxy, Scheduler};
use super::gate::{Guard, Stage};
use super::*;

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    gates: FeatureGates,
}

fn gates(list: &str) -> FeatureGates {
    FeatureGates::of(list)
}

#[test]
fn a_switch_follows_its_last_value_then_its_group_then_its_default() {
    for (list, name, on) in [
        ("", "TopologyAwareWorkloadScheduling", false),
        ("", "GracefulNodeShutdown", true),
        (
            "WatchList=true, kube:TopologyAwareWorkloadScheduling=True,",
            "TopologyAwareWorkloadScheduling",
            true,
        ),
        (
            "TopologyAwareWorkloadScheduling=true,TopologyAwareWorkloadScheduling=false",
            "TopologyAwareWorkloadScheduling",
            false,
        ),
        ("AllAlpha=true", "TopologyAwareWorkloadScheduling", true),
        ("TopologyAwareWorkloadScheduling=false,AllAlpha=true", "TopologyAwareWorkloadScheduling", false),
        ("AllBeta=false", "GracefulNodeShutdown", false),
        ("AllBeta=false", "DisableCPUQuotaWithExclusiveCPUs", true),
        // These are no switches.
        ("WatchList=false", "WatchList", true),
        ("QOSReserved=true", "QOSReserved", false),
    ] {
        assert_eq!(gates(list).is_on(name), on, "{list} {name}");
    }
}

#[test]
fn a_setting_is_honoured_named_in_a_warning_or_refused() {
    for (component, list, want) in [
        (
            ApiServer,
            "TopologyAwareWorkloadScheduling=true,WatchList=true,QOSReserved=false,NodeSwap=true,AllAlpha=false",
            Ok(""),
        ),
        (Kubelet, "GracefulNodeShutdown=false,RotateKubeletServerCertificate=true", Ok("")),
        (ApiServer, "WatchList=false", Ok("WatchList=false has no effect: the feature is always on")),
        (Kubelet, "QOSReserved=true", Ok("QOSReserved=true has no effect: Isopod does not have")),
        (Kubelet, "KubeletTracing=true", Ok("KubeletTracing=true has no effect")),
        (Proxy, "AtomicFIFO=false", Ok("does not apply")),
        (Scheduler, "TopologyAwareWorkloadScheduling=true", Ok("it is a switch of kube-apiserver")),
        (Kubelet, "RotateKubeletServerCertificate=false", Ok("always on")),
        (Proxy, "EnvFiles=false", Ok("always on")),
        (Kubelet, "AllAlpha=true", Ok("QOSReserved")),
        (ApiServer, "AllBeta=true", Ok("CoordinatedLeaderElection")),
        (Proxy, "Nonsense=true", Err("unrecognized feature gate: Nonsense")),
        (Kubelet, "MinimumKubeletVersion=false", Err("unrecognized feature gate: MinimumKubeletVersion")),
        (
            Proxy,
            "NodeSwap=false",
            Err("cannot set feature gate NodeSwap to false, feature is locked to true"),
        ),
        (Scheduler, "WatchList=yes", Err("WatchList without true or false")),
        (Scheduler, "WatchList", Err("WatchList without true or false")),
        (Scheduler, "AllowServiceExternalIPs=false", Err("AllowServiceExternalIPs=false is not supported")),
        (ApiServer, "PodCertificateRequest=1", Ok("")),
        (ApiServer, "AllAlpha=true", Err("AllAlpha=true is not supported")),
        (ApiServer, "AllBeta=false", Err("AllBeta=false is not supported")),
        (Kubelet, "EnvFiles=false", Err("EnvFiles=false is not supported")),
    ] {
        match (gates(list).check(component), want) {
            (Ok(ignored), Ok("")) => assert!(ignored.is_empty(), "{list}: {ignored:?}"),
            (Ok(ignored), Ok(want)) => {
                assert!(ignored.len() == 1 && ignored[0].to_string().contains(want), "{list}: {ignored:?}");
            }
            (Err(error), Err(want)) => assert_eq!(error.to_string(), want),
            (got, _) => panic!("{component} {list}: {got:?}"),
        }
    }
}

#[test]
fn no_value_of_any_gate_is_ignored_in_silence() {
    assert!(GATES.is_sorted_by(|a, b| a.name.to_lowercase() < b.name.to_lowercase()));
    for gate in GATES.iter().filter(|gate| gate.support != Support::Group) {
        for value in [true, false] {
            let given = gates(&format!("{}={value}", gate.name));
            if given.check(Kubelet).is_ok_and(|ignored| ignored.is_empty()) {
                assert_eq!(given.is_on(gate.name), value, "{}", gate.name);
            }
        }
    }
}

#[test]
fn the_flag_may_be_repeated_and_is_checked_when_it_is_parsed() {
    let words = [
        "program",
        "--feature-gates",
        "TopologyAwareWorkloadScheduling=true",
        "--feature-gates=DRAWorkloadResourceClaims=true",
    ];
    let gates = Flags::parse_from(words).gates;
    assert!(gates.is_on("TopologyAwareWorkloadScheduling") && gates.is_on("DRAWorkloadResourceClaims"));
    assert!(Flags::try_parse_from(["program", "--feature-gates"]).is_ok());
    let error = Flags::try_parse_from(["program", "--feature-gates=A=true"]).err().unwrap();
    assert!(error.to_string().contains("unrecognized feature gate: A"), "{error}");
}

#[test]
fn the_metric_reports_what_is_in_effect() {
    let (families, mut text) = (Families::default(), String::new());
    gates("TopologyAwareWorkloadScheduling=true,WatchList=false").activate(ApiServer, &families).unwrap();
    families.render(&mut text);
    for series in [
        r#"{name="TopologyAwareWorkloadScheduling",stage="ALPHA"} 1"#,
        r#"{name="WatchList",stage="BETA"} 1"#,
        r#"{name="KubeletTracing",stage=""} 0"#,
    ] {
        assert!(text.contains(&format!("kubernetes_feature_enabled{series}\n")), "{series}");
    }
}

#[test]
fn an_emulated_version_has_its_own_defaults_and_stages() {
    for (list, name, previous, current) in [
        ("", "HPAScaleToZero", false, true),
        ("", "HPAGeneration", false, true),
        ("", "GracefulNodeShutdown", true, true),
        ("HPAScaleToZero=true", "HPAScaleToZero", true, true),
        ("AllBeta=true", "DRAWorkloadResourceClaims", false, true),
    ] {
        assert_eq!(gates(list).emulating(Minor::PREVIOUS).is_on(name), previous, "{list} {name}");
        assert_eq!(gates(list).is_on(name), current, "{list} {name}");
    }
}

#[test]
fn the_emulated_version_has_upstreams_syntax_and_must_be_one_that_isopod_has() {
    let parse =
        |value: &str| Flags::try_parse_from(["program", "--emulated-version", value]).map(|f| f.gates);
    for (value, minor) in [("1.36", 36), ("kube=1.36", 36), ("v1.36.2", 36), ("1.37", 37), ("", 37)] {
        assert_eq!(parse(value).unwrap().version(), Minor(minor), "{value}");
    }
    for value in ["1.34", "1.35", "1.38", "2.36", "other=1.36", "latest"] {
        assert!(parse(value).is_err(), "{value}");
    }
}

#[test]
fn settings_that_upstream_has_since_removed_or_locked_are_accepted() {
    let list = "GangScheduling=true,SidecarContainers=true,DRAPrioritizedList=false,ClusterTrustBundle=false,\
                CPUCFSQuotaPeriod=false,CustomCPUCFSQuotaPeriod=false,RuntimeClassInImageCriAPI=false";
    let ignored = gates(list).check(ApiServer).unwrap();
    let names: Vec<_> = ignored.iter().map(|gate| gate.name).collect();
    assert_eq!(names, ["ClusterTrustBundle", "DRAPrioritizedList"]);
}

#[test]
fn a_gate_whose_new_meaning_is_missing_is_a_switch_only_under_emulation() {
    let current = gates("WorkloadWithJob=true");
    assert!(!current.is_on("WorkloadWithJob"));
    assert_eq!(current.check(Component::ControllerManager).unwrap().len(), 1);

    let previous = current.emulating(Minor::PREVIOUS);
    assert!(previous.is_on("WorkloadWithJob"));
    assert_eq!(previous.check(Component::ControllerManager).unwrap(), []);
}

fn row(gate: &Gate) -> String {
    let stage = match gate.stage {
        _ if gate.removed => "removed",
        Stage::Alpha => "alpha",
        Stage::Beta => "beta",
        Stage::Stable => "GA",
        Stage::Deprecated => "deprecated",
    };
    let describe = |support: Support| match support {
        Support::Always => "always on".to_owned(),
        Support::Switch(components) => format!("**switch** of {}", super::gate::names(components)),
        Support::Partly => "API only".to_owned(),
        Support::Missing => "missing".to_owned(),
        Support::NotApplicable => "not applicable".to_owned(),
        Support::Group => format!("sets the {stage} switches"),
    };
    let support = match gate.previous_support {
        same if same == gate.support => describe(same),
        other => format!("{} (in {}: {})", describe(gate.support), Minor::PREVIOUS, describe(other)),
    };
    let stops = match gate.guard {
        None => String::new(),
        Some(Guard::ControlPlane) => format!("; `{}` stops the control plane", gate.unsafe_value()),
        Some(Guard::ControlPlaneAndKubelet) => {
            format!("; `{}` stops the control plane and the kubelet", gate.unsafe_value())
        }
    };
    let locked = if gate.locked { ", locked" } else { "" };
    let previous = match gate.previous.1 {
        same if same == gate.default => String::new(),
        other => format!(" ({other} in {})", Minor::PREVIOUS),
    };
    format!("| `{}` | {stage} | {}{previous}{locked} | {support}{stops} |", gate.name, gate.default)
}

#[test]
fn the_page_in_the_docs_is_current() {
    const HEAD: &str = "| gate | stage | default | in Isopod |\n| --- | --- | --- | --- |\n";
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/feature-gates.md");
    let page = std::fs::read_to_string(path).unwrap();
    let mut current = format!("{}{HEAD}", page.split_once(HEAD).unwrap().0);
    for gate in GATES {
        writeln!(current, "{}", row(gate)).unwrap();
    }
    if std::env::var_os("ISOPOD_WRITE_DOCS").is_some() {
        return std::fs::write(path, current).unwrap();
    }
    assert!(
        page == current,
        "docs/reference/feature-gates.md is outdated: run this test with ISOPOD_WRITE_DOCS=1"
    );
}

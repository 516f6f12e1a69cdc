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
    FeatureGates(vec![list.to_owned()])
}

#[test]
fn a_switch_follows_its_last_value_then_its_group_then_its_default() {
    for (list, name, on) in [
        ("", "HPAScaleToZero", false),
        ("", "GracefulNodeShutdown", true),
        ("WatchList=true, kube:HPAScaleToZero=True,", "HPAScaleToZero", true),
        ("HPAScaleToZero=true,HPAScaleToZero=false", "HPAScaleToZero", false),
        ("AllAlpha=true", "HPAScaleToZero", true),
        ("HPAScaleToZero=false,AllAlpha=true", "HPAScaleToZero", false),
        ("AllBeta=false", "GracefulNodeShutdown", false),
        ("AllBeta=false", "DisableCPUQuotaWithExclusiveCPUs", true),
        // These are no switches.
        ("WatchList=false", "WatchList", true),
        ("MemoryQoS=true", "MemoryQoS", false),
    ] {
        assert_eq!(gates(list).is_on(name), on, "{list} {name}");
    }
}

#[test]
fn a_setting_is_honoured_named_in_a_warning_or_refused() {
    for (component, list, want) in [
        (
            ApiServer,
            "HPAScaleToZero=true,WatchList=true,MemoryQoS=false,NodeSwap=true,AllAlpha=false",
            Ok(""),
        ),
        (Kubelet, "GracefulNodeShutdown=false,RotateKubeletServerCertificate=true", Ok("")),
        (ApiServer, "WatchList=false", Ok("WatchList=false has no effect: the feature is always on")),
        (Kubelet, "MemoryQoS=true", Ok("MemoryQoS=true has no effect: Isopod does not have")),
        (Kubelet, "KubeletTracing=true", Ok("KubeletTracing=true has no effect")),
        (Proxy, "AtomicFIFO=false", Ok("does not apply")),
        (Scheduler, "HPAScaleToZero=true", Ok("only kube-apiserver reads it")),
        (Kubelet, "RotateKubeletServerCertificate=false", Ok("always on")),
        (Proxy, "EnvFiles=false", Ok("always on")),
        (Kubelet, "AllAlpha=true", Ok("MemoryQoS")),
        (ApiServer, "AllBeta=true", Ok("StorageVersionMigrator")),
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
    let words = ["program", "--feature-gates", "HPAScaleToZero=true", "--feature-gates=WorkloadWithJob=true"];
    let gates = Flags::parse_from(words).gates;
    assert!(gates.is_on("HPAScaleToZero") && gates.is_on("WorkloadWithJob"));
    assert!(Flags::try_parse_from(["program", "--feature-gates"]).is_ok());
    let error = Flags::try_parse_from(["program", "--feature-gates=A=true"]).err().unwrap();
    assert!(error.to_string().contains("unrecognized feature gate: A"), "{error}");
}

#[test]
fn the_metric_reports_what_is_in_effect() {
    let (families, mut text) = (Families::default(), String::new());
    gates("HPAScaleToZero=true,WatchList=false").activate(ApiServer, &families).unwrap();
    families.render(&mut text);
    for series in [
        r#"{name="HPAScaleToZero",stage="ALPHA"} 1"#,
        r#"{name="WatchList",stage="BETA"} 1"#,
        r#"{name="APIServerTracing",stage=""} 0"#,
    ] {
        assert!(text.contains(&format!("kubernetes_feature_enabled{series}\n")), "{series}");
    }
}

fn row(gate: &Gate) -> String {
    let stage = match gate.stage {
        Stage::Alpha => "alpha",
        Stage::Beta => "beta",
        Stage::Stable => "GA",
        Stage::Deprecated => "deprecated",
    };
    let support = match gate.support {
        Support::Always => "always on".to_owned(),
        Support::Switch(component) => format!("**switch** of {component}"),
        Support::Partly => "API only".to_owned(),
        Support::Missing => "missing".to_owned(),
        Support::NotApplicable => "not applicable".to_owned(),
        Support::Group => format!("sets the {stage} switches"),
    };
    let stops = match gate.guard {
        None => String::new(),
        Some(Guard::ControlPlane) => format!("; `{}` stops the control plane", gate.unsafe_value()),
        Some(Guard::ControlPlaneAndKubelet) => {
            format!("; `{}` stops the control plane and the kubelet", gate.unsafe_value())
        }
    };
    let locked = if gate.locked { ", locked" } else { "" };
    format!("| `{}` | {stage} | {}{locked} | {support}{stops} |", gate.name, gate.default)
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

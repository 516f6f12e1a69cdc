//! The feature gates that are switches of the kubelet.

use std::time::Duration;

use apimachinery::config_file::Problem;
use component::feature_gates::{Component, FeatureGates, GateError};
use image_sources::access::Policy;
use jiff::SignedDuration;
use serde_json::Value;

use super::{CRASH_LOOP_MAX, Config};

/// The settings that need a gate, each with it.
const GATED: [(&str, &str); 7] = [
    ("shutdownGracePeriod", "GracefulNodeShutdown"),
    ("shutdownGracePeriodCriticalPods", "GracefulNodeShutdown"),
    ("shutdownGracePeriodByPodPriority", "GracefulNodeShutdown"),
    ("shutdownGracePeriodByPodPriority", "GracefulNodeShutdownBasedOnPodPriority"),
    ("crashLoopBackOff", "KubeletCrashLoopBackOffMax"),
    ("imagePullCredentialsVerificationPolicy", "KubeletEnsureSecretPulledImages"),
    ("preloadedImagesVerificationAllowlist", "KubeletEnsureSecretPulledImages"),
];

/// The first and the longest delay with `ReduceDefaultCrashLoopBackOffDecay`.
const REDUCED_CRASH_LOOP: (SignedDuration, SignedDuration) =
    (SignedDuration::from_secs(1), SignedDuration::from_mins(1));

/// Applies the gates to a configuration that has the other settings of `file`. Returns warnings.
pub(super) fn apply(
    gates: FeatureGates,
    file: &Value,
    config: &mut Config,
) -> Result<Vec<Problem>, GateError> {
    let warning = |field: &str, message| Problem { field: field.to_owned(), message, ..Problem::default() };
    let ignored = gates.check(Component::Kubelet)?;
    let mut warnings: Vec<Problem> =
        ignored.iter().map(|gate| warning("featureGates", gate.to_string())).collect();
    for (field, gate) in GATED {
        if !file[field].is_null() && !gates.is_on(gate) {
            warnings
                .push(warning(field, format!("this setting has no effect: the feature gate {gate} is off")));
        }
    }
    if !gates.is_on("GracefulNodeShutdown") {
        (config.shutdown_grace_period, config.shutdown_grace_period_critical_pods) =
            (Duration::ZERO, Duration::ZERO);
    }
    if !gates.is_on("GracefulNodeShutdown") || !gates.is_on("GracefulNodeShutdownBasedOnPodPriority") {
        config.shutdown_grace_period_by_priority.clear();
    }
    let may_set_max = gates.is_on("KubeletCrashLoopBackOffMax");
    if !may_set_max {
        config.crash_loop_max = CRASH_LOOP_MAX;
    }
    if gates.is_on("ReduceDefaultCrashLoopBackOffDecay") {
        config.crash_loop_first = REDUCED_CRASH_LOOP.0;
        // Where the longest delay is a setting, its default wins too.
        if !may_set_max {
            config.crash_loop_max = REDUCED_CRASH_LOOP.1;
        }
    }
    if !gates.is_on("KubeletEnsureSecretPulledImages") {
        config.image_access = Policy::NeverVerify;
    }
    if config.memory_qos.is_used() && !gates.is_on("MemoryQoS") {
        let field =
            if config.memory_qos.reserves { "memoryReservationPolicy" } else { "memoryThrottlingFactor" };
        warnings
            .push(warning(field, "this setting has no effect: the feature gate MemoryQoS is off".to_owned()));
        config.memory_qos = Default::default();
    }
    config.alignment.quota_with_exclusive_cpus = !gates.is_on("DisableCPUQuotaWithExclusiveCPUs");
    config.feature_gates = gates;
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(settings: &str) -> anyhow::Result<(Config, String)> {
        let mut config = Config::new("n", "/d", "/r");
        let text = format!("kind: KubeletConfiguration\n{settings}");
        let warnings = crate::config::file::apply(text.as_bytes(), &Default::default(), &mut config)?;
        Ok((config, warnings.iter().map(ToString::to_string).collect()))
    }

    #[test]
    fn gates_switch_their_features() {
        fn waits(config: &Config) -> u64 {
            config.shutdown_periods().iter().map(|(_, period)| period.as_secs()).sum()
        }
        fn delays(config: &Config) -> (i64, i64) {
            (config.crash_loop_first.as_secs(), config.crash_loop_max.as_secs())
        }
        let by_priority = "shutdownGracePeriodByPodPriority: [{priority: 0, shutdownGracePeriodSeconds: 5}]";
        let max = "crashLoopBackOff: {maxContainerRestartPeriod: 2m}";
        let cases: [(&str, &str, fn(&Config) -> bool, bool); 12] = [
            (
                "",
                "",
                |c| waits(c) > 0 && delays(c) == (10, 300) && !c.alignment.quota_with_exclusive_cpus,
                false,
            ),
            ("GracefulNodeShutdown: false", "", |c| waits(c) == 0, false),
            ("GracefulNodeShutdownBasedOnPodPriority: false", by_priority, |c| waits(c) > 5, true),
            ("KubeletCrashLoopBackOffMax: false", max, |c| delays(c) == (10, 300), true),
            ("ReduceDefaultCrashLoopBackOffDecay: true", "", |c| delays(c) == (1, 300), false),
            (
                "ReduceDefaultCrashLoopBackOffDecay: true, KubeletCrashLoopBackOffMax: false",
                "",
                |c| delays(c) == (1, 60),
                false,
            ),
            ("ReduceDefaultCrashLoopBackOffDecay: true", max, |c| delays(c) == (1, 120), false),
            (
                "KubeletEnsureSecretPulledImages: false",
                "",
                |c| matches!(c.image_access, Policy::NeverVerify),
                false,
            ),
            ("DisableCPUQuotaWithExclusiveCPUs: false", "", |c| c.alignment.quota_with_exclusive_cpus, false),
            ("", "memoryReservationPolicy: TieredReservation", |c| c.memory_qos.reserves, false),
            ("", "memoryThrottlingFactor: 1.5", |c| !c.memory_qos.is_used(), true),
            ("MemoryQoS: false", "memoryThrottlingFactor: 0.9", |c| !c.memory_qos.is_used(), true),
        ];
        for (gate, settings, holds, warns) in cases {
            let (config, warnings) = read(&format!("featureGates: {{{gate}}}\n{settings}")).unwrap();
            assert!(holds(&config), "{gate} {settings}");
            assert_eq!(!warnings.is_empty(), warns, "{gate}: {warnings}");
            assert!(!warns || warnings.contains(gate.split(':').next().unwrap()), "{gate}: {warnings}");
        }
    }

    #[test]
    fn unknown_locked_and_security_gates_are_refused_by_name() {
        for gate in ["Nonsense", "NodeSwap", "EnvFiles"] {
            let error = read(&format!("featureGates: {{{gate}: false}}")).err().unwrap();
            assert!(error.to_string().contains(gate), "{error}");
        }
    }
}

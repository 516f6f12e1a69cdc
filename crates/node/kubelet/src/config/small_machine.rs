//! The defaults of a machine with little memory.

use super::Config;
use crate::host::machine::memory_info;

/// Machines with up to this many bytes of memory are small.
const MEMORY_MAX: u64 = 2 << 30;
/// Upstream's default for `memory.available`, in bytes.
const USUAL_THRESHOLD: u64 = 100 << 20;
/// It can be this low because the pods' memory limits act long before it.
pub(crate) const EVICTION_THRESHOLD: u64 = 24 << 20;

/// This machine's memory in bytes, if it is small.
pub fn memory() -> Option<u64> {
    memory_info("MemTotal").filter(|bytes| *bytes <= MEMORY_MAX)
}

/// Lowers the eviction threshold and limits pods instead, unless the user has said what memory pods get.
pub(crate) fn adapt(config: &mut Config) {
    config.removes_superseded_images =
        config.image_maximum_gc_age.is_none() && config.image_gc_high_percent < 100;

    let has_reservation =
        [&config.system_reserved, &config.kube_reserved].iter().any(|all| all.contains_key("memory"));
    if config.eviction.has_chosen_memory_threshold || has_reservation || !config.enforce_pods_allocatable {
        return;
    }

    // Together they are upstream's threshold, so the node's allocatable memory is upstream's too.
    let in_mebibytes = |bytes: u64| format!("{}Mi", bytes >> 20);
    config.eviction_hard.insert("memory.available".into(), in_mebibytes(EVICTION_THRESHOLD));
    config.kube_reserved.insert("memory".into(), in_mebibytes(USUAL_THRESHOLD - EVICTION_THRESHOLD));
    config.limits_pods_to_spare_memory = true;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Flags;

    #[test]
    fn the_users_settings_for_memory_keep_their_meaning() {
        let merge = "mergeDefaultEvictionSettings: true";
        for (file, flag, threshold, reserved) in [
            ("maxPods: 9".to_owned(), None, Some("24Mi"), Some("76Mi")),
            ("kubeReserved: {cpu: 10m}".to_owned(), None, Some("24Mi"), Some("76Mi")),
            (format!("evictionHard: {{pid.available: '9'}}\n{merge}"), None, Some("24Mi"), Some("76Mi")),
            (format!("evictionHard: {{memory.available: 100Mi}}\n{merge}"), None, Some("100Mi"), None),
            ("evictionHard: {pid.available: '9'}".to_owned(), None, None, None),
            (String::new(), Some("memory.available<100Mi"), Some("100Mi"), None),
            ("systemReserved: {memory: 1Mi}".to_owned(), None, Some("100Mi"), None),
            ("enforceNodeAllocatable: [none]".to_owned(), None, Some("100Mi"), None),
        ] {
            let (path, drop_ins) = (tempfile::NamedTempFile::new().unwrap(), tempfile::tempdir().unwrap());
            std::fs::write(&path, format!("kind: KubeletConfiguration\n{file}\n")).unwrap();
            let flags = Flags {
                config: Some(path.path().into()),
                config_dir: Some(drop_ins.path().into()),
                eviction_hard: flag.into_iter().map(str::to_owned).collect(),
                ..Flags::default()
            };
            let mut config = Config::new("n", "/d", "/r");
            flags.apply(&mut config).unwrap();

            adapt(&mut config);
            assert_eq!(config.eviction_hard.get("memory.available").map(String::as_str), threshold, "{file}");
            assert_eq!(config.kube_reserved.get("memory").map(String::as_str), reserved, "{file}");
            assert_eq!(config.limits_pods_to_spare_memory, reserved.is_some(), "{file}");
        }
    }
}

//! The machine's capacity and identity.

use std::collections::BTreeMap;
use std::fs;

use anyhow::Result;
use apimachinery::quantity::Format;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use nix::sys::statvfs::statvfs;

use crate::config::Config;
use crate::host::machine::{cpus, hugepages_resource, memory_info};
use crate::model::quantity;

#[derive(Clone, Debug, Default)]
pub struct Machine {
    pub cpus: usize,
    pub memory_bytes: u64,
    pub swap_bytes: u64,
    pub disk_bytes: u64,
    /// Page size in kilobytes and how much memory is set aside in such pages.
    pub hugepages: Vec<(u64, u64)>,
    pub machine_id: String,
    pub system_uuid: String,
    pub boot_id: String,
    pub kernel: String,
    pub os_image: String,
}

fn read(path: &str) -> String {
    fs::read_to_string(path).map(|t| t.trim().to_owned()).unwrap_or_default()
}

impl Machine {
    pub fn detect(config: &Config) -> Result<Machine> {
        fs::create_dir_all(&config.root_dir)?;
        let disk = statvfs(&config.root_dir)?;
        let os_image = read("/etc/os-release")
            .lines()
            .find_map(|l| l.strip_prefix("PRETTY_NAME=").map(|v| v.trim_matches('"').to_owned()))
            .unwrap_or_else(|| "Linux".into());
        let hugepages = fs::read_dir("/sys/kernel/mm/hugepages")
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|e| {
                let name = e.file_name().to_string_lossy().into_owned();
                let kb: u64 = name.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
                let count: u64 =
                    fs::read_to_string(e.path().join("nr_hugepages")).ok()?.trim().parse().ok()?;
                Some((kb, kb * 1024 * count))
            })
            .collect();
        let uname = nix::sys::utsname::uname()?;
        Ok(Machine {
            cpus: cpus(),
            memory_bytes: memory_info("MemTotal").unwrap_or(0),
            swap_bytes: memory_info("SwapTotal").unwrap_or(0),
            disk_bytes: disk.blocks() * disk.fragment_size(),
            hugepages,
            machine_id: read("/etc/machine-id"),
            system_uuid: read("/sys/class/dmi/id/product_uuid"),
            boot_id: read("/proc/sys/kernel/random/boot_id"),
            kernel: uname.release().to_string_lossy().into_owned(),
            os_image,
        })
    }

    fn pods_max(&self, config: &Config) -> u32 {
        match config.pods_per_core {
            0 => config.max_pods,
            per_core => config.max_pods.min(per_core.saturating_mul(self.cpus as u32)),
        }
    }

    pub fn capacity(&self, config: &Config) -> BTreeMap<String, Quantity> {
        let mut out = BTreeMap::from([
            ("cpu".to_owned(), Quantity(self.cpus.to_string())),
            ("memory".to_owned(), Quantity(format!("{}Ki", self.memory_bytes / 1024))),
            ("pods".to_owned(), Quantity(self.pods_max(config).to_string())),
        ]);
        if config.local_storage_capacity_isolation {
            let bytes = apimachinery::quantity::Quantity::new(self.disk_bytes as i64, Format::DecimalSi);
            out.insert("ephemeral-storage".to_owned(), Quantity(bytes.to_string()));
        }
        for (kb, bytes) in &self.hugepages {
            let value = if *bytes == 0 { "0".into() } else { format!("{}Ki", bytes / 1024) };
            out.insert(hugepages_resource(*kb), Quantity(value));
        }
        out
    }

    /// The limits of all pods together, in millicores and bytes of memory.
    pub fn for_pods(&self, config: &Config) -> (i64, i64) {
        (
            self.cpus as i64 * 1000 - reserved(config, "cpu"),
            self.memory_bytes as i64 - reserved(config, "memory"),
        )
    }

    /// Capacity minus the system's reservations and the hard eviction thresholds.
    pub fn allocatable(&self, config: &Config) -> BTreeMap<String, Quantity> {
        let mut out = self.capacity(config);
        let reserved = |name: &str| reserved(config, name);
        let threshold = |signal: &str, capacity: u64| {
            config.eviction_hard.get(signal).and_then(|t| quantity::threshold(t, capacity)).unwrap_or(0)
                as i64
        };
        let cpu = self.cpus as i64 * 1000 - reserved("cpu");
        let cpu = if cpu % 1000 == 0 { (cpu / 1000).to_string() } else { format!("{cpu}m") };
        out.insert("cpu".into(), Quantity(cpu));
        let pages: u64 = self.hugepages.iter().map(|(_, bytes)| bytes).sum();
        let memory = self.memory_bytes as i64
            - pages as i64
            - reserved("memory")
            - threshold("memory.available", self.memory_bytes);
        out.insert("memory".into(), Quantity(format!("{}Ki", memory.max(0) / 1024)));
        let disk = self.disk_bytes as i64
            - reserved("ephemeral-storage")
            - threshold("nodefs.available", self.disk_bytes);
        if let Some(amount) = out.get_mut("ephemeral-storage") {
            *amount = Quantity(disk.max(0).to_string());
        }
        out
    }
}

/// The limit on the processes of all pods together, if some are reserved.
pub fn pids_for_pods(config: &Config) -> Option<u64> {
    let reserved =
        u64::try_from(reserved(config, "pid")).ok().filter(|n| *n > 0 && config.enforce_pods_allocatable)?;
    Some(crate::host::machine::pids()?.1.saturating_sub(reserved))
}

/// The sum of a resource's system-reserved and kube-reserved amounts.
fn reserved(config: &Config, name: &str) -> i64 {
    [&config.system_reserved, &config.kube_reserved]
        .iter()
        .filter_map(|m| m.get(name))
        .filter_map(|q| if name == "cpu" { quantity::milli_value(q) } else { quantity::value(q) })
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_threshold_that_is_turned_off_takes_nothing_from_pods() {
        let machine = Machine { memory_bytes: 100 << 10, disk_bytes: 1000, ..Machine::default() };
        for (threshold, want) in
            [("10%", ["90Ki", "900"]), ("0%", ["100Ki", "1000"]), ("100%", ["100Ki", "1000"])]
        {
            let signals = ["memory.available", "nodefs.available"];
            let eviction_hard = signals.map(|signal| (signal.to_owned(), threshold.to_owned())).into();
            let allocatable = machine.allocatable(&Config { eviction_hard, ..Config::new("n", "/d", "/r") });
            let amounts = ["memory", "ephemeral-storage"].map(|name| allocatable[name].0.as_str());
            assert_eq!(amounts, want, "{threshold}");
        }
    }

    #[test]
    fn the_capacity_of_the_disk_is_in_bytes() {
        let machine = Machine { disk_bytes: 4096, ..Machine::default() };
        assert_eq!(machine.capacity(&Config::new("n", "/d", "/r"))["ephemeral-storage"].0, "4096");
    }
}

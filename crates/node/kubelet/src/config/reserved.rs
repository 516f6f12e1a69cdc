//! `systemReserved` and `kubeReserved`: what pods leave to the rest of the machine.

use anyhow::{Context as _, Result, ensure};

use super::Config;
use crate::host::machine::{cpus, memory_info, pids};
use crate::model::quantity;

/// Fails at a reservation that would reserve nothing, or more than there is.
pub(super) fn check(config: &Config) -> Result<()> {
    let mut left = [
        ("cpu", Some(cpus() as u64 * 1000)),
        ("memory", memory_info("MemTotal")),
        ("pid", pids().map(|(_, max)| max)),
        ("ephemeral-storage", None),
    ];
    for (setting, amounts) in
        [("systemReserved", &config.system_reserved), ("kubeReserved", &config.kube_reserved)]
    {
        for (name, text) in amounts {
            let known = left.iter_mut().find(|(known, _)| *known == name.as_str());
            let (_, left) = known.with_context(|| format!("{setting}: cannot reserve {name:?} resource"))?;
            let amount = if name == "cpu" { quantity::milli_value(text) } else { quantity::value(text) };
            let amount = amount.and_then(|amount| u64::try_from(amount).ok());
            let amount = amount
                .with_context(|| format!("{setting}: {name} {text:?} is no quantity such as 500m or 1Gi"))?;
            if let Some(left) = left {
                ensure!(amount <= *left, "{setting}: more {name} is reserved than this machine has");
                *left -= amount;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_are_known_quantities_that_the_machine_has() {
        for (name, amount, want) in [
            ("cpu", "100m", ""),
            ("pid", "100", ""),
            ("ephemeral-storage", "1Gi", ""),
            ("memory", "1GB", "is no quantity"),
            ("memory", "-1", "is no quantity"),
            ("mem", "1Gi", "cannot reserve"),
            ("memory", "1Pi", "than this machine has"),
        ] {
            let mut config = Config::new("n", "/d", "/r");
            config.kube_reserved.insert(name.into(), amount.into());
            let refusal = check(&config).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(
                refusal.contains(want) && refusal.is_empty() == want.is_empty(),
                "{name}={amount}: {refusal}"
            );
        }
    }
}

//! The static CPU policy: Guaranteed containers with integer CPU requests get exclusive CPUs; all others run in the
//! shared pool.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use erased::Sort;
use serde::{Deserialize, Serialize};

use super::distribution;
use super::hints::{Hint, Mask, mask, of_units};
use super::machine::{CpuSet, Machine, Place, format, parse};

pub(super) const FILE: &str = "cpu_manager_state";

/// Why exclusive CPUs could not be allocated.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum AllocationError {
    #[error("SMT Alignment Error: requested {wanted} cpus not multiple cpus per core = {threads}")]
    PartialCore { wanted: usize, threads: usize },
    #[error(
        "SMT Alignment Error: not enough free physical CPUs: available physical CPUs = {available}, \
         requested CPUs = {wanted}, CPUs per core = {threads}"
    )]
    TooFewCores { available: usize, wanted: usize, threads: usize },
    #[error("not enough cpus available to satisfy request: requested={wanted}, available={available}")]
    TooFewCpus { wanted: usize, available: usize },
}

/// Why the static policy cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("[cpumanager] unable to reserve the required amount of CPUs: {0}")]
    Reservation(AllocationError),
    #[error(
        "[cpumanager] the static policy requires systemreserved.cpu + kubereserved.cpu to be greater than zero"
    )]
    NothingReserved,
    #[error("invalid state, please drain node and remove policy state file {}: {why}", file.display())]
    Checkpoint { file: std::path::PathBuf, why: String },
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CpuOptions {
    /// `full-pcpus-only`
    pub whole_cores: bool,
    /// `strict-cpu-reservation`
    pub strict_reservation: bool,
    /// `distribute-cpus-across-numa`
    pub distribute_across_numa: bool,
    /// `prefer-align-cpus-by-uncorecache`
    pub align_by_uncore_cache: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Cpus {
    machine: Machine,
    options: CpuOptions,
    pub reserved: CpuSet,
    /// The shared pool, for containers without exclusive CPUs.
    pub shared: CpuSet,
    /// By pod's uid and container.
    own: BTreeMap<String, BTreeMap<String, CpuSet>>,
}

/// The checkpoint, in upstream's format.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct File {
    policy_name: String,
    default_cpu_set: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    entries: BTreeMap<String, BTreeMap<String, String>>,
    /// Zero means that the file has no checksum.
    checksum: u64,
}

impl Cpus {
    /// Restores the checkpoint if it matches the machine. `reserved` gives the system's CPUs, as a count or an explicit set.
    pub fn start(
        root: &Path,
        machine: Machine,
        options: CpuOptions,
        reserved: Result<usize, CpuSet>,
    ) -> Result<Cpus, StartError> {
        let reserved = match reserved {
            Ok(count) => select(&machine, options, &machine.all(), count).map_err(StartError::Reservation)?,
            Err(cpus) => cpus,
        };
        if reserved.is_empty() {
            return Err(StartError::NothingReserved);
        }
        let mut shared = machine.all();
        if options.strict_reservation {
            shared.retain(|cpu| !reserved.contains(cpu));
        }
        let mut cpus = Cpus { machine, options, reserved, shared, own: BTreeMap::new() };
        cpus.read(root).map_err(|why| StartError::Checkpoint { file: root.join(FILE), why })?;
        Ok(cpus)
    }

    fn read(&mut self, root: &Path) -> Result<(), String> {
        let text = match std::fs::read(root.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            read => read.map_err(|e| e.to_string())?,
        };
        let file: File = serde_json::from_slice(&text).map_err(|e| e.to_string())?;
        if file.policy_name != "static" {
            return Err(format!(
                "configured policy \"static\" differs from state checkpoint policy {:?}",
                file.policy_name
            ));
        }
        let set = |text: &str| parse(text).ok_or_else(|| format!("{text:?} is no set of processors"));
        let shared = set(&file.default_cpu_set)?;
        if shared.is_empty() && file.entries.is_empty() {
            return Ok(());
        }
        let mut known = shared.clone();
        let mut own = BTreeMap::new();
        for (pod, containers) in &file.entries {
            for (container, cpus) in containers {
                let cpus = set(cpus)?;
                if !cpus.is_disjoint(&shared) {
                    return Err(format!(
                        "pod: {pod}, container: {container} cpuset overlaps with default cpuset"
                    ));
                }
                known.extend(&cpus);
                own.entry(pod.clone()).or_insert_with(BTreeMap::new).insert(container.clone(), cpus);
            }
        }
        if self.options.strict_reservation {
            known.extend(&self.reserved);
        }
        if known != self.machine.all() {
            return Err(format!(
                "current set of available CPUs {:?} doesn't match with CPUs in state {:?}",
                format(&self.machine.all()),
                format(&known)
            ));
        }
        let reserved_shared = self.reserved.is_subset(&shared);
        if reserved_shared == self.options.strict_reservation {
            return Err(format!("the reserved cpus {:?} are not as configured", format(&self.reserved)));
        }
        (self.shared, self.own) = (shared, own);
        Ok(())
    }

    pub fn write(&self, root: &Path) -> io::Result<()> {
        let one = |(name, cpus): (&String, &CpuSet)| (name.clone(), format(cpus));
        let file = File {
            policy_name: "static".into(),
            default_cpu_set: format(&self.shared),
            entries: self.own.iter().map(|(pod, c)| (pod.clone(), c.iter().map(one).collect())).collect(),
            checksum: 0,
        };
        atomic_file::replace(&root.join(FILE), &serde_json::to_vec(&file)?)
    }

    pub fn of(&self, pod: &str, container: &str) -> Option<&CpuSet> {
        self.own.get(pod)?.get(container)
    }

    pub fn allocatable(&self) -> CpuSet {
        self.machine.all().difference(&self.reserved).copied().collect()
    }

    fn free(&self) -> CpuSet {
        self.shared.difference(&self.reserved).copied().collect()
    }

    pub fn hints(&self, pod: &str, container: &str, wanted: usize, reusable: &CpuSet) -> Vec<Hint> {
        let places = |cpus: &CpuSet| -> Vec<Mask> {
            cpus.iter().filter_map(|c| self.machine.cpus.get(c)).map(|p| mask([p.node])).collect()
        };
        let all = places(&self.machine.all());
        let nodes: BTreeSet<usize> = self.machine.cpus.values().map(|p| p.node).collect();
        let nodes: Vec<usize> = nodes.into_iter().collect();
        match self.of(pod, container) {
            Some(own) if own.len() != wanted => Vec::new(),
            Some(own) => of_units(&nodes, &all, &places(own), &[], wanted),
            None => of_units(&nodes, &all, &places(&self.free()), &places(reusable), wanted),
        }
    }

    /// Allocates exclusive CPUs to a container.
    pub fn allocate(
        &mut self,
        pod: &str,
        container: &str,
        wanted: usize,
        reusable: &CpuSet,
        affinity: Option<Mask>,
    ) -> Result<(), AllocationError> {
        if self.options.whole_cores {
            let threads = self.machine.threads_per_core();
            if !wanted.is_multiple_of(threads) {
                return Err(AllocationError::PartialCore { wanted, threads });
            }
            let busy: CpuSet = self.reserved.iter().flat_map(|cpu| self.machine.siblings(*cpu)).collect();
            let available = self.shared.difference(&busy).count();
            if wanted > available && self.of(pod, container).is_none() {
                return Err(AllocationError::TooFewCores { available, wanted, threads });
            }
        }
        if self.of(pod, container).is_some() {
            return Ok(());
        }
        let mut available = self.free();
        available.extend(reusable);
        let mut chosen = CpuSet::new();
        if let Some(affinity) = affinity {
            let near =
                |cpu: &&usize| self.machine.cpus.get(cpu).is_some_and(|p| mask([p.node]) & affinity != 0);
            let aligned: CpuSet = available.iter().filter(near).copied().collect();
            chosen = select(&self.machine, self.options, &aligned, wanted.min(aligned.len()))?;
        }
        let rest: CpuSet = available.difference(&chosen).copied().collect();
        chosen.extend(select(&self.machine, self.options, &rest, wanted - chosen.len())?);
        self.shared.retain(|cpu| !chosen.contains(cpu));
        self.own.entry(pod.to_owned()).or_default().insert(container.to_owned(), chosen);
        Ok(())
    }

    /// Releases a pod's CPUs. Returns false if it had none.
    pub fn release(&mut self, pod: &str) -> bool {
        let Some(own) = self.own.remove(pod) else { return false };
        self.shared.extend(own.into_values().flatten());
        true
    }

    pub fn pods(&self) -> Vec<String> {
        self.own.keys().cloned().collect()
    }
}

/// Selects CPUs with the default options: whole NUMA nodes and sockets, then whole cores, then single threads.
pub fn take(machine: &Machine, available: &CpuSet, wanted: usize) -> Result<CpuSet, AllocationError> {
    select(machine, CpuOptions::default(), available, wanted)
}

/// Selects `wanted` of the `available` CPUs. An option that cannot be satisfied falls back to the order of [`take`].
fn select(
    machine: &Machine,
    options: CpuOptions,
    available: &CpuSet,
    wanted: usize,
) -> Result<CpuSet, AllocationError> {
    if wanted > available.len() {
        return Err(AllocationError::TooFewCpus { wanted, available: available.len() });
    }
    let mut accumulator = Accumulator { machine, left: available.clone(), taken: CpuSet::new(), wanted };
    let kinds = |of: fn(&Place) -> usize| machine.cpus.values().map(of).collect::<BTreeSet<_>>().len();
    let nodes_first = kinds(NODE) <= kinds(SOCKET);
    let (outer, inner) = if nodes_first { (NODE, SOCKET) } else { (SOCKET, NODE) };
    let nodes = |t: &Accumulator<'_>| if nodes_first { t.groups(NODE, None) } else { t.nested(SOCKET, NODE) };
    if options.distribute_across_numa {
        let unit = if options.whole_cores { machine.threads_per_core() } else { 1 };
        let mut ids = nodes(&accumulator);
        // A NUMA node that spans sockets is listed once for each.
        let mut seen = BTreeSet::new();
        ids.retain(|id| seen.insert(*id));
        let free: Vec<CpuSet> = ids.iter().map(|id| accumulator.members(NODE, *id, available)).collect();
        let counts: Vec<usize> = free.iter().map(CpuSet::len).collect();
        let node_size = machine.cpus.len().div_ceil(kinds(NODE).max(1));
        if let Some(shares) = distribution::shares(&counts, node_size, wanted, unit) {
            for (cpus, share) in free.iter().zip(shares) {
                accumulator.take(&take(machine, cpus, share)?);
            }
            return Ok(accumulator.taken);
        }
    }
    accumulator.take_whole(outer, |t| t.groups(outer, None));
    accumulator.take_whole(inner, |t| t.nested(outer, inner));
    if options.align_by_uncore_cache {
        let caches: Vec<usize> = nodes(&accumulator)
            .into_iter()
            .flat_map(|id| accumulator.groups(UNCORE_CACHE, Some((NODE, id))))
            .collect();
        if wanted - accumulator.taken.len() >= machine.cpus.len() / kinds(UNCORE_CACHE).max(1) {
            accumulator.take_whole(UNCORE_CACHE, |_| caches.clone());
        }
        let rest = caches.iter().find_map(|cache| accumulator.rest_within_cache(*cache));
        accumulator.take(&rest.unwrap_or_default());
    }
    accumulator.take_whole(CORE, |t| t.cores(outer, inner));
    for core in accumulator.cores(outer, inner) {
        for cpu in accumulator.members(CORE, core, &accumulator.left) {
            if accumulator.taken.len() < wanted {
                accumulator.take(&[cpu].into());
            }
        }
    }
    Ok(accumulator.taken)
}

type Level = fn(&Place) -> usize;
const NODE: Level = |p| p.node;
const SOCKET: Level = |p| p.socket;
const UNCORE_CACHE: Level = |p| p.uncore_cache;
const CORE: Level = |p| p.core;

struct Accumulator<'a> {
    machine: &'a Machine,
    left: CpuSet,
    taken: CpuSet,
    wanted: usize,
}

impl Accumulator<'_> {
    fn place(&self, cpu: usize) -> Place {
        self.machine.cpus.get(&cpu).copied().unwrap_or_default()
    }

    fn members(&self, level: Level, id: usize, among: &CpuSet) -> CpuSet {
        among.iter().filter(|cpu| level(&self.place(**cpu)) == id).copied().collect()
    }

    /// Groups with free CPUs, those with the fewest first.
    fn groups(&self, level: Level, within: Option<(Level, usize)>) -> Vec<usize> {
        let inside = |cpu: &&usize| within.is_none_or(|(outer, id)| outer(&self.place(**cpu)) == id);
        let ids: BTreeSet<usize> =
            self.left.iter().filter(inside).map(|cpu| level(&self.place(*cpu))).collect();
        let mut ids: Vec<usize> = ids.into_iter().collect();
        ids.order_by_key(|id| (self.members(level, *id, &self.left).len(), *id));
        ids
    }

    fn nested(&self, outer: Level, inner: Level) -> Vec<usize> {
        self.groups(outer, None).into_iter().flat_map(|id| self.groups(inner, Some((outer, id)))).collect()
    }

    fn cores(&self, outer: Level, inner: Level) -> Vec<usize> {
        let mut cores = Vec::new();
        for core in self.nested(outer, inner).into_iter().flat_map(|id| self.groups(CORE, Some((inner, id))))
        {
            if !cores.contains(&core) {
                cores.push(core);
            }
        }
        cores
    }

    /// All CPUs that are still missing, from the lowest-numbered cores of one uncore cache. `None` if that takes more
    /// cores than the request would fill.
    fn rest_within_cache(&self, cache: usize) -> Option<CpuSet> {
        let missing = self.wanted - self.taken.len();
        let mut cores = self.groups(CORE, Some((UNCORE_CACHE, cache)));
        cores.sort_unstable();
        cores.truncate(missing.div_ceil(self.machine.threads_per_core()));
        let cpus: CpuSet =
            cores.into_iter().flat_map(|core| self.members(CORE, core, &self.left)).take(missing).collect();
        (cpus.len() == missing).then_some(cpus)
    }

    fn take(&mut self, cpus: &CpuSet) {
        self.left.retain(|cpu| !cpus.contains(cpu));
        self.taken.extend(cpus);
    }

    fn take_whole(&mut self, level: Level, groups: impl Fn(&Self) -> Vec<usize>) {
        for id in groups(self) {
            let whole = self.members(level, id, &self.machine.all());
            if whole.is_subset(&self.left) && whole.len() <= self.wanted - self.taken.len() {
                self.take(&whole);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two sockets, each a node with two cores of two threads: 0 and 4 share a core, and so on.
    fn machine() -> Machine {
        let place = |cpu: usize| {
            (cpu, Place { node: cpu % 4 / 2, socket: cpu % 4 / 2, core: cpu % 4, uncore_cache: cpu % 4 / 2 })
        };
        Machine { cpus: (0..8).map(place).collect(), ..Machine::default() }
    }

    #[test]
    fn cpus_are_packed_by_topology() {
        for (available, wanted, want) in [
            ("0-7", 4, "0-1,4-5"),
            ("0-7", 2, "0,4"),
            ("0-7", 1, "0"),
            ("1-7", 1, "4"),
            ("1-7", 2, "1,5"),
            ("1-7", 4, "2-3,6-7"),
            ("0-7", 5, "0-2,4-5"),
            ("0-7", 8, "0-7"),
        ] {
            let taken = take(&machine(), &parse(available).unwrap(), wanted).unwrap();
            assert_eq!(format(&taken), want, "{wanted} of {available}");
        }
        assert!(take(&machine(), &parse("0-1").unwrap(), 3).is_err());
    }

    #[test]
    fn exclusive_cpus_are_checkpointed_until_released() {
        let root = tempfile::tempdir().unwrap();
        let options = CpuOptions { whole_cores: true, ..CpuOptions::default() };
        let start = || Cpus::start(root.path(), machine(), options, Ok(1));
        let mut cpus = start().unwrap();
        let none = CpuSet::new();
        assert_eq!(format(&cpus.reserved), "0");
        std::assert_matches!(
            cpus.allocate("p", "odd", 1, &none, None),
            Err(AllocationError::PartialCore { .. })
        );
        cpus.allocate("p", "a", 2, &none, Some(0b10)).unwrap();
        assert_eq!(
            (format(cpus.of("p", "a").unwrap()).as_str(), format(&cpus.shared).as_str()),
            ("2,6", "0-1,3-5,7")
        );
        std::assert_matches!(
            cpus.allocate("q", "a", 6, &none, None),
            Err(AllocationError::TooFewCores { .. })
        );
        cpus.write(root.path()).unwrap();

        let mut again = start().unwrap();
        assert_eq!(again.of("p", "a"), cpus.of("p", "a"));
        assert!(again.release("p") && !again.release("p"));
        assert_eq!(again.shared, machine().all());
        // The checkpoint was written for a different machine.
        let smaller = Machine { cpus: machine().cpus.into_iter().take(4).collect(), ..Machine::default() };
        assert!(Cpus::start(root.path(), smaller, options, Ok(1)).is_err());
        let nothing = Cpus::start(Path::new("/nowhere"), machine(), options, Ok(0));
        assert!(nothing.unwrap_err().to_string().contains("greater than zero"));
    }

    #[test]
    fn cpus_are_distributed_when_one_numa_node_is_too_small() {
        for (available, wanted, whole_cores, expected) in [
            ("0-7", 0, false, ""),
            ("0-7", 4, false, "0-1,4-5"),
            ("0-7", 6, false, "0-4,6"),
            ("0-7", 6, true, "0-2,4-6"),
            ("1-7", 2, false, "2,6"),
            // No even split exists.
            ("0-2,4-5", 5, false, "0-2,4-5"),
        ] {
            let options = CpuOptions { distribute_across_numa: true, whole_cores, ..CpuOptions::default() };
            let taken = select(&machine(), options, &parse(available).unwrap(), wanted).unwrap();
            assert_eq!(format(&taken), expected, "{wanted} of {available}");
        }
    }

    #[test]
    fn cpus_share_an_uncore_cache_where_possible() {
        let options = CpuOptions { align_by_uncore_cache: true, ..CpuOptions::default() };
        // One socket with three caches of four CPUs each.
        for (threads, available, wanted, expected) in [
            (1_usize, "2-11", 2, "2-3"),
            (1, "2-11", 3, "4-6"),
            (1, "2-11", 4, "4-7"),
            (1, "3-11", 6, "4-9"),
            (1, "3,7,11", 2, "3,7"),
            (2, "2-11", 3, "4-6"),
            (2, "1-11", 2, "4-5"),
        ] {
            let place = |cpu: usize| {
                (cpu, Place { core: cpu - cpu % threads, uncore_cache: cpu / 4, ..Place::default() })
            };
            let machine = Machine { cpus: (0..12).map(place).collect(), ..Machine::default() };
            let taken = select(&machine, options, &parse(available).unwrap(), wanted).unwrap();
            assert_eq!(format(&taken), expected, "{wanted} of {available}");
        }
    }
}

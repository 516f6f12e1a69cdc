//! The static memory policy: the memory of Guaranteed containers is reserved on specific NUMA nodes.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::hints::{Hint, Mask, choices, mask};
use super::machine::Machine;

pub(super) const FILE: &str = "memory_manager_state";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("[memorymanager] you should specify the system reserved memory")]
    NothingReserved,
    #[error("[memorymanager] invalid state, please drain node and remove {FILE}: {0}")]
    Checkpoint(String),
    #[error(
        "[memorymanager] failed to get the default NUMA affinity, no NUMA nodes with enough memory is available"
    )]
    NoRoom,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Bytes by resource: `memory` and huge pages of each size.
pub type Amounts = BTreeMap<String, u64>;

/// A container's memory allocation on a group of NUMA nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Block {
    #[serde(rename = "numaAffinity")]
    pub nodes: Vec<usize>,
    #[serde(rename = "type")]
    pub resource: String,
    pub size: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Table {
    total: u64,
    system_reserved: u64,
    allocatable: u64,
    reserved: u64,
    free: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Node {
    number_of_assignments: usize,
    memory_map: BTreeMap<String, Table>,
    /// The nodes that containers use together with this one.
    cells: Vec<usize>,
}

type Entries = BTreeMap<String, BTreeMap<String, Vec<Block>>>;

/// The checkpoint, in upstream's format.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct File {
    policy_name: String,
    machine_state: BTreeMap<usize, Node>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    entries: Entries,
    /// Zero means that the file has no checksum.
    checksum: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Memory {
    nodes: BTreeMap<usize, Node>,
    own: Entries,
    /// Memory of init containers that later containers can reuse, by pod, NUMA nodes and resource.
    reusable: HashMap<(String, Mask, String), u64>,
    /// The containers that this memory was allocated to, by pod.
    init_containers: HashMap<String, Vec<String>>,
}

fn unused(machine: &Machine, reserved: &BTreeMap<usize, Amounts>) -> BTreeMap<usize, Node> {
    let node = |(id, memory): (&usize, &Amounts)| {
        let huge: u64 = memory.iter().filter(|(name, _)| *name != "memory").map(|(_, size)| size).sum();
        let table = |(name, total): (&String, &u64)| {
            let kept = reserved.get(id).and_then(|r| r.get(name)).copied().unwrap_or(0);
            // The kernel's total includes the huge pages.
            let free = total.saturating_sub(kept + if name == "memory" { huge } else { 0 });
            let table = Table { total: *total, system_reserved: kept, allocatable: free, reserved: 0, free };
            (name.clone(), table)
        };
        let memory_map = memory.iter().map(table).collect();
        (*id, Node { number_of_assignments: 0, memory_map, cells: vec![*id] })
    };
    machine.memory.iter().map(node).collect()
}

impl Memory {
    /// Restores the checkpoint. `reserved` is the system's memory, by NUMA node.
    pub fn start(
        root: &Path,
        machine: &Machine,
        reserved: &BTreeMap<usize, Amounts>,
    ) -> Result<Memory, Error> {
        if reserved.values().filter_map(|r| r.get("memory")).sum::<u64>() == 0 {
            return Err(Error::NothingReserved);
        }
        let mut memory = Memory { nodes: unused(machine, reserved), ..Memory::default() };
        let text = match std::fs::read(root.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(memory),
            read => read?,
        };
        let invalid = |why: &str| Error::Checkpoint(why.to_owned());
        let file: File = serde_json::from_slice(&text).map_err(|e| invalid(&e.to_string()))?;
        if file.policy_name != "Static" {
            return Err(invalid("it is of another policy"));
        }
        for (node, known) in &file.machine_state {
            let now = memory.nodes.get(node);
            let same = |(name, table): (&String, &Table)| {
                let now = now.and_then(|n| n.memory_map.get(name));
                // A kind of memory that the machine never had may be named otherwise in a checkpoint.
                now.map_or((0, 0), |t| (t.total, t.system_reserved)) == (table.total, table.system_reserved)
            };
            if !known.memory_map.iter().all(same) {
                return Err(invalid("the expected machine state is different from the real one"));
            }
        }
        for block in file.entries.values().flat_map(BTreeMap::values).flatten() {
            memory.count(block, block.size);
        }
        memory.own = file.entries;
        Ok(memory)
    }

    pub fn write(&self, root: &Path) -> io::Result<()> {
        let file = File {
            policy_name: "Static".into(),
            machine_state: self.nodes.clone(),
            entries: self.own.clone(),
            checksum: 0,
        };
        atomic_file::replace(&root.join(FILE), &serde_json::to_vec(&file)?)
    }

    pub fn of(&self, pod: &str, container: &str) -> &[Block] {
        self.own.get(pod).and_then(|c| c.get(container)).map(Vec::as_slice).unwrap_or_default()
    }

    pub fn allocatable(&self) -> Vec<Block> {
        let blocks = self.nodes.iter().flat_map(|(id, node)| {
            node.memory_map.iter().map(|(name, table)| Block {
                nodes: vec![*id],
                resource: name.clone(),
                size: table.allocatable,
            })
        });
        blocks.filter(|block| block.size > 0).collect()
    }

    /// Charges `size` to the block's NUMA nodes, in order.
    fn count(&mut self, block: &Block, size: u64) {
        let mut left = size;
        for id in &block.nodes {
            let Some(node) = self.nodes.get_mut(id) else { continue };
            node.number_of_assignments += 1;
            node.cells.clone_from(&block.nodes);
            if let Some(table) = node.memory_map.get_mut(&block.resource) {
                let taken = left.min(table.free);
                table.free -= taken;
                table.reserved += taken;
                left -= taken;
            }
        }
    }

    /// Topology hints for a container's memory request.
    pub fn hints(&self, pod: &str, container: &str, wanted: &Amounts) -> Vec<Hint> {
        let held = self.of(pod, container);
        if let Some(first) = held.first() {
            return vec![Hint { nodes: Some(mask(first.nodes.iter().copied())), preferred: true }];
        }
        let ids: Vec<usize> = self.nodes.keys().copied().collect();
        let mut least = ids.len() as u32;
        let mut found = Vec::new();
        for choice in choices(&ids) {
            let chosen: Vec<usize> = ids.iter().copied().filter(|id| choice >> id & 1 == 1).collect();
            let sum = |name: &String, of: fn(&Table) -> u64| -> u64 {
                let tables = chosen.iter().filter_map(|id| self.nodes.get(id)?.memory_map.get(name));
                tables.map(of).sum()
            };
            if !wanted.iter().all(|(name, size)| sum(name, |t| t.allocatable) >= *size) {
                continue;
            }
            least = least.min(choice.count_ones());
            // Nodes are used alone or in one group, never both.
            let usable = |id: &usize| match (chosen.len(), self.nodes.get(id)) {
                (1, Some(node)) => node.cells.len() == 1,
                (_, Some(node)) => node.number_of_assignments == 0 || node.cells == chosen,
                _ => false,
            };
            let left = |name: &String| {
                let key = (pod.to_owned(), choice, name.clone());
                self.reusable.get(&key).copied().unwrap_or(0)
            };
            if chosen.iter().all(usable)
                && wanted.iter().all(|(name, size)| sum(name, |t| t.free) + left(name) >= *size)
            {
                found.push(choice);
            }
        }
        found.into_iter().map(|m| Hint { nodes: Some(m), preferred: m.count_ones() == least }).collect()
    }

    /// Allocates a container's memory. That of a non-sidecar init container is reusable by later containers.
    pub fn allocate(
        &mut self,
        pod: &str,
        container: &str,
        wanted: &Amounts,
        affinity: Option<Mask>,
        ends: bool,
    ) -> Result<(), Error> {
        if !self.of(pod, container).is_empty() {
            return Ok(());
        }
        let hints = self.hints(pod, container, wanted);
        let within = |hint: &&Hint| affinity.is_none_or(|a| hint.nodes == Some(a));
        let covers = |hint: &&Hint| affinity.is_none_or(|a| hint.nodes.is_some_and(|m| m & a == a));
        let best = hints.iter().find(within).or_else(|| hints.iter().find(covers));
        let best = best.or_else(|| hints.iter().find(|h| h.preferred)).and_then(|h| h.nodes);
        let best = best.ok_or(Error::NoRoom)?;
        let nodes: Vec<usize> = self.nodes.keys().copied().filter(|id| best >> id & 1 == 1).collect();
        let mut blocks = Vec::new();
        for (resource, size) in wanted {
            let block = Block { nodes: nodes.clone(), resource: resource.clone(), size: *size };
            let left = self.reusable.entry((pod.to_owned(), best, resource.clone())).or_default();
            let from_others = (*left).min(*size);
            *left = if ends { (*left).max(*size) } else { *left - from_others };
            self.take_over(pod, &block, from_others);
            self.count(&block, size - from_others);
            blocks.push(block);
        }
        self.own.entry(pod.to_owned()).or_default().insert(container.to_owned(), blocks);
        if ends {
            self.init_containers.entry(pod.to_owned()).or_default().push(container.to_owned());
        }
        Ok(())
    }

    /// Shrinks the blocks of a pod's init containers by the `size` that `block` reuses, so that all blocks add up to the
    /// memory in use. Only blocks are checkpointed.
    fn take_over(&mut self, pod: &str, block: &Block, mut size: u64) {
        for container in self.init_containers.get(pod).into_iter().flatten() {
            let blocks = self.own.get_mut(pod).and_then(|all| all.get_mut(container)).into_iter().flatten();
            for old in blocks.filter(|old| old.nodes == block.nodes && old.resource == block.resource) {
                let taken = size.min(old.size);
                old.size -= taken;
                size -= taken;
            }
        }
    }

    /// Releases a pod's memory. Returns false if it had none.
    pub fn release(&mut self, pod: &str) -> bool {
        self.reusable.retain(|(owner, ..), _| owner != pod);
        self.init_containers.remove(pod);
        if self.own.remove(pod).is_none() {
            return false;
        }
        // Recomputed, because a block does not record how it is split over its NUMA nodes.
        for (id, node) in &mut self.nodes {
            (node.number_of_assignments, node.cells) = (0, vec![*id]);
            for table in node.memory_map.values_mut() {
                (table.free, table.reserved) = (table.allocatable, 0);
            }
        }
        let remaining: Vec<Block> = self.own.values().flat_map(BTreeMap::values).flatten().cloned().collect();
        remaining.iter().for_each(|block| self.count(block, block.size));
        true
    }

    pub fn pods(&self) -> Vec<String> {
        self.own.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn start(root: &Path) -> Result<Memory, Error> {
        let memory = BTreeMap::from([("memory".to_owned(), 10 * GIB)]);
        let machine = Machine { memory: [(0, memory.clone()), (1, memory)].into(), ..Machine::default() };
        let kept = BTreeMap::from([("memory".to_owned(), GIB)]);
        Memory::start(root, &machine, &[(0, kept)].into())
    }

    #[test]
    fn memory_comes_from_nodes_that_have_it() {
        let root = tempfile::tempdir().unwrap();
        let mut memory = start(root.path()).unwrap();
        let ask = |gib: u64| Amounts::from([("memory".to_owned(), gib * GIB)]);
        let nodes = |memory: &Memory, pod: &str| memory.of(pod, "c")[0].nodes.clone();
        let preferred = |memory: &Memory, gib: u64| -> Vec<Mask> {
            memory.hints("x", "c", &ask(gib)).iter().filter(|h| h.preferred).filter_map(|h| h.nodes).collect()
        };
        assert_eq!((preferred(&memory, 9), preferred(&memory, 10)), (vec![1, 2], vec![2]));
        memory.allocate("a", "c", &ask(6), None, false).unwrap();
        memory.allocate("b", "c", &ask(6), None, false).unwrap();
        assert_eq!((nodes(&memory, "a"), nodes(&memory, "b")), (vec![0], vec![1]));
        // A group of both nodes would overlap with the single-node allocations.
        assert!(memory.allocate("c", "c", &ask(5), None, false).is_err());
        memory.write(root.path()).unwrap();
        let mut again = start(root.path()).unwrap();
        assert_eq!(again.nodes, memory.nodes);
        assert!(again.release("a") && again.release("b"));
        again.allocate("c", "c", &ask(15), None, false).unwrap();
        assert_eq!(nodes(&again, "c"), [0, 1]);
        assert!(preferred(&again, 1).is_empty());
    }

    #[test]
    fn reused_memory_counts_once_after_a_release_and_a_restart() {
        let root = tempfile::tempdir().unwrap();
        let mut memory = start(root.path()).unwrap();
        let free = |memory: &Memory| memory.nodes[&0].memory_map["memory"].free / GIB;
        for (pod, container, gib, ends) in [
            ("a", "init", 4, true),
            ("a", "second", 2, true),
            ("a", "main", 3, false),
            ("b", "main", 1, false),
        ] {
            memory
                .allocate(pod, container, &[("memory".to_owned(), gib * GIB)].into(), Some(1), ends)
                .unwrap();
        }
        assert_eq!(free(&memory), 4);
        memory.release("b");
        assert_eq!(free(&memory), 5);
        memory.write(root.path()).unwrap();
        assert_eq!(free(&start(root.path()).unwrap()), 5);
    }

    #[test]
    fn a_checkpoint_may_name_memory_that_is_gone_only_if_there_was_none() {
        for (total, opens) in [(0, true), (GIB, false)] {
            let root = tempfile::tempdir().unwrap();
            let mut memory = start(root.path()).unwrap();
            let tables = &mut memory.nodes.get_mut(&0).unwrap().memory_map;
            tables.insert("hugepages-0Mi".into(), Table { total, ..Table::default() });
            memory.write(root.path()).unwrap();
            assert_eq!(start(root.path()).is_ok(), opens, "{total}");
        }
    }

    #[test]
    fn memory_of_init_containers_is_reused() {
        let mut memory = start(Path::new("/nowhere")).unwrap();
        let ask = Amounts::from([("memory".to_owned(), 9 * GIB)]);
        memory.allocate("a", "init", &ask, Some(1), true).unwrap();
        memory.allocate("a", "main", &ask, Some(1), false).unwrap();
        assert_eq!(memory.nodes[&0].memory_map["memory"].free, 0);
        assert!(Memory::start(Path::new("/nowhere"), &Machine::default(), &BTreeMap::new()).is_err());
    }

    #[test]
    fn huge_pages_are_not_given_out_as_ordinary_memory() {
        let amounts = |gib: u64| Amounts::from([("memory".to_owned(), gib * GIB)]);
        let mut with_pages = amounts(10);
        with_pages.insert("hugepages-1Gi".into(), 6 * GIB);
        let machine = Machine { memory: [(0, with_pages), (1, amounts(10))].into(), ..Machine::default() };
        let mut memory = Memory::start(Path::new("/nowhere"), &machine, &[(0, amounts(1))].into()).unwrap();
        memory.allocate("a", "c", &amounts(4), None, false).unwrap();
        assert_eq!(memory.of("a", "c")[0].nodes, [1]);
        assert_eq!(memory.allocatable().iter().map(|block| block.size / GIB).collect::<Vec<_>>(), [6, 3, 10]);
    }
}

//! Takes the steps of a sequence. A fault stays until a later step needs it mended, so that steps meet each other's
//! leftovers. Nothing is mended by other means than those of docs/guides/recovery.md and docs/guides/credentials.md.

mod addresses;
mod commands;
mod conditions;
mod faults;
mod restores;
mod rotations;
mod runbooks;
mod settings;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::cluster::{Cluster, WORKER};
use crate::machine::{Machine, Quality};
use crate::owner::Owner;
use crate::steps::{Kind, Step};
use crate::workloads::Workload;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Stopped,
    CutOff,
    FullDisk,
    /// It is stopped too.
    LostKey(&'static str),
}

/// What a snapshot must bring back.
#[derive(Clone, Default)]
struct Saved {
    writes: Vec<String>,
    claims: Vec<Workload>,
    ca: u64,
    /// The directory of the database's volume.
    directory: String,
}

/// What is known about a cluster, from one step to the next.
#[derive(Default)]
struct Situation {
    /// By machine.
    faults: BTreeMap<usize, Fault>,
    /// Servers that may ask for a rejoin: their stores were damaged, which they notice only when they read that part.
    damaged: BTreeSet<usize>,
    /// What every machine's cable is like. `None` for plain cables.
    links: Option<Quality>,
    /// Tells the cluster's CAs apart.
    ca: u64,
    /// The worker got a token after a restore, and may not have used it yet. Another restore forgets that token.
    is_worker_rejoining: bool,
    snapshot: Saved,
    /// All whose files must be there, and those whose claims must be, too.
    workloads: Vec<Workload>,
    claims: Vec<Workload>,
    database: volumes::Database,
    /// How long each kind of command took last.
    durations: BTreeMap<String, Duration>,
}

pub struct Operator<'a> {
    cluster: &'a mut Cluster,
    owner: &'a Owner,
    known: Situation,
    random: StdRng,
    interrupts: bool,
}

impl<'a> Operator<'a> {
    pub fn new(cluster: &'a mut Cluster, owner: &'a Owner) -> Operator<'a> {
        Operator {
            cluster,
            owner,
            known: Situation::default(),
            random: StdRng::seed_from_u64(0),
            interrupts: false,
        }
    }

    /// Starts the cluster, with the owner's applications, a pod, a database and a snapshot.
    pub fn install(&mut self) {
        self.cluster.install();
        self.owner.apply_manifests(self.cluster);
        self.owner.finish_installation(self.cluster);
        self.install_database();
        self.install_uploads();
        self.conclude();
        self.save_snapshot();
    }

    pub fn take(&mut self, step: Step) {
        self.cluster.note(format!("{step:?}"));
        (self.random, self.interrupts) = (StdRng::seed_from_u64(step.seed), step.is_interrupted);
        match step.kind {
            Kind::Join => self.join(),
            Kind::Remove => self.remove(),
            Kind::Replace => self.replace(),
            Kind::Rejoin => self.rejoin(),
            Kind::Snapshot => self.save_snapshot(),
            Kind::Restore => self.restore(),
            Kind::RestoreAnew => self.restore_anew(),
            Kind::Reset => self.reset(),
            Kind::RotateToken => self.rotate("token rotate"),
            Kind::RotateServiceAccountKey => self.rotate_service_account_key(),
            Kind::RotateAdmin => self.rotate("certificates revoke --admin"),
            Kind::RotateCa => self.rotate_ca(),
            Kind::RotateOtherCas => self.rotate_with_all("certificates revoke --store-ca --front-proxy-ca"),
            Kind::RotateSecretsKey => self.rotate_with_all("secrets-encrypt rotate-keys"),
            Kind::ChangeFlags => self.change_flags(),
            Kind::Down => self.down(),
            Kind::DownAndUp => self.down_and_up(),
            Kind::Kill => self.kill(),
            Kind::PowerCutOfServer => self.cut_power_of_server(),
            Kind::PowerCutOfWorker => self.cut_power_of_worker(),
            Kind::PowerCutOfAll => self.cut_power_of_all(),
            Kind::Partition => self.partition(),
            Kind::FillDisk => self.fill_disk(),
            Kind::DamageStore => self.damage_store(),
            Kind::DamageKey => self.damage_key(),
            Kind::Backup => self.back_up(),
            Kind::RestoreBackup => self.restore_backup(),
            Kind::Undo => self.undo(),
            Kind::MoveVolume => self.move_volume(),
            Kind::MoveWorker => self.move_worker(false),
            Kind::LateLease => self.move_worker(true),
            Kind::SwapWorkers => self.swap_workers(),
            Kind::MoveServer => self.move_server(),
            Kind::SlowLinks => self.slow_links_down(),
            Kind::NarrowLink => self.narrow_link(),
            Kind::DeadSecondLink => self.lose_second_link(),
            Kind::SkewedClock => self.skew_clock(),
            Kind::GreedyClient => self.serve_greedy_client(),
        }

        if self.has_quorum() {
            self.cluster.writer.await_write();
        }
        // A fault that is still there excuses only what depends on the machines that have it.
        match (self.known.faults.contains_key(&WORKER), self.has_quorum()) {
            (false, true) => self.owner.judge(self.cluster, self.sound()[0], Timestamp::now()),
            (false, false) => self.owner.judge_answers(),
            (true, _) => {}
        }
        self.assert_servers_can_boot();
    }

    /// Mends what is left, and asserts what must hold after every sequence.
    pub fn conclude(&mut self) {
        self.cluster.note("the rest is mended");
        self.known.links = None;
        self.restore_links();
        self.mend_to_three();
        self.mend_worker();
        let mended = Timestamp::now();

        self.cluster.assert_whole();
        let name = format!("pod-{}", self.known.workloads.len());
        let workload = Workload::start(self.cluster, WORKER, &name);
        self.known.is_worker_rejoining = false;
        workload.delete_others(self.cluster);
        self.known.workloads.push(workload.clone());
        self.known.claims.push(workload);
        self.known.workloads.iter().for_each(Workload::assert_files);
        self.known.claims.iter().for_each(|workload| workload.assert_claim(self.cluster));
        self.cluster.machines.iter().for_each(Machine::assert_volume);
        let (at, _) = self.reach_database();
        self.owner.judge(self.cluster, at, mended);
    }

    fn machine(&self, at: usize) -> &Machine {
        &self.cluster.machines[at]
    }

    fn any(&mut self, among: &[usize]) -> usize {
        among[self.random.random_range(0..among.len())]
    }

    /// The members with a fault.
    fn ailing(&self) -> Vec<usize> {
        self.cluster.members.iter().copied().filter(|at| self.known.faults.contains_key(at)).collect()
    }

    /// The members without one.
    fn sound(&self) -> Vec<usize> {
        self.cluster.members.iter().copied().filter(|at| !self.known.faults.contains_key(at)).collect()
    }

    fn any_sound(&mut self) -> usize {
        let sound = self.sound();
        self.any(&sound)
    }

    fn has_quorum(&self) -> bool {
        2 * self.sound().len() > self.cluster.members.len()
    }
}

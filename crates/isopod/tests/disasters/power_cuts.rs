//! A single server with the owner's applications loses its power again and again. After each cut it gets only
//! `isopod up`, and a command that was cut short is repeated.
//!
//! The first cuts come during its first start, and while the applications are installed. Further ones come at
//! random points of a boot, a pull, a rollout, a backup, a key rotation, or steady writes.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::cluster::Cluster;
use crate::machine::{self, Machine};
use crate::owner::Owner;
use crate::sandbox::Sandbox;
use crate::setting;
use crate::waiting::until_true;

const SERVER: usize = 0;
const PAUSE_BETWEEN_WRITES: Duration = Duration::from_millis(500);
/// The repository is on the disk that loses power.
const CONFIG: &str =
    "backup-repository: /srv/backups\nbackup-password-file: /srv/password\nbackup-schedule-cron: none\n";
const ROTATIONS: [&str; 5] = [
    "secrets-encrypt rotate-keys",
    "certificates rotate --ca",
    "certificates rotate --service-account-key",
    "certificates revoke --admin",
    "token rotate",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Moment {
    FirstStart,
    /// The applications get their volumes and images, and start for the first time.
    Installation,
    Boot,
    Pull,
    Rollout,
    Backup,
    KeyRotation,
    Writes,
}

/// Each seed begins with these, and goes on with rounds of [`RECURRING`] in random orders.
const FIRST: [Moment; 2] = [Moment::FirstStart, Moment::Installation];
const RECURRING: [Moment; 6] =
    [Moment::Boot, Moment::Pull, Moment::Rollout, Moment::Backup, Moment::KeyRotation, Moment::Writes];

/// Whether the applications returned after every cut.
pub fn run(sandbox: &Sandbox, program: &Path, seed: u64) -> bool {
    let count = setting("ISOPOD_CUTS", FIRST.len() + RECURRING.len());
    let name = format!("power-cuts-{seed}");
    let mut cluster = Cluster::new(sandbox, &name, program, true, PAUSE_BETWEEN_WRITES);
    cluster.members.push(SERVER);
    let outcome = cluster.attempt(&name, |cluster| scenario(cluster, seed, count));

    let again = format!("ISOPOD_SEEDS={seed} ISOPOD_CUTS={count}");
    outcome.inspect_err(|report| println!("{report}\n--- to run it again: {again}")).is_ok()
}

fn scenario(cluster: &Cluster, seed: u64, count: usize) {
    let server = &cluster.machines[SERVER];
    server.write("/etc/isopod/config.yaml", CONFIG);
    server.write("/srv/password", "password");
    server.sh("chmod 600 /srv/password; sync /srv/password");

    let mut random = StdRng::seed_from_u64(seed);
    let mut run = Run {
        cluster,
        server,
        owner: Owner::new(cluster, SERVER),
        random: StdRng::from_rng(&mut random),
        booted: Timestamp::now(),
        durations: BTreeMap::new(),
    };
    let rounds = std::iter::repeat_with(|| {
        let mut round = RECURRING;
        round.shuffle(&mut random);
        round
    });

    for (number, moment) in (1..=count).zip(FIRST.into_iter().chain(rounds.flatten())) {
        let began = Instant::now();
        cluster.note(format!("cut {number}: {moment:?}"));
        let after = run.survive(moment);
        println!(
            "seed {seed}, cut {number} of {count}, {after:.1?} into {moment:?}: passed in {:.0?}, with {} rows and files",
            began.elapsed(),
            run.owner.acknowledged()
        );
    }

    if count >= FIRST.len() {
        run.owner.await_cron_job(run.booted);
    }
    if run.durations.contains_key(&Moment::Backup) {
        cluster.run(SERVER, "backup verify");
    }
}

struct Run<'a> {
    cluster: &'a Cluster,
    server: &'a Machine,
    owner: Owner,
    random: StdRng,
    booted: Timestamp,
    /// How long each lasted when it last ran to its end, so that cuts spread over it on fast and slow machines.
    durations: BTreeMap<Moment, Duration>,
}

impl Run<'_> {
    /// Returns how far into the moment the power failed.
    fn survive(&mut self, moment: Moment) -> Duration {
        let line = self.prepare(moment);
        let command = line.map(|line| self.cluster.start(SERVER, line));
        // A boot goes on after its command has ended.
        let has_ended = || moment != Moment::Boot && command.as_ref().is_some_and(|c| c.has_ended());

        let began = Instant::now();
        let delay = self.usual_duration(moment).mul_f64(self.random.random());
        while began.elapsed() < delay && !has_ended() {
            std::thread::sleep(Duration::from_millis(5));
        }
        let after = began.elapsed();
        if let Some(command) = command.filter(|command| command.has_ended()) {
            command.finish().unwrap_or_else(|why| panic!("a command failed before the cut:\n{why}"));
        }

        self.cut();
        self.recover(moment);
        if let (Moment::Backup | Moment::KeyRotation, Some(line)) = (moment, line) {
            let began = Instant::now();
            self.cluster.run(SERVER, line);
            self.durations.insert(moment, began.elapsed());
            self.owner.judge_answers();
        }
        self.cluster.assert_writes();
        after
    }

    /// Brings the moment about, or returns the command that does.
    fn prepare(&mut self, moment: Moment) -> Option<&'static str> {
        match moment {
            Moment::FirstStart => return Some("up"),
            Moment::Installation => self.owner.apply_manifests(self.cluster),
            Moment::Boot => {
                self.cut();
                return Some("up");
            }
            Moment::Pull => self.owner.publish_site(self.cluster),
            Moment::Rollout => self.owner.roll_out(self.cluster),
            Moment::Backup => return Some("backup create"),
            Moment::KeyRotation => return ROTATIONS.choose(&mut self.random).copied(),
            Moment::Writes => {}
        }
        None
    }

    fn usual_duration(&self, moment: Moment) -> Duration {
        let guess = match moment {
            Moment::KeyRotation => Duration::from_millis(500),
            Moment::Pull => Duration::from_millis(1500),
            Moment::FirstStart | Moment::Writes => Duration::from_secs(4),
            Moment::Installation | Moment::Boot | Moment::Rollout | Moment::Backup => Duration::from_secs(10),
        };
        self.durations.get(&moment).copied().unwrap_or(guess)
    }

    fn cut(&mut self) {
        if self.random.random_bool(0.5) {
            self.server.disk.commit_journal();
        }
        self.cluster.note("the power fails");
        self.server.cut_power();
        self.booted = Timestamp::now();
    }

    fn recover(&mut self, moment: Moment) {
        let booted = self.booted;
        self.cluster.run(SERVER, "up");
        match moment {
            Moment::FirstStart => return,
            Moment::Installation => self.owner.finish_installation(self.cluster),
            _ => {
                self.owner.judge_answers();
                self.durations.insert(Moment::Boot, booted.duration_until(Timestamp::now()).unsigned_abs());
            }
        }
        self.owner.judge(self.cluster, SERVER, booted);
    }
}

/// Without this, the other tests could pass because their power cuts are harmless.
pub fn check_machine(sandbox: &Sandbox, program: &Path) -> bool {
    machine::enter_new_network();
    let machine = Machine::new("alone", 0, &sandbox.directory, program, None);

    // Any program on the host may sync all disks just before a cut.
    until_true("the loss of a file that was not synced", || {
        machine.sh("sleep 1000 & touch /run/file; ip link add extra type bridge; cd /var/lib; rm -f unsynced
            echo text >unsynced; cat /proc/sys/kernel/random/boot_id >synced; sync synced .");
        machine.cut_power();

        assert!(!machine.runs());
        machine.sh("test ! -e /run/file; ip link add extra type bridge; ip link delete extra
            test -s /var/lib/synced; test $(cat /var/lib/synced) != $(cat /proc/sys/kernel/random/boot_id)");
        std::fs::read(machine.file("/var/lib/unsynced")).expect("a file whose name was synced").is_empty()
    });
    true
}

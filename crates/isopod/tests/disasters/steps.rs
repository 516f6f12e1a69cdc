//! The sequence that a seed stands for.
//!
//! - Six or seven disasters or operations, such as a power cut, join, restore, key rotation, change of flags,
//!   partition, full disk or damaged file. In a third of these steps, each command is killed halfway, or its machine loses power.
//! - One backup, backup restore, undo or volume move.
//! - One change of a node's address.
//! - One or two conditions that stop no server: slow or narrow links, a dead second link, a wrong clock or a greedy
//!   client. Each checks that reads and writes make progress.
//!
//! To add a fault, name it here and carry it out in `operator`. Any four consecutive seeds that begin at a multiple
//! of four reach every kind of step, and a test checks that the default seeds do.

use std::ops::RangeInclusive;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

/// So many consecutive seeds, from a multiple of this number on, share all kinds of steps among them.
const SEEDS_PER_ROUND: u64 = 4;
const DEFAULT_SEEDS: RangeInclusive<u64> = 4..=7;

/// Declares the kinds together with their list, so that no kind can be missing from the sequences.
macro_rules! kinds {
    ($($(#[$comment:meta])* $kind:ident,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind {
            $($(#[$comment])* $kind,)*
        }

        const KINDS: &[Kind] = &[$(Kind::$kind,)*];
    };
}

kinds! {
    Join,
    Remove,
    Replace,
    Rejoin,
    Snapshot,
    Restore,
    /// On newly installed machines, after all servers were lost.
    RestoreAnew,
    Reset,
    RotateToken,
    RotateServiceAccountKey,
    RotateAdmin,
    RotateCa,
    /// Those of the store and of the front proxy.
    RotateOtherCas,
    RotateSecretsKey,
    /// Of the cluster-wide ones.
    ChangeFlags,
    Down,
    /// Of all servers at once.
    DownAndUp,
    Kill,
    PowerCutOfServer,
    PowerCutOfWorker,
    PowerCutOfAll,
    Partition,
    FillDisk,
    DamageStore,
    DamageKey,
    /// With a rollback of files to it.
    Backup,
    /// Of the whole cluster, and of a deleted namespace.
    RestoreBackup,
    Undo,
    /// To another node and back.
    MoveVolume,
    /// To another address.
    MoveWorker,
    /// The worker starts without an address, and then gets another.
    LateLease,
    SwapWorkers,
    /// To another address and back.
    MoveServer,
    /// Between all machines, until the sequence ends.
    SlowLinks,
    NarrowLink,
    /// To the network with the API's address.
    DeadSecondLink,
    SkewedClock,
    GreedyClient,
}

impl Kind {
    fn is_about_volumes(self) -> bool {
        matches!(self, Kind::Backup | Kind::RestoreBackup | Kind::Undo | Kind::MoveVolume)
    }

    fn is_condition(self) -> bool {
        matches!(
            self,
            Kind::SlowLinks
                | Kind::NarrowLink
                | Kind::DeadSecondLink
                | Kind::SkewedClock
                | Kind::GreedyClient
        )
    }

    fn may_be_interrupted(self) -> bool {
        !self.is_about_addresses() && !self.is_condition()
    }

    fn is_about_addresses(self) -> bool {
        matches!(self, Kind::MoveWorker | Kind::LateLease | Kind::SwapWorkers | Kind::MoveServer)
    }
}

#[derive(Clone, Copy)]
pub struct Step {
    pub kind: Kind,
    /// Whether its commands are killed halfway, and run again.
    pub is_interrupted: bool,
    /// Decides the rest, such as the machine that it hits.
    pub seed: u64,
}

impl std::fmt::Debug for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}{}", self.kind, if self.is_interrupted { " (interrupted)" } else { "" })
    }
}

/// The kinds are shuffled for each round, and dealt to its seeds like cards.
pub fn of(seed: u64) -> Vec<Step> {
    let mut deck = KINDS.to_vec();
    deck.shuffle(&mut StdRng::seed_from_u64(seed / SEEDS_PER_ROUND));
    // These are slow, so each seed gets an equal share.
    deck.sort_by_key(|kind| (kind.is_about_volumes(), kind.is_about_addresses(), kind.is_condition()));
    let place = (seed % SEEDS_PER_ROUND) as usize;
    let mut hand: Vec<Kind> = deck.into_iter().skip(place).step_by(SEEDS_PER_ROUND as usize).collect();

    let mut random = StdRng::seed_from_u64(seed);
    hand.shuffle(&mut random);
    let step = |kind: Kind| Step {
        kind,
        is_interrupted: kind.is_about_volumes() || kind.may_be_interrupted() && random.random_ratio(1, 3),
        seed: random.random(),
    };
    hand.into_iter().map(step).collect()
}

/// In the form of `ISOPOD_SEEDS`.
pub fn default_seeds() -> String {
    format!("{}-{}", DEFAULT_SEEDS.start(), DEFAULT_SEEDS.end())
}

/// Whether they reach every kind.
pub fn check_default_seeds() -> bool {
    let reached: Vec<Kind> = DEFAULT_SEEDS.flat_map(of).map(|step| step.kind).collect();
    let missed: Vec<&Kind> = KINDS.iter().filter(|kind| !reached.contains(kind)).collect();
    println!("of {} kinds, the default seeds miss {missed:?}", KINDS.len());
    missed.is_empty()
}

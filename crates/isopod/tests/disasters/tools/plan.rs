//! The steps of a seed. They do not depend on what happens, so a longer run begins with the steps of a shorter one.

use std::fmt;
use std::time::Duration;

use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::application::Deployer;

#[derive(Clone, Copy, Debug)]
pub struct Layout {
    pub nodes: usize,
    /// Whether the Compose project keeps its data in a bind mount instead of a volume.
    pub has_bind_mount: bool,
}

#[derive(Clone, Copy)]
pub struct Step {
    pub deployer: Deployer,
    pub action: Action,
    /// It strikes the action's main command.
    pub fault: Option<Fault>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Edit,
    MistypePassword,
    ChangePassword,
    Restart,
    /// Runs a command while the database refuses the site for a reason that Isopod cannot see.
    WorkWhileLockedOut,
    /// Installs a release with the application's deployer.
    Deploy(Release),
    /// Installs a release with `isopod update`.
    Update(Release),
    Undo,
    BackUp,
    BackUpCluster,
    /// Age 0 is `latest`, and age 1 the backup before it.
    Restore {
        form: Form,
        age: usize,
    },
    TakeRestoreBack,
    LoseVolume,
    RestoreCluster,
    MoveVolume,
    EmptyTrash,
    Stop,
    Start,
    /// Removes the workloads, and keeps the data.
    Down,
    Up,
    RestoreAndUp,
    Uninstall,
    DeleteNamespace,
    UndoDeletion,
    RestoreNamespace,
    Reinstall,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Release {
    Works,
    Migrates,
    Crashes,
    /// Its pods are ready, and its front page has the status 500.
    Fails,
    MigratesAndFails,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Form {
    Application,
    Overwrite,
    Volume,
    File,
    Password,
    ToDirectory,
    Copy,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    Signal(Interruption),
    FullDisk { percent_free: u64 },
    NoRepository,
    NoRegistry,
}

/// The signal comes a delay after the command has printed so many lines, or has first changed a pod. Unlike a
/// fixed time, that reaches the same phases on slow and fast machines.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Interruption {
    pub signal: Signal,
    pub lines: usize,
    pub delay: Duration,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.deployer.name(), self.action)?;
        match self.fault {
            Some(Fault::Signal(interruption)) => write!(f, " with {}", interruption.signal),
            Some(fault) => write!(f, " with {fault:?}"),
            None => Ok(()),
        }
    }
}

pub fn steps(seed: u64, layout: Layout) -> impl Iterator<Item = Step> {
    let mut planner = Planner {
        random: StdRng::seed_from_u64(seed),
        layout,
        last_actions: [Action::Reinstall; 3],
        is_in_trash: [false; 3],
    };
    std::iter::repeat_with(move || planner.step())
}

struct Planner {
    random: StdRng,
    layout: Layout,
    last_actions: [Action; 3],
    /// Whether the trash must still have each application's deleted volume.
    is_in_trash: [bool; 3],
}

impl Planner {
    fn pick<T: Copy>(&mut self, weighted: &[(u32, T)]) -> T {
        weighted.choose_weighted(&mut self.random, |choice| choice.0).expect("a choice").1
    }

    fn step(&mut self) -> Step {
        let deployer = self.pick(&[(3, Deployer::Compose), (2, Deployer::Kubectl), (1, Deployer::Helm)]);
        let action = self.action(deployer);
        let fault = self.fault(action);

        self.last_actions[deployer as usize] = action;
        self.is_in_trash[deployer as usize] = matches!(action, Action::Uninstall | Action::DeleteNamespace);
        if action == Action::EmptyTrash || matches!(fault, Some(Fault::FullDisk { .. })) {
            self.is_in_trash = [false; 3];
        }
        Step { deployer, action, fault }
    }

    fn action(&mut self, deployer: Deployer) -> Action {
        use Action::*;

        let has_regrets = self.random.random_bool(0.5);
        match self.last_actions[deployer as usize] {
            Stop => self.pick(&[(2, Start), (1, Up)]),
            Down => self.pick(&[(3, Up), (1, RestoreAndUp)]),
            Uninstall | DeleteNamespace => {
                let undo = 2 * u32::from(self.is_in_trash[deployer as usize]);
                self.pick(&[(undo, UndoDeletion), (1, RestoreNamespace), (1, Reinstall)])
            }
            Edit | ChangePassword if has_regrets => Undo,
            Deploy(release) | Update(release) if has_regrets && release.works() => Undo,
            Restore { form: Form::Application | Form::Volume | Form::File, .. } if has_regrets => {
                TakeRestoreBack
            }
            _ => self.action_while_running(deployer),
        }
    }

    fn action_while_running(&mut self, deployer: Deployer) -> Action {
        use Action::*;
        use Release::*;

        // Only `isopod update` promises a way back from a release that migrates the data and then fails.
        let deployed = self.pick(&[(1, Works), (2, Migrates), (1, Crashes), (1, Fails)]);
        let updated =
            self.pick(&[(2, Works), (3, Migrates), (1, Crashes), (1, Fails), (2, MigratesAndFails)]);
        let age = self.pick(&[(4, 0), (1, 1), (1, 3)]);
        let form = self.pick(&[
            (5, Form::Application),
            (1, Form::Overwrite),
            (3, Form::Volume),
            (2, Form::File),
            (1, Form::Password),
            (2, Form::ToDirectory),
            (1, Form::Copy),
        ]);

        let has_two_nodes = self.layout.nodes == 2;
        let can_move = has_two_nodes && !(deployer == Deployer::Compose && self.layout.has_bind_mount);
        self.pick(&[
            (10, Edit),
            (3, MistypePassword),
            (6, ChangePassword),
            (4, Restart),
            (2, WorkWhileLockedOut),
            (7, Deploy(deployed)),
            (if deployer == Deployer::Helm { 0 } else { 14 }, Update(updated)),
            (8, BackUp),
            (3, BackUpCluster),
            (22, Restore { form, age }),
            (1, LoseVolume),
            (u32::from(!has_two_nodes), RestoreCluster),
            (if can_move { 12 } else { 0 }, MoveVolume),
            (2, EmptyTrash),
            (5, Stop),
            (6, Down),
            (3, Uninstall),
            (2, DeleteNamespace),
        ])
    }

    fn fault(&mut self, action: Action) -> Option<Fault> {
        use Action::*;

        let interruption = Interruption {
            signal: self.pick(&[(2, Signal::SIGINT), (1, Signal::SIGHUP), (1, Signal::SIGKILL)]),
            lines: self.pick(&[(1, 0), (2, 1), (1, 3), (1, 6), (4, 100)]),
            delay: Duration::from_millis(self.pick(&[(3, 0), (2, 100), (2, 500), (1, 2000)])),
        };
        let percent_free = self.pick(&[(1, 3), (1, 8)]);
        let uses_repository =
            matches!(action, Update(_) | BackUp | BackUpCluster | Restore { .. } | RestoreNamespace);
        let uses_registry = matches!(action, Update(_) | Deploy(_) | Undo | Restart | Up);

        self.pick(&[
            (30, None),
            (9, Some(Fault::Signal(interruption))),
            // The manual says that a deletion cannot be undone while the disk is nearly full.
            (u32::from(action != UndoDeletion), Some(Fault::FullDisk { percent_free })),
            (2 * u32::from(uses_repository), Some(Fault::NoRepository)),
            (2 * u32::from(uses_registry), Some(Fault::NoRegistry)),
        ])
    }
}

impl Release {
    pub fn works(self) -> bool {
        matches!(self, Release::Works | Release::Migrates)
    }
}

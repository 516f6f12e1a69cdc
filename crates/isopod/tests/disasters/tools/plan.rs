//! The steps of a seed. They do not depend on what happens, so a longer run begins with the steps of a shorter one.

use std::fmt;
use std::time::Duration;

use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::application::Deployer;
use super::browser::Front;

#[derive(Clone, Copy, Debug)]
pub struct Layout {
    pub nodes: usize,
    /// Whether the Compose project keeps its data in a bind mount instead of a volume.
    pub has_bind_mount: bool,
    /// Whether its visitors come to a published port, instead of a site behind a login.
    pub has_published_port: bool,
    /// In the order of [`Deployer::ALL`].
    pub fronts: [Front; 3],
}

impl Layout {
    pub fn new(seed: u64, nodes: usize) -> Layout {
        use Front::*;

        // Their number shares no factor with the other divisors, so that all combinations occur.
        let fronts = [Page, Api, Redirect, Redirect, LoginElsewhere, Redirect, OwnLogin];
        Layout {
            nodes,
            has_bind_mount: !seed.is_multiple_of(2),
            // With two nodes, the port would move with the project's volume.
            has_published_port: seed.is_multiple_of(3) && nodes == 1,
            fronts: std::array::from_fn(|at| fronts[(seed as usize + at) % fronts.len()]),
        }
    }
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
    /// Undoes an edit while the site's port is closed, which does not open it.
    UndoWhileClosed(Flaw),
    /// The same with a restore.
    RestoreWhileClosed(Flaw),
    /// Moves the tag to a release, and installs that with the application's deployer.
    Deploy(Release),
    /// The same with `isopod update`.
    Update(Release),
    /// Installs a release with a higher tag, by `compose up` or a command that `isopod update` wraps.
    RaiseTag(Release, Seat),
    /// The same with a release that migrates the data for some seconds.
    RaiseToSlowMigration(Seat),
    RaiseToSurprise(Surprise, Seat),
    /// Raises the tag, and then tries to deploy the earlier one.
    LowerTag(Reaction, Seat),
    Undo,
    BackUp,
    BackUpCluster,
    /// Age 0 is `latest`, and age 1 the backup before it.
    Restore {
        form: Form,
        age: usize,
    },
    TakeRestoreBack,
    /// Makes two changes, and then pastes the way back that was printed for the first.
    PasteLater {
        first: Regret,
        later: Regret,
    },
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

/// Where the owner types a command. A laptop cannot reach the repository, so an update copies the data on its node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Seat {
    Server,
    Laptop,
}

/// Why a release neither passes nor fails.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Surprise {
    /// It is still migrating when the command's wait ends.
    OutlastsWait,
    AddsLogin,
    /// The database's new image starts empty, in a directory outside its volume.
    MovesData,
}

/// What the owner does after a lower tag was refused.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Reaction {
    FollowsAdvice,
    /// Installs it with `--keep-data`, or with plain kubectl or Helm, and then returns to the higher tag.
    Insists,
}

/// A change that has a way back.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Regret {
    Edit,
    Restore,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Release {
    Works,
    Migrates,
    Breaks(Flaw),
    MigratesAndBreaks(Flaw),
}

/// How a release breaks its site. The scripts in `files` know these names.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Flaw {
    Crashes,
    /// Its page has the status 500, behind any redirects. The next two are the same with 404 and 400.
    ServerError,
    NotFound,
    BadRequest,
    WrongPort,
    Localhost,
    /// It exits ten seconds after each start.
    ExitsLater,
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
        let fault = self.fault(deployer, action);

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
            Deploy(release) | Update(release) | RaiseTag(release, _) if has_regrets && release.works() => {
                Undo
            }
            RaiseToSlowMigration(_) | RaiseToSurprise(Surprise::OutlastsWait, _) if has_regrets => Undo,
            Restore { form: Form::Application | Form::Volume | Form::File, .. } if has_regrets => {
                TakeRestoreBack
            }
            _ => self.action_while_running(deployer),
        }
    }

    fn action_while_running(&mut self, deployer: Deployer) -> Action {
        use Action::*;
        use Release::*;

        // Plain kubectl and Helm leave no way back from a release that migrates the data and then fails.
        let flaw = self.flaw(deployer);
        let deployed = self.pick(&[(1, Works), (2, Migrates), (4, Breaks(flaw))]);
        let updated =
            self.pick(&[(2, Works), (3, Migrates), (4, Breaks(flaw)), (2, MigratesAndBreaks(flaw))]);
        let tag_change = self.tag_change(deployer, updated);
        let closing = self.pick(&[(1, Flaw::WrongPort), (1, Flaw::Localhost)]);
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

        let first = self.pick(&[(u32::from(deployer != Deployer::Helm), Regret::Edit), (1, Regret::Restore)]);
        let later = self.pick(&[(1, Regret::Edit), (1, Regret::Restore)]);

        let has_two_nodes = self.layout.nodes == 2;
        let can_move = has_two_nodes && !(deployer == Deployer::Compose && self.layout.has_bind_mount);
        self.pick(&[
            (10, Edit),
            (3, MistypePassword),
            (6, ChangePassword),
            (4, Restart),
            (2, WorkWhileLockedOut),
            (u32::from(deployer == Deployer::Compose), UndoWhileClosed(closing)),
            (u32::from(deployer == Deployer::Compose), RestoreWhileClosed(closing)),
            (10, Deploy(deployed)),
            (if deployer == Deployer::Helm { 0 } else { 16 }, Update(updated)),
            (24, tag_change),
            (8, BackUp),
            (3, BackUpCluster),
            (22, Restore { form, age }),
            (10, PasteLater { first, later }),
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

    fn tag_change(&mut self, deployer: Deployer, release: Release) -> Action {
        // A Compose project's files are on the server.
        let seat = self.pick(&[(1, Seat::Server), (u32::from(deployer != Deployer::Compose), Seat::Laptop)]);
        let surprise = self.pick(&[
            (1, Surprise::OutlastsWait),
            (2 * u32::from(self.has_page(deployer)), Surprise::AddsLogin),
            (2, Surprise::MovesData),
        ]);
        let reaction = self.pick(&[(2, Reaction::FollowsAdvice), (1, Reaction::Insists)]);

        self.pick(&[
            (5, Action::RaiseTag(release, seat)),
            (1, Action::RaiseToSlowMigration(seat)),
            (4, Action::RaiseToSurprise(surprise, seat)),
            (2, Action::LowerTag(reaction, seat)),
        ])
    }

    /// Where the usual status is a client error, nobody can tell that another one is worse.
    fn has_page(&self, deployer: Deployer) -> bool {
        self.layout.fronts[deployer as usize].usual_status() < 400
    }

    fn flaw(&mut self, deployer: Deployer) -> Flaw {
        let has_page = u32::from(self.has_page(deployer));
        self.pick(&[
            (2, Flaw::Crashes),
            (5, Flaw::ServerError),
            (3 * has_page, Flaw::NotFound),
            (2 * has_page, Flaw::BadRequest),
            (2, Flaw::WrongPort),
            (2, Flaw::Localhost),
            (2, Flaw::ExitsLater),
        ])
    }

    fn fault(&mut self, deployer: Deployer, action: Action) -> Option<Fault> {
        use Action::*;

        // These steps expect one outcome of each command.
        if matches!(
            action,
            UndoWhileClosed(_)
                | RestoreWhileClosed(_)
                | RaiseTag(_, Seat::Laptop)
                | RaiseToSlowMigration(_)
                | RaiseToSurprise(..)
                | LowerTag(..)
        ) {
            return None;
        }

        let interruption = Interruption {
            signal: self.pick(&[(2, Signal::SIGINT), (1, Signal::SIGHUP), (1, Signal::SIGKILL)]),
            lines: self.pick(&[(1, 0), (2, 1), (1, 3), (1, 6), (4, 100)]),
            delay: Duration::from_millis(self.pick(&[(3, 0), (2, 100), (2, 500), (1, 2000)])),
        };
        let percent_free = self.pick(&[(1, 3), (1, 8)]);
        let is_raise = matches!(action, RaiseTag(..));
        // An interrupted Helm leaves its release pending, which is not Isopod's to repair.
        let takes_signals = !(is_raise && deployer == Deployer::Helm);
        let uses_repository = is_raise
            || matches!(action, Update(_) | BackUp | BackUpCluster | Restore { .. } | RestoreNamespace);
        let uses_registry = is_raise || matches!(action, Update(_) | Deploy(_) | Undo | Restart | Up);

        self.pick(&[
            (30, None),
            (9 * u32::from(takes_signals), Some(Fault::Signal(interruption))),
            // The manual says that a deletion cannot be undone while the disk is nearly full.
            (u32::from(action != UndoDeletion), Some(Fault::FullDisk { percent_free })),
            (2 * u32::from(uses_repository), Some(Fault::NoRepository)),
            (2 * u32::from(uses_registry), Some(Fault::NoRegistry)),
        ])
    }
}

impl Release {
    pub fn works(self) -> bool {
        self.flaw().is_none()
    }

    pub fn flaw(self) -> Option<Flaw> {
        match self {
            Release::Works | Release::Migrates => None,
            Release::Breaks(flaw) | Release::MigratesAndBreaks(flaw) => Some(flaw),
        }
    }
}

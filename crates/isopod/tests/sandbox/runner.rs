//! The `main` of a program whose tests each get a sandbox. It takes the arguments of the standard test harness, so
//! `cargo test` runs the tests one by one, and `cargo nextest` side by side.

use std::fs::{self, File};
use std::process::ExitCode;

use clap::Parser;
use libtest_mimic::{Arguments, Completion, Failed, Trial};

use super::Sandbox;

/// apt-get downloads the packages of which the images are made.
const PROGRAMS: [&str; 7] = ["containerd", "runc", "nft", "ip", "kubectl", "curl", "apt-get"];

pub struct Test {
    pub name: String,
    /// Returns whether the test passed. A panic fails it too.
    pub run: Box<dyn Fn(&Sandbox) -> bool>,
    /// Downloads what the test needs beyond the example's images. Runs outside the sandbox, for one test at a time.
    pub prepare: fn(),
    /// Why the test runs only on request.
    pub ignored: Option<&'static str>,
}

impl Test {
    pub fn new(name: &str, run: impl Fn(&Sandbox) -> bool + 'static) -> Test {
        Test { name: name.to_owned(), run: Box::new(run), prepare: || (), ignored: None }
    }

    fn into_trial(self, arguments: &Arguments) -> Trial {
        let Test { name, prepare, ignored, .. } = self;
        let ignored = ignored.or(prerequisites::opted_out().then_some("ISOPOD_SYSTEM_TESTS is off"));
        // The harness prints no reason for a test with its flag, so that is set only where it selects tests.
        let is_flagged = ignored.is_some() && (arguments.list || arguments.ignored);
        let why_left_out = ignored.filter(|_| !(arguments.ignored || arguments.include_ignored));

        let trial = Trial::ignorable_test(name.clone(), move || match why_left_out {
            Some(why) => Ok(Completion::ignored_with(why)),
            None => run_in_sandbox(&name, prepare),
        });
        trial.with_ignored_flag(is_flagged)
    }
}

fn run_in_sandbox(name: &str, prepare: fn()) -> Result<Completion, Failed> {
    if !(prerequisites::root() && PROGRAMS.into_iter().all(prerequisites::program)) {
        return Ok(Completion::ignored_with("this machine cannot run it"));
    }

    let images = super::images();
    fs::create_dir_all(&images).expect("make the directory of images");
    let lock = File::open(&images).expect("open the directory of images");
    lock.lock().expect("wait for the downloads of other tests");
    testkit::example_images::build(&images).expect("build the example's images");
    prepare();
    drop(lock);

    let has_passed = super::run_again_inside(&["--exact", name]);
    if has_passed { Ok(Completion::Completed) } else { Err(Failed::without_message()) }
}

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    arguments: Arguments,
    /// Further filters, as the standard harness takes them
    more_filters: Vec<String>,
}

pub fn main(mut tests: Vec<Test>) -> ExitCode {
    let CommandLine { mut arguments, more_filters } = CommandLine::parse();
    let filters: Vec<String> = arguments.filter.take().into_iter().chain(more_filters).collect();
    tests.retain(|Test { name, .. }| {
        let matches = |filter: &String| if arguments.exact { name == filter } else { name.contains(filter) };
        filters.is_empty() || filters.iter().any(matches)
    });

    if let Some(sandbox) = Sandbox::around_this_process() {
        let [test] = &tests[..] else { panic!("{} tests are named {filters:?}", tests.len()) };
        return if (test.run)(&sandbox) { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }

    // A sandbox is named after this process, so only one can exist at a time.
    arguments.test_threads = Some(1);
    let trials = tests.into_iter().map(|test| test.into_trial(&arguments)).collect();
    libtest_mimic::run(&arguments, trials).exit_code()
}

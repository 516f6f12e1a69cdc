//! The `main` of a program whose tests each get a sandbox. It takes the arguments of the standard test harness, so
//! `cargo test` runs the tests one by one, and `cargo nextest` side by side.

use std::fs::{self, File};
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;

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

    fn why_ignored(&self) -> Option<&'static str> {
        self.ignored.or(prerequisites::opted_out().then_some("ISOPOD_SYSTEM_TESTS is off"))
    }

    fn passes(&self) -> bool {
        let images = super::images();
        fs::create_dir_all(&images).expect("make the directory of images");
        let lock = File::open(&images).expect("open the directory of images");
        lock.lock().expect("wait for the downloads of other tests");
        testkit::example_images::build(&images).expect("build the example's images");
        (self.prepare)();
        drop(lock);

        super::run_again_inside(&["--exact", &self.name])
    }
}

#[derive(Parser)]
struct Arguments {
    /// Choose the tests whose names contain one of these
    filters: Vec<String>,
    /// Leave out the tests whose names contain this
    #[arg(long)]
    skip: Vec<String>,
    /// Compare whole names
    #[arg(long)]
    exact: bool,
    /// Choose only the ignored tests
    #[arg(long)]
    ignored: bool,
    /// Run the ignored tests too
    #[arg(long)]
    include_ignored: bool,
    /// Print the names instead of running the tests
    #[arg(long)]
    list: bool,
    /// No effect: output is always shown
    #[arg(long = "nocapture", short = 'q', aliases = ["no-capture", "show-output", "quiet"], action = clap::ArgAction::Count)]
    _output: u8,
    /// No effect: tests run one by one, and print plain text
    #[arg(long = "format", aliases = ["color", "test-threads"])]
    _style: Vec<String>,
}

impl Arguments {
    fn chooses(&self, test: &Test) -> bool {
        let matches =
            |filter: &String| if self.exact { test.name == *filter } else { test.name.contains(filter) };

        (self.filters.is_empty() || self.filters.iter().any(matches))
            && !self.skip.iter().any(matches)
            && (!self.ignored || test.why_ignored().is_some())
    }
}

pub fn main(mut tests: Vec<Test>) -> ExitCode {
    let arguments = Arguments::parse();
    tests.retain(|test| arguments.chooses(test));

    let has_passed = if arguments.list {
        tests.iter().for_each(|test| println!("{}: test", test.name));
        true
    } else if let Some(sandbox) = Sandbox::around_this_process() {
        let [test] = &tests[..] else { panic!("{} tests are named {:?}", tests.len(), arguments.filters) };
        (test.run)(&sandbox)
    } else {
        run_each(&tests, arguments.ignored || arguments.include_ignored)
    };

    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_each(tests: &[Test], runs_ignored: bool) -> bool {
    let verdict = |has_passed| if has_passed { "ok" } else { "FAILED" };
    let (mut passed, mut failed, mut ignored) = (0, 0, 0);
    println!("\nrunning {} tests", tests.len());

    for test in tests {
        if let Some(why) = test.why_ignored().filter(|_| !runs_ignored) {
            println!("test {} ... ignored, {why}", test.name);
            ignored += 1;
            continue;
        }

        if !(prerequisites::root() && PROGRAMS.into_iter().all(prerequisites::program)) {
            println!("test {} ... ignored, this machine cannot run it", test.name);
            ignored += 1;
            continue;
        }

        let begun = Instant::now();
        let has_passed = test.passes();
        println!("test {} ... {} ({:.1} s)", test.name, verdict(has_passed), begun.elapsed().as_secs_f64());
        if has_passed { passed += 1 } else { failed += 1 }
    }

    println!("\ntest result: {}. {passed} passed; {failed} failed; {ignored} ignored", verdict(failed == 0));
    failed == 0
}

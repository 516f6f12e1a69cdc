//! What Isopod's tools must do with every healthy program.

use super::{PATIENTLY, Program};
use crate::cluster::Namespace;
use crate::lab::Lab;

/// Ends with the restored program running in `original`, and no copy.
pub(super) fn work_with(program: &impl Program, lab: &Lab<'_>, original: &Namespace<'_>) {
    let owner = Owner { program, lab, original };

    owner.write(original, "saved");
    owner.nothing_is_found();
    owner.a_deleted_namespace_returns_with_its_data();
    owner.nothing_is_found();
    owner.a_copy_stays_apart();
}

/// Neither `why` nor `status` may find a problem. The program and its namespace have this `name`.
pub(super) fn find_nothing_with(lab: &Lab<'_>, name: &str) {
    assert_eq!(run(lab, "why").trim(), "ok    Nothing is broken.");
    run(lab, &format!("why -n {name} {name}"));
    assert!(run(lab, "status --check").starts_with("The cluster is healthy."));
}

struct Owner<'a, P> {
    program: &'a P,
    lab: &'a Lab<'a>,
    original: &'a Namespace<'a>,
}

impl<P: Program> Owner<'_, P> {
    fn nothing_is_found(&self) {
        self.original.wait("condition=Ready", "pods --all");
        find_nothing_with(self.lab, self.original.name);
    }

    fn a_deleted_namespace_returns_with_its_data(&self) {
        run(self.lab, "backup create");
        // A restore that took the volume from the trash, and not from the backup, would bring this word back too.
        self.write(self.original, "unsaved");
        self.lab.cluster.kubectl(&format!("delete namespace {}", self.original.name));

        self.restore(self.original, "");
        assert_eq!(self.words(self.original), ["saved"]);
    }

    fn a_copy_stays_apart(&self) {
        let copy = Namespace { cluster: self.lab.cluster, name: "copy" };
        self.restore(&copy, "--into copy");

        self.write(&copy, "copied");
        self.write(self.original, "original");
        assert_eq!(self.words(&copy), ["copied", "saved"]);
        assert_eq!(self.words(self.original), ["original", "saved"]);

        self.lab.cluster.kubectl("delete namespace copy");
        assert_eq!(self.words(self.original), ["original", "saved"]);
    }

    /// The command waits until the program answers, so the owner opens the program meanwhile.
    fn restore(&self, target: &Namespace<'_>, flags: &str) {
        let lab = self.lab;
        let line = format!("backup restore latest -n {} --yes {flags}", self.original.name);

        std::thread::scope(|scope| {
            scope.spawn(|| run(lab, &line));
            PATIENTLY.block_until("the program's start", || self.program.open(target));
        });
    }

    fn write(&self, namespace: &Namespace<'_>, word: &str) {
        PATIENTLY
            .block_until(&format!("a write to {}", namespace.name), || self.program.write(namespace, word));
    }

    /// Waits for an answer, but not for the right one.
    fn words(&self, namespace: &Namespace<'_>) -> Vec<String> {
        let mut words = PATIENTLY
            .block_until(&format!("a read from {}", namespace.name), || self.program.read(namespace));
        words.sort();
        words
    }
}

/// Runs a command of Isopod that must succeed, and returns all that it has printed.
fn run(lab: &Lab<'_>, line: &str) -> String {
    lab.program(crate::sandbox::isopod(), line).unwrap_or_else(|_| panic!("isopod {line} has failed"))
}

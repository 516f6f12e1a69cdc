//! One site goes through all the tools for applications, in each form in which people deploy it. What counts is the page
//! that a visitor gets: it shows the site's version and its posts.

mod argo_cd;
mod deployers;

use self::argo_cd::ArgoCd;
use self::deployers::{Compose, Helm, Manifests};
use crate::cluster::{Cluster, until};
use crate::lab::{Lab, ask, until_true};
use crate::machine::output;

const PORT: u16 = 8081;
const TAG: &str = "stable";

const START: &str = "#!/bin/sh\nexec httpd -f -h /www\n";
/// `?erase` deletes all posts, and any other query adds one. With an unknown theme, the pod is ready but the site fails.
const PAGE: &str = r#"#!/bin/sh
case $QUERY_STRING in erase) rm -f /data/* ;; ?*) touch /data/$QUERY_STRING ;; esac
if [ $THEME = plain ]; then echo Content-Type: text/plain; echo; echo $(cat /version; ls /data)
else echo "error: no theme $THEME" >&2; echo HTTP/1.0 500 Error; echo; echo broken; fi
"#;

/// What the owner edits.
#[derive(Clone, Copy)]
struct Settings<'a> {
    image: &'a str,
    theme: &'a str,
}

const GOOD: Settings<'_> = Settings { image: "registry.test/busybox:stable", theme: "plain" };
const BAD: Settings<'_> = Settings { theme: "missing", ..GOOD };

impl Settings<'_> {
    fn fill_in(self, template: &str) -> String {
        template.replace("IMAGE_NAME", self.image).replace("THEME_NAME", self.theme)
    }

    fn manifests(self) -> String {
        self.fill_in(include_str!("site.yaml"))
    }
}

/// A way to deploy the application `blog` into the namespace `blog`.
trait Form {
    /// As `isopod applications` shows it.
    const DEPLOYER: &'static str;
    /// If `isopod update` must leave the images to the deployer, words of its advice.
    const UPDATE_ADVICE: Option<&'static str> = None;

    fn deploy(&self, owner: &Owner<'_>, settings: Settings<'_>);

    /// Takes back the last deployment, with `isopod undo` or with what that advises.
    fn undo(&self, owner: &Owner<'_>) {
        let printed = owner.isopod("undo blog --yes").unwrap();
        assert!(printed.contains("Done."), "{printed}");
    }

    /// Deletes the site with its data.
    fn delete(&self, owner: &Owner<'_>);

    /// Brings back the deleted site, for which `isopod history` has printed the `advice`.
    fn bring_back(&self, owner: &Owner<'_>, advice: &str) {
        owner.isopod(&format!("{advice} --yes")).unwrap();
    }
}

/// The person who runs the site.
struct Owner<'a> {
    lab: Lab<'a>,
}

impl Owner<'_> {
    fn start(cluster: &Cluster) -> Owner<'_> {
        let owner = Owner { lab: Lab::start(cluster) };
        owner.lab.push(TAG, "first", START, PAGE);
        owner
    }

    fn isopod(&self, arguments: &str) -> Result<String, String> {
        self.lab.program(crate::sandbox::isopod(), arguments)
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.lab.cluster.directory.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn url(&self) -> String {
        format!("http://{}:{PORT}/", self.lab.cluster.machine.address)
    }

    fn post(&self, query: &str) -> String {
        ask(&format!("'{}?{query}'", self.url())).trim().to_owned()
    }

    /// Waits until the site shows this page, and has no other pod that could show another.
    fn awaits(&self, page: &str) {
        until_true(&format!("the page {page:?}"), || {
            let pods = self.lab.cluster.kubectl("get pods -n blog -o name");
            pods.lines().count() == 1 && self.lab.page(PORT) == page
        });
    }

    /// Waits until `isopod applications` gives the site this status, and returns the cells of its row.
    fn awaits_status(&self, status: &str) -> Vec<String> {
        until(&format!("the status {status}"), || {
            let table = self.isopod("applications").unwrap();
            let row = table.lines().find(|line| line.starts_with("blog "))?;
            let cells = row.split("   ").map(str::trim).filter(|cell| !cell.is_empty());
            Some(Vec::from_iter(cells.map(str::to_owned))).filter(|cells| cells[3] == status)
        })
    }
}

/// The rest of the line in which `printed` has the words `start`.
fn advised<'a>(printed: &'a str, start: &str) -> &'a str {
    printed.lines().find_map(|line| line.split_once(start)).expect(printed).1
}

pub fn with_manifests(cluster: &Cluster) {
    scenario(&Owner::start(cluster), &Manifests);
}

pub fn with_compose(cluster: &Cluster) {
    scenario(&Owner::start(cluster), &Compose);
}

pub fn with_helm(cluster: &Cluster) {
    scenario(&Owner::start(cluster), &Helm);
}

pub fn with_argo_cd(cluster: &Cluster) {
    if !argo_cd::is_installed() {
        return;
    }

    let owner = Owner::start(cluster);
    let argo = ArgoCd::start(&owner);
    scenario(&owner, &argo);
    argo.has_its_error_shown(&owner);
}

fn scenario(owner: &Owner<'_>, form: &impl Form) {
    it_is_listed(owner, form);
    a_bad_change_is_explained_and_taken_back(owner, form);
    lost_posts_are_restored(owner);
    it_is_updated(owner, form);
    its_deletion_is_found_and_taken_back(owner, form);
}

fn it_is_listed<F: Form>(owner: &Owner<'_>, form: &F) {
    form.deploy(owner, GOOD);
    owner.awaits("first");
    assert_eq!(owner.post("hello"), "first hello");

    assert_eq!(
        owner.awaits_status("Answers")[..6],
        ["blog", "blog", F::DEPLOYER, "Answers", &owner.url(), "posts"]
    );
    owner.isopod("why blog").unwrap();
}

fn a_bad_change_is_explained_and_taken_back(owner: &Owner<'_>, form: &impl Form) {
    form.deploy(owner, BAD);
    owner.awaits("broken");
    owner.awaits_status("Fails with 500");

    let answer = owner.isopod("why blog").unwrap_err();
    assert!(answer.contains("500") && answer.contains("no theme"), "{answer}");
    assert!(owner.isopod("status --check").unwrap_err().contains("fails with 500"));
    assert!(owner.isopod("history blog").unwrap().contains("THEME"));

    form.undo(owner);
    owner.awaits("first hello");
}

fn lost_posts_are_restored(owner: &Owner<'_>) {
    owner.isopod("backup create blog").unwrap();
    assert_eq!(owner.post("erase"), "first");

    owner.isopod("backup restore latest blog --claim posts --yes").unwrap();
    owner.awaits("first hello");
}

fn it_is_updated<F: Form>(owner: &Owner<'_>, form: &F) {
    let state = || {
        let listing: serde_json::Value =
            output(&mut owner.lab.isopod("update -n blog -o json")).parse().unwrap();
        listing["items"][0]["images"][0]["state"].clone()
    };
    assert_eq!(state(), "current");
    owner.lab.push(TAG, "second", START, PAGE);
    assert_eq!(state(), "newer");

    let outcome = owner.isopod("update blog --yes --watch 3s");
    match F::UPDATE_ADVICE {
        None => drop(outcome.unwrap()),
        Some(advice) => {
            let refusal = outcome.unwrap_err();
            assert!(refusal.contains(advice), "{refusal}");
            assert_eq!(owner.lab.page(PORT), "first hello");

            let image = refusal.split_whitespace().find(|word| word.contains("@sha256:")).expect(&refusal);
            form.deploy(owner, Settings { image, ..GOOD });
        }
    }
    owner.awaits("second hello");
}

fn its_deletion_is_found_and_taken_back(owner: &Owner<'_>, form: &impl Form) {
    // No backup has this post.
    assert_eq!(owner.post("later"), "second hello later");
    form.delete(owner);
    until_true("the site's end", || owner.lab.cluster.kubectl("get pods,pvc -n blog -o name").is_empty());

    let history = owner.isopod("history blog").unwrap();
    assert!(
        history.lines().any(|line| line.contains("persistentvolumeclaim/") && line.contains(" deleted "))
    );

    form.bring_back(owner, advised(&history, ": isopod "));
    owner.awaits("second hello later");
}

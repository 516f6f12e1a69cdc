//! A real containerd, with the damage that power cuts leave.

use std::fs;

use super::blobs::Blobs;
use super::*;

const IMAGE: &str = "example.test/app:1";
const PROGRAM: &str = "the program";

struct Node {
    containerd: Containerd,
    cri: Cri,
    directory: tempfile::TempDir,
}

impl Node {
    async fn start() -> Option<Node> {
        if !(prerequisites::root() && ["containerd", "ctr", "runc"].into_iter().all(prerequisites::program)) {
            return None;
        }

        let directory = tempfile::tempdir().unwrap();
        let containerd = crate::Config::new("n", directory.path(), directory.path().join("run")).containerd;
        let node = Node { cri: Cri::new(&containerd.endpoint()), containerd, directory };
        node.containerd.ensure().await.unwrap();
        Some(node)
    }

    async fn boot(&mut self) -> Layers {
        self.containerd.stop().await.unwrap();
        mounts::remove_tree(&self.containerd.state).unwrap();
        self.containerd.ensure().await.unwrap();
        self.cri = Cri::new(&self.containerd.endpoint());
        Layers::open(&self.containerd, &self.cri).await
    }

    /// Returns the image's ID, and the digest of its one layer.
    async fn import(&self) -> (String, String) {
        let archive = self.directory.path().join("image.tar");
        let mut image = oci_image::Image::new(Default::default());
        image.file("/program", 0o755, PROGRAM).write(IMAGE, fs::File::create(&archive).unwrap()).unwrap();
        let mut ctr = cri::ctr::command(self.cri.socket());
        let output = ctr.args(["images", "import"]).arg(archive).output().unwrap();
        assert!(output.status.success(), "{output:?}");

        // The CRI learns of it by an event.
        let status = async || self.cri.image_status(IMAGE).await.unwrap();
        let image = fixtures::Wait::seconds(90).until("the CRI to list the image", status).await;
        let layer = self.cri.image_chain(&image.id).await.unwrap();
        (image.id, layer)
    }

    /// The layer keeps the view, as it keeps the snapshot of a container from before a boot.
    async fn program(&self, layer: &str) -> PathBuf {
        let mounts = self.cri.view_snapshot("view", layer).await.unwrap();
        PathBuf::from(&mounts[0].source).join("program")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(pid) = self.containerd.running_pid() {
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::SIGKILL);
        }
    }
}

#[tokio::test]
async fn an_unsynced_layer_is_unpacked_again_after_a_boot_and_a_synced_one_is_kept() {
    let Some(mut node) = Node::start().await else { return };
    let (image, layer) = node.import().await;
    fs::write(node.program(&layer).await, "").unwrap();

    let layers = node.boot().await;
    layers.prepare(&image).await.unwrap();
    let program = node.program(&layer).await;
    assert_eq!(fs::read_to_string(&program).unwrap(), PROGRAM);

    // A restart of the kubelet within the same boot loses nothing.
    Layers::open(&node.containerd, &node.cri).await.sync().await.unwrap();
    node.boot().await;
    assert_eq!(node.program(&layer).await, program);
}

#[tokio::test]
async fn an_image_that_lost_a_blob_can_be_imported_again() {
    let Some(mut node) = Node::start().await else { return };
    let (_, layer) = node.import().await;
    fs::remove_file(node.program(&layer).await).unwrap();
    fs::remove_file(Blobs::find(&node.containerd.store_dir(), Vec::new()).unwrap().path(&layer)).unwrap();

    node.boot().await;
    assert_eq!(node.cri.image_records().await.unwrap(), []);

    node.import().await;
    assert_eq!(fs::read_to_string(node.program(&layer).await).unwrap(), PROGRAM);
}

#[tokio::test]
async fn a_layer_without_a_blob_is_kept_but_never_counts_as_synced() {
    let Some(mut node) = Node::start().await else { return };
    let (_, layer) = node.import().await;
    node.cri.remove_blob_record(&layer).await.unwrap();

    node.boot().await.sync().await.unwrap();

    assert!(plan::is_unsynced_layer(&node.cri.snapshot(&layer).await.unwrap().unwrap()));
}
